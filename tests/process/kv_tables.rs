//! `kv import` of ordinary tables, compressed files, and keys with a TTL.

use quorate_test_support::{Cluster, ClusterShape};

use crate::interactive::sh;
use crate::kv::{kv, kv_json};

const USERS: &str = "name,user id\nAda,007\n\"Bob, Jr.\",8\nEve,\nMax,8\nZoe,9\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_are_imported_under_the_keys_of_their_columns() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    std::fs::write(cluster.home().join("users.csv"), USERS).unwrap();
    sh(&cluster, "gzip -k users.csv").with_code(0);
    for (file, kind) in [("users.csv", ""), ("users.csv.gz", "--txn")] {
        let refusal = sh(&cluster, &format!("$Q kv import {file} {kind}")).with_code(1);
        assert!(refusal.stderr.contains("columns name, user id"), "{refusal:?}");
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
    sh(&cluster, &piped).assert_fails(2, &["fields id, tags", "--key"]);
    sh(&cluster, &format!("{piped} --key id --prefix j/ --ttl 2h")).with_code(0);
    assert_eq!(kv(&cluster, "get j/1", 0).trim(), record);
    let ttl: u64 = kv(&cluster, "ttl j/1", 0).trim().parse().unwrap();
    assert!((3_600..=7_201).contains(&ttl), "{ttl}");

    for (line, words) in [
        ("$Q kv import users.csv --key name --ttl 5 --txn", "cannot be used with"),
        ("$Q kv import users.csv --key nmae", "no column `nmae`"),
        (r#"printf 'id,a\n1,"x\n2,y\n3,"z"\n' | $Q kv import - --key id"#, "line 2: unterminated"),
        ("head -c 60 users.csv.gz | $Q kv import - --key name", "cannot be read to its end"),
    ] {
        sh(&cluster, line).assert_fails(1, &[words]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advice_leads_from_a_spreadsheet_to_its_records() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let saved = b"Members in March;;\r\n;;\r\nid;name;fee\r\n1;In\xeas;5 \x80\r\n2;Omar;\r\n";
    std::fs::write(cluster.home().join("members.csv"), saved).unwrap();
    sh(&cluster, "$Q kv import members.csv --skip 2 --key id --dry-run")
        .assert_fails(2, &["line 4", "--encoding windows-1252"]);
    let import = "$Q kv import members.csv --encoding windows-1252";
    sh(&cluster, import).assert_fails(1, &["columns Members in March", "--skip"]);
    let import = format!("{import} --skip 2");
    sh(&cluster, &import).assert_fails(1, &["columns id, name, fee", "--key"]);
    let import = format!("{import} --key id --prefix members/");

    let stored = "members/1\t{\"id\":\"1\",\"name\":\"Inês\",\"fee\":\"5 €\"}\n\
                  members/2\t{\"id\":\"2\",\"name\":\"Omar\",\"fee\":\"\"}\n";
    let shown = sh(&cluster, &format!("{import} --dry-run -o plain")).with_code(0).stdout;
    assert_eq!(shown, format!("{stored}dry run: 2 records and 0 bad lines; nothing was written\n"));
    assert_eq!(kv(&cluster, "scan", 0), "");
    sh(&cluster, &import).with_code(0);
    assert_eq!(kv(&cluster, "scan", 0), stored);

    kv(&cluster, "export all.csv.gz", 0);
    assert!(sh(&cluster, "gzip -dc all.csv.gz").stdout.starts_with("key,value,encoding\n"));
    sh(&cluster, "$Q kv import - --prefix copy/ <all.csv.gz").with_code(0);
    assert_eq!(kv(&cluster, "scan --prefix copy/", 0).replace("copy/", ""), stored);

    no_record_is_stored_in_part(&cluster);
    a_repeated_key_is_reported_and_verified_once(&cluster);
}

fn no_record_is_stored_in_part(cluster: &Cluster) {
    let open_quote = "a\t\"x\ny\tz\"\n";
    let cases: [(&str, &str, i32, &[&str], &str); 8] = [
        (open_quote, "", 1, &["line 1", "--unquote", "--keep-quotes"], ""),
        (open_quote, "--unquote", 0, &[], "a\tx\\x0ay\\x09z\n"),
        (open_quote, "--keep-quotes", 0, &[], "a\t\\x22x\ny\tz\"\n"),
        ("a\t\"x\"\nb\t2\n", "", 2, &["line 1", "--unquote", "--keep-quotes"], "b\t2\n"),
        ("key,value,email\na,1,x\nb,2,\n", "", 2, &["line 2", "`email`", "--key"], "b\t2\n"),
        ("key,value\na,1\nkey,value\n", "", 2, &["line 3", "header"], "a\t1\n"),
        ("customer,id\nada/x,1\n", "--key customer,id", 2, &["line 2", "contains /"], ""),
        ("a\t1\rb\t2\r", "", 0, &[], "a\t1\nb\t2\n"),
    ];
    for (at, (text, flags, code, words, stored)) in cases.into_iter().enumerate() {
        std::fs::write(cluster.home().join("rows"), text).unwrap();
        let import = sh(cluster, &format!("$Q kv import rows --prefix p{at}/ {flags}"));
        let import = import.with_code(code);
        assert!(words.iter().all(|it| import.stderr.contains(it)), "{import:?}");
        assert_eq!(kv(cluster, &format!("export --strip-prefix p{at}/"), 0), stored, "{text:?}");
    }
}

fn a_repeated_key_is_reported_and_verified_once(cluster: &Cluster) {
    std::fs::write(cluster.home().join("twice.tsv"), "t/a\t1\nt/b\t2\nt/a\t3\nt/b\t2\n").unwrap();
    let import = sh(cluster, "$Q kv import twice.tsv --strict --verify -o json").with_code(0);
    assert!(import.stderr.contains("line 3: the key t/a repeats line 1"), "{import:?}");
    let report: serde_json::Value = serde_json::from_str(&import.stdout).unwrap();
    assert_eq!(report["repeated_keys"], 2);
    assert_eq!(report["verified"], 2);
    assert_eq!(kv(cluster, "export --prefix t/", 0), "t/a\t3\nt/b\t2\n");
}
