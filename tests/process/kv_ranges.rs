//! A command selects the keys that it seems to select: no wider range, no other kind of keys, and
//! none of etcd's.

use std::fs;

use quorate_client::Client;
use quorate_test_support::{Cluster, ClusterShape, until};

use crate::RECOVERY_TIMEOUT;
use crate::interactive::sh;
use crate::kv::{kv, kv_json};

const ETCD_KEY: &str = "__etcd/k//pods/1";
const ETCD_REFUSAL: &str = "only etcd's gateways may write";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_select_what_they_seem_to() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    commit(&client, ETCD_KEY).await;
    etcds_keys_are_no_other_kind(&cluster);
    wide_ranges_leave_etcds_keys_alone(&cluster, &client).await;
    direct_writes_to_etcds_keys_are_refused(&cluster);
    assert_eq!(kv(&cluster, "scan --txn --prefix __etcd/", 0), format!("{ETCD_KEY}\tv\n"));
    a_lone_bound_is_refused(&cluster);
    a_wildcard_is_refused(&cluster);
    the_wrong_kind_fails(&cluster);
    a_named_kind_is_not_checked(&cluster);
}

async fn commit(client: &Client, key: &'static str) {
    client.write_blind(&[(key.into(), Some("v".into()))]).await.unwrap();
}

fn etcds_keys_are_no_other_kind(cluster: &Cluster) {
    for line in ["scan", "ls", "export", "scan --prefix __etcd/", "delete __etcd/k//pods/1"] {
        assert_eq!(kv(cluster, line, 0), "", "{line}");
    }
}

async fn wide_ranges_leave_etcds_keys_alone(cluster: &Cluster, client: &Client) {
    let before = client.placement().timestamp().await.unwrap().as_u64();
    for key in ["B", ETCD_KEY, "b"] {
        commit(client, key).await;
    }
    for (line, printed) in [
        ("export --txn", "B\tv\nb\tv\n"),
        ("scan --txn A z", "B\tv\nb\tv\n"),
        ("scan --txn --reverse", "b\tv\nB\tv\n"),
        ("scan --txn --from C --limit 1", "b\tv\n"),
        ("ls --txn", "B\nb\n"),
        (
            &format!("watch --txn --after {before} --limit 2 | grep -v ^commit"),
            "put\tB\tv\nput\tb\tv\n",
        ),
    ] {
        assert_eq!(kv(cluster, line, 0), printed, "{line}");
    }
    assert_eq!(kv_json(cluster, "checksum --txn", 0)["keys"], 2);
    // The first page of this scan ends at the first key after etcd's.
    let page = Vec::from_iter((1..=16).map(|zeros| format!("__etcd{}", "0".repeat(zeros))));
    let writes = Vec::from_iter(page.iter().map(|key| (key.clone().into(), Some("v".into()))));
    client.write_blind(&writes).await.unwrap();
    let listed = kv(cluster, "scan --txn --reverse --keys-only __etcd/ a", 0);
    assert!(listed.lines().rev().eq(&page), "{listed}");
    assert_eq!(kv_json(cluster, "delete-range --txn A z --yes", 0)["deleted"], 18);
    assert_eq!(kv_json(cluster, "delete-range --txn --all --yes", 0)["deleted"], 0);
}

fn direct_writes_to_etcds_keys_are_refused(cluster: &Cluster) {
    for line in [
        "$Q kv put --txn KEY 1",
        "$Q kv delete --txn KEY",
        "$Q kv cas --txn KEY 1 --expect v",
        "$Q kv incr --txn KEY/n",
        "$Q kv delete-range --txn --prefix __etcd/k/ --yes",
        r"printf 'begin\nincr KEY/n\ncommit\n' | $Q kv shell",
        "echo put KEY 1 | $Q txn run",
        "echo delete KEY | $Q txn run",
    ] {
        sh(cluster, &line.replace("KEY", ETCD_KEY)).assert_fails(1, &[ETCD_REFUSAL]);
    }
    fs::write(cluster.home().join("old.tsv"), format!("A\t1\n{ETCD_KEY}\t1\nz\t1\n")).unwrap();
    for flag in ["--dry-run", "--verify"] {
        let import = sh(cluster, &format!("$Q kv import old.tsv --txn {flag}"));
        import.assert_fails(2, &["line 2", ETCD_REFUSAL]);
    }
    assert_eq!(kv(cluster, "scan --txn", 0), "A\t1\nz\t1\n");
}

