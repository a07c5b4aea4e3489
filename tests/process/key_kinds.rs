//! Commands that take or show a key mean the same for raw, transactional, etcd and keyspace keys.

use bytes::Bytes;
use quorate_client::Client;
use quorate_proto::memcomparable::encode;
use quorate_test_support::{Cluster, ClusterShape, until};
use serde_json::{Value, json};

use crate::RECOVERY_TIMEOUT;
use crate::interactive::{InteractiveCommand, sh};

/// The flags of each kind, its keyword and keyspace, and the prefix under which it is encoded.
const KINDS: [(&str, &str, Option<&str>, Option<&str>); 5] = [
    ("", "raw", None, None),
    ("--txn", "txn", None, Some("")),
    ("--etcd", "etcd", None, Some("__etcd/k/")),
    ("--keyspace shop", "raw", Some("shop"), Some("r\0\0\x01")),
    ("--keyspace shop --txn", "txn", Some("shop"), Some("x\0\0\x01")),
];

#[track_caller]
fn json_of(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&sh(cluster, &format!("$Q {line} -o json")).with_code(0).stdout).unwrap()
}

/// Runs a command that must succeed, and returns its notes.
#[track_caller]
fn notes(cluster: &Cluster, line: &str) -> String {
    let stderr = sh(cluster, &format!("$Q {line}")).with_code(0).stderr;
    stderr.lines().filter(|line| line.starts_with("note: ")).collect::<Vec<_>>().join("\n")
}

/// Waits for a note, which a command omits if the machine is too busy to find it in time.
#[track_caller]
fn await_note(cluster: &Cluster, line: &str, fragment: &str) {
    until(&format!("`{line}` notes {fragment}"), RECOVERY_TIMEOUT, || {
        let notes = notes(cluster, line);
        (notes.contains(fragment) && notes.lines().count() == 1).then_some(()).ok_or(notes)
    });
}

