//! `kv import` of ordinary tables, compressed files, and keys with a TTL.

use quorate_test_support::{Cluster, ClusterShape, CommandOutput};

use crate::interactive::sh;
use crate::kv::{kv, kv_json};

const USERS: &str = "name,user id\nAda,007\n\"Bob, Jr.\",8\nEve,\nMax,8\nZoe,9\n";

fn suggestion(refusal: &CommandOutput) -> &str {
    refusal.stderr.lines().find_map(|it| it.strip_prefix("  quorate ")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_are_imported_under_the_keys_of_their_columns() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    std::fs::write(cluster.home().join("users.csv"), USERS).unwrap();
    sh(&cluster, "gzip -k users.csv").with_code(0);
    for (file, kind) in [("users.csv", ""), ("users.csv.gz", "--txn")] {
        let refusal = sh(&cluster, &format!("$Q kv import {file} {kind}")).with_code(1);
        assert!(refusal.stderr.contains("columns name, user id"), "{refusal:?}");
        // Two rows have the same id, so the suggestion names the other column.
        sh(
            &cluster,
            &format!(
                "$Q {} --prefix=named/ --verify",
                suggestion(&refusal).replace("--prefix users/", "")
            ),
        )
        .with_code(0);
        assert_eq!(kv(&cluster, &format!("ls named/ {kind}"), 0).lines().count(), 5);
        let by_id = format!("$Q kv import {file} {kind} --key 'user id' --prefix users/ --verify");
        let import = sh(&cluster, &by_id).with_code(2);
        for words in ["line 4: no key", "line 5: the key users/8 repeats line 3"] {
            assert!(import.stderr.contains(words), "{import:?}");
        }
        assert_eq!(kv(&cluster, &format!("ls users/ {kind}"), 0), "users/007\nusers/8\nusers/9\n");
        let bob = kv(&cluster, &format!("get users/8 {kind}"), 0);
        assert_eq!(bob.trim(), r#"{"name":"Bob, Jr.","user id":"8"}"#);
    }

    // A resumed import still knows the keys before its checkpoint.
    let import = "import users.csv.gz --key 'user id' --prefix r/";
    kv(&cluster, &format!("{import} --strict"), 1);
    sh(&cluster, &format!("$Q kv {import}x --resume")).assert_fails(1, &["cannot resume"]);
    assert_eq!(kv_json(&cluster, &format!("{import} --resume"), 2)["records"], 1);

    let record = r#"{"id": 1, "tags": ["a"]}"#;
    let piped = format!("echo '{record}' | gzip | $Q kv import -");
    sh(&cluster, &piped).assert_fails(2, &["fields id, tags", "import - --key id"]);
    sh(&cluster, &format!("{piped} --key id --prefix j/ --ttl 2h")).with_code(0);
    assert_eq!(kv(&cluster, "get j/1", 0).trim(), record);
    let ttl: u64 = kv(&cluster, "ttl j/1", 0).trim().parse().unwrap();
    assert!((3_600..=7_201).contains(&ttl), "{ttl}");

    let header = sh(&cluster, r"printf 'id\tname\n1\tAda\n' | $Q kv import - --prefix h/");
    assert!(header.with_code(0).stderr.contains("line 1: this looks like a header"));
    assert_eq!(kv(&cluster, "scan --prefix h/", 0), "h/1\tAda\nh/id\tname\n");
    for (line, words) in [
        ("$Q kv import users.csv --key name --ttl 5 --txn", "cannot be used with"),
        ("$Q kv import users.csv --key nmae", "no column `nmae`"),
        (r#"printf 'id,a\n1,"x\n2,y\n3,"z"\n' | $Q kv import - --key id"#, "line 2: unterminated"),
        ("head -c 60 users.csv.gz | $Q kv import - --key name", "incomplete gzip file"),
    ] {
        sh(&cluster, line).assert_fails(1, &[words]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advice_leads_from_a_spreadsheet_to_its_records() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let saved = b"Members in March;;\r\n;;\r\nid;name;fee\r\n1;In\xeas;5 \x80\r\n2;Omar;\r\n";
    std::fs::write(cluster.home().join("members.csv"), saved).unwrap();
    sh(&cluster, "$Q kv import members.csv").assert_fails(1, &["--encoding windows-1252"]);
    let refusal = sh(&cluster, "$Q kv import members.csv --encoding windows-1252").with_code(1);
    let import = format!("$Q {}", suggestion(&refusal));

    let stored = "members/1\t{\"id\":\"1\",\"name\":\"Inês\",\"fee\":\"5 €\"}\n\
                  members/2\t{\"id\":\"2\",\"name\":\"Omar\",\"fee\":\"\"}\n";
    let shown = sh(&cluster, &format!("{import} --dry-run -o plain")).with_code(0).stdout;
    assert_eq!(shown, format!("{stored}dry run: 2 records and 0 bad lines; nothing was written\n"));
    assert_eq!(kv(&cluster, "scan", 0), "");
    sh(&cluster, &import).with_code(0);
    assert_eq!(kv(&cluster, "scan", 0), stored);

    kv(&cluster, "export all.csv.gz", 0);
    assert!(sh(&cluster, "gzip -dc all.csv.gz").stdout.starts_with("key,value,encoding\n"));
    let padded = "head -c 512 /dev/zero | cat all.csv.gz - | $Q kv import - --prefix copy/";
    sh(&cluster, padded).with_code(0);
    assert_eq!(kv(&cluster, "scan --prefix copy/", 0).replace("copy/", ""), stored);
}