fn a_lone_bound_is_refused(cluster: &Cluster) {
    for command in ["kv scan", "kv export -", "kv checksum", "kv delete-range --yes", "txn locks"] {
        sh(cluster, &format!("$Q {command} public/"))
            .assert_fails(1, &["`--prefix public/`", "`--from public/`"]);
        for flag in ["--prefix", "--from"] {
            let kind = if command.starts_with("kv") { "--txn" } else { "" };
            sh(cluster, &format!("$Q {command} {kind} {flag} public/")).with_code(0);
        }
    }
    assert_eq!(kv(cluster, "scan --txn", 0), "A\t1\n");
    sh(cluster, "$Q kv watch '' --limit 0").assert_fails(1, &["--from KEY"]);
}

fn a_wildcard_is_refused(cluster: &Cluster) {
    kv(cluster, "put star/1 v", 0);
    for command in [
        "scan --prefix",
        "ls",
        "checksum --prefix",
        "export --prefix",
        "delete-range --yes --prefix",
        "delete",
    ] {
        sh(cluster, &format!("$Q kv {command} 'star/*'")).assert_fails(1, &["not a wildcard"]);
        kv(cluster, &format!(r"{command} 'star/\x2a'"), 0);
    }
    kv(cluster, "put 'star/*' v", 0);
    assert_eq!(kv(cluster, "scan --prefix 'star/*'", 0), "star/*\tv\n");
    kv(cluster, "delete 'star/*'", 0);
}

fn the_wrong_kind_fails(cluster: &Cluster) {
    let mut round = 0;
    for (command, advice) in [
        ("kv scan --prefix KEY", "add --txn to"),
        ("kv scan --prefix KEY --read follower", "add --txn and omit --read to"),
        ("kv ls KEY", "add --txn to"),
        ("kv checksum --prefix KEY", "add --txn to"),
        ("kv export KEY.tsv --prefix KEY --force", "add --txn to"),
        ("kv delete-range --prefix KEY --yes", "add --txn to"),
        ("kv delete KEY", "add --txn to"),
        ("kv incr KEY --ttl 5 --operation KEY", "omit --ttl and omit --operation to"),
        ("kv cas KEY 1 --absent", "add --txn to"),
    ] {
        // The search may time out on a busy machine. The command then runs, so its key is spent.
        let (key, output) = until(command, RECOVERY_TIMEOUT, || {
            round += 1;
            let key = format!("user{round:04}");
            kv(cluster, &format!("put {key} 7 --txn"), 0);
            fs::write(cluster.home().join(format!("{key}.tsv")), "kept").unwrap();
            let output = sh(cluster, &format!("$Q {}", command.replace("KEY", &key)));
            if output.code == 0 { Err(format!("{output:?}")) } else { Ok((key, output)) }
        });
        assert_eq!(output.stdout, "", "{command}");
        output.assert_fails(1, &[advice, "--raw-keys"]);
        assert_eq!(fs::read(cluster.home().join(format!("{key}.tsv"))).unwrap(), b"kept");
        assert!(!cluster.home().join(format!("{key}.tsv.partial")).exists());
        kv(cluster, &format!("get {key}"), 1);
        let named = sh(cluster, &format!("$Q {} --raw-keys", command.replace("KEY", &key)));
        assert!(!named.with_code(0).stderr.contains("--txn"), "{command}");
    }
}

fn a_named_kind_is_not_checked(cluster: &Cluster) {
    for line in [
        "$Q kv scan --txn --prefix star/",
        "$Q kv watch --prefix A --limit 0",
        r"printf 'use raw\nscan A B\nbegin\nrollback\ndelete A\n' | $Q kv shell",
        "echo delete A | $Q kv shell --raw-keys",
        "$Q region list --raw-keys",
    ] {
        sh(cluster, line).with_code(0);
    }
    for line in [
        "$Q kv get A --raw-keys --at 1s",
        "$Q kv watch --raw-keys --after 1s",
        r"printf 'begin\nput A 2 --raw-keys\n' | $Q kv shell",
    ] {
        sh(cluster, line).assert_fails(1, &["cannot be used with"]);
    }
    // A repeated operation returns its first result, although the raw key is gone by then.
    kv(cluster, "put A raw", 0);
    assert_eq!(kv(cluster, "scan A B", 0), "A\traw\n");
    for _ in 0..2 {
        kv(cluster, "delete A --operation once", 0);
    }
}