async fn commit(client: &Client, key: impl Into<Bytes>) {
    client.write_blind(&[(key.into(), Some("v".into()))]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_ranges_of_every_kind_are_split_found_and_listed() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let placement = cluster.placement().await;
    sh(&cluster, "$Q keyspace create shop").with_code(0);
    for (flags, kind, keyspace, prefix) in KINDS {
        sh(&cluster, &format!("$Q region split {flags} customer/2 customer/4")).with_code(0);
        let mut holders = Vec::new();
        for key in ["customer/1", "customer/3", "customer/5"] {
            let routed = prefix.map_or(key.into(), |it| encode(format!("{it}{key}").as_bytes()));
            let holder = placement.get_region(routed).await.unwrap().region.id.to_string();
            let shown = json_of(&cluster, &format!("region show {flags} --key {key}"));
            assert_eq!(shown["region"], holder, "{flags} {key}");
            holders.push(holder);
        }
        let listed = json_of(&cluster, &format!("region list {flags} --prefix customer/"));
        let ids = listed.as_array().unwrap().iter().map(|it| it["region"].as_str().unwrap());
        assert_eq!(ids.collect::<Vec<_>>(), holders, "{flags}");

        let typed = |key| json!({"kind": kind, "keyspace": keyspace, "key": key});
        let shown = json_of(&cluster, &format!("region show {}", holders[1]));
        for region in [&listed[1], &shown] {
            assert_eq!(region["decoded_start"], typed("customer/2"));
            assert_eq!(region["decoded_end"], typed("customer/4"));
        }
        // The released field still has the exact bound, which can be typed as a raw key.
        let start = shown["start"].as_str().unwrap();
        assert_eq!(json_of(&cluster, &format!("region show --key '{start}'"))["start"], start);
        let explained = json_of(&cluster, &format!("region explain {}", holders[1]));
        assert_eq!(explained["decoded_start"]["key"], "customer/2");
        let checked = json_of(&cluster, &format!("region check {flags} --key customer/3"));
        assert_eq!(checked[0]["region"], holders[1]);
    }
    // The region between the raw bounds can hold no transactional key.
    let count =
        |flags| json_of(&cluster, &format!("region list {flags}")).as_array().unwrap().len();
    assert_eq!(["", "--txn", "--etcd", "--txn --limit 6"].map(count), [12, 11, 3, 6]);
    for line in ["region list -o table", "top --once -o table"] {
        let table = sh(&cluster, &format!("$Q {line}")).with_code(0).stdout;
        assert!(table.contains(r#"etcd "customer/2""#) && !table.contains(r"\x00"), "{table}");
    }
    until("the audit log has the decoded key", RECOVERY_TIMEOUT, || {
        let log = cluster.placements[0].log_text();
        log.contains(r#"keys from txn \"customer/2\""#).then_some(()).ok_or(log)
    });

    let long = "k".repeat(8_000);
    json_of(&cluster, &format!("region show --txn --key {long}"));
    for (line, error) in [
        (&*format!("--txn {long}"), "over the limit of 7279"),
        ("--txn ''", "empty key"),
        ("--keyspace shp a", "no keyspace \"shp\""),
        ("--etcd --txn a", "cannot be used with"),
    ] {
        sh(&cluster, &format!("$Q region split {line}")).assert_fails(1, &[error]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_note_keys_of_another_kind_and_only_those() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    sh(&cluster, "$Q keyspace create shop && $Q region split --txn application/cart/1 b")
        .with_code(0);
    commit(&client, "application/cart/5").await;
    commit(&client, "__etcd/k//registry/pods/5").await;
    commit(&client, "x\0\0\x01invoices/5").await;
    client.put("application/page/5", "v").await.unwrap();
    commit(&client, "gone/5").await;
    client.write_blind(&[("gone/5".into(), None)]).await.unwrap();
    // A lock must neither delay nor hide a note.
    let holder = client.begin().await.unwrap();
    holder.get_for_update("application/cart/5").await.unwrap();

    for command in ["scan", "checksum", "export -"] {
        await_note(&cluster, &format!("kv {command} --prefix application/"), "add --txn");
    }
    for command in ["scan", "checksum", "export -", "delete-range --yes"] {
        let line = |arguments| format!("kv {command} {arguments}");
        await_note(&cluster, &line("--txn --prefix application/page/"), "omit --txn");
        await_note(&cluster, &line("--prefix /registry/"), "etcd keys");
        for arguments in ["--prefix none/", "--prefix gone/", "--txn --prefix none/", "_ a"] {
            assert_eq!(notes(&cluster, &line(arguments)), "", "{command} {arguments}");
        }
    }
    for command in ["region show --key", "region split", "region list --prefix"] {
        let line = |arguments| format!("{command} {arguments}");
        await_note(&cluster, &line("application/cart/3"), "with --txn");
        await_note(&cluster, &line("application/page/3 --txn"), "raw keys");
        await_note(&cluster, &line("/registry/pods/3 --txn"), "with --etcd");
        await_note(&cluster, &line("invoices/3 --keyspace shop"), "with --keyspace shop --txn");
        for arguments in ["application/cart/3 --txn", "application/page/3", "none/3", "gone/3"] {
            assert_eq!(notes(&cluster, &line(arguments)), "", "{command} {arguments}");
        }
    }
    let delete_twin = "kv put application/cart/5 v && $Q kv delete application/cart/5";
    await_note(&cluster, delete_twin, "name remains: add --txn");
    await_note(&cluster, "kv delete application/page/5 --txn", "name remains: omit --txn");
    for key in ["none/5", "gone/5"] {
        assert_eq!(notes(&cluster, &format!("kv delete {key}")), "");
    }
    let rule = |kind, prefix| {
        format!(
            r#"settings set --yes 'placement.rules=1 voter {kind} from "{prefix}/" to "{prefix}0"'"#
        )
    };
    for prefix in ["/registry", "etcd:/empty"] {
        await_note(&cluster, &format!("quota set {prefix}/"), "with --etcd");
        await_note(&cluster, &rule("", prefix), "with `for etcd`");
    }
    for line in ["quota set /registry/ --etcd", "quota set none/", &rule("for etcd", "/registry")] {
        assert_eq!(notes(&cluster, line), "", "{line}");
    }
    InteractiveCommand::piped(&cluster, "$Q kv watch --prefix application/cart/")
        .expect("add --txn");
    let shown = json_of(&cluster, "region show --txn --key application/cart/5");
    let (region, store) = (shown["region"].as_str().unwrap(), cluster.store_ids()[0]);
    let export = format!("region export {region} --from {store}");
    until("the export of no raw key fails", RECOVERY_TIMEOUT, || {
        let output = sh(&cluster, &format!("$Q {export}"));
        if output.code == 0 { Err(format!("{output:?}")) } else { Ok(output) }
    })
    .assert_fails(1, &["add --txn", "--raw-keys"]);
    assert_eq!(notes(&cluster, &format!("{export} --raw-keys")), "");
    // This raw key lies in the same region.
    client.put(encode(b"application/cart/5"), "v").await.unwrap();
    await_note(&cluster, &export, "add --txn");

    // Without a store the notes are missing, and nothing else.
    cluster.stores[0].kill();
    assert_eq!(notes(&cluster, "region show --key application/cart/3"), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_region_of_a_long_list_has_its_size() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    sh(&cluster, "$Q region split --timeout 120 $(seq -f 'k%03g' 220)").with_code(0);
    sh(&cluster, &format!("seq -f 'k210/%04g,{:0500}' 2000 | $Q kv import - --no-header", 0))
        .with_code(0);
    until("the loaded region has its size", 3 * RECOVERY_TIMEOUT, || {
        let listed = json_of(&cluster, "region list");
        let size =
            |it: &Value| it["approximate_bytes"].as_u64().zip(it["approximate_keys"].as_u64());
        let is_complete = listed.as_array().unwrap().iter().all(|it| size(it).is_some());
        let is_true = size(&listed[210]).is_some_and(|(bytes, keys)| {
            (600_000..1_600_000).contains(&bytes) && (1_333..=3_000).contains(&keys)
        });
        (is_complete && is_true).then_some(()).ok_or(listed[210].to_string())
    });
}
