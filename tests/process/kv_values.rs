//! How `kv`, `kv shell` and `txn run` turn their input into stored bytes.

use quorate_client::Client;
use quorate_test_support::{Cluster, ClusterShape, CommandOutput};

use crate::interactive::sh;
use crate::kv::kv;

const JSON: &str = r#"{"path":"C:\\temp","size":"27\"","lines":"a\nb\u00e9"}"#;
const BOTH_FLAGS: [&str; 2] = ["--escapes", "--literal"];
/// The commands that run a script on transactional keys.
const RUNNERS: [&str; 2] = ["kv shell --txn", "txn run"];

fn run_script(cluster: &Cluster, command: &str, script: &str) -> CommandOutput {
    std::fs::write(cluster.home().join("script"), script).unwrap();
    sh(cluster, &format!("$Q {command} <script"))
}

async fn raw(client: &Client, key: &'static str) -> Vec<u8> {
    client.get(key).await.unwrap().unwrap().to_vec()
}

async fn transactional(client: &Client, key: &'static str) -> Vec<u8> {
    client.begin().await.unwrap().get(key).await.unwrap().unwrap().to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_is_stored_as_it_was_meant_or_refused() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    arguments_are_literal(&cluster, &client).await;
    a_leading_dash_is_refused_with_advice_that_works(&cluster, &client).await;
    a_mismatch_prints_what_the_retry_expects(&cluster, &client).await;
    single_quotes_are_literal(&cluster, &client).await;
    each_value_of_a_line_has_its_own_quoting(&cluster, &client).await;
    scripts_refuse_what_a_terminal_refuses(&cluster, &client).await;

    sh(&cluster, r"$Q bench --load --prepare --keys 1 --prefix 'b\x00\\'").with_code(0);
    assert!(client.get("b\0\\0000000000000").await.unwrap().is_some());
    sh(&cluster, r"$Q bench --load --prepare --prefix 'b\t'").assert_fails(1, &[r"\xNN"]);
}

async fn arguments_are_literal(cluster: &Cluster, client: &Client) {
    kv(cluster, &format!(r"put '\x6b' '{JSON}'"), 0);
    assert_eq!(raw(client, "k").await, JSON.as_bytes());
    kv(cluster, &format!(r"cas k '\X41\' --expect '{JSON}'"), 0);
    for line in [r"put k '\x41'", r"put k '\\x41'", r"cas k 1 --expect='\x41'"] {
        sh(cluster, &format!("$Q kv {line}")).assert_fails(1, &BOTH_FLAGS);
    }
    for line in ["put k 1 --escapes --literal", "put k --file /dev/null --escapes"] {
        sh(cluster, &format!("$Q kv {line}")).assert_fails(1, &["cannot be used with"]);
    }
    assert_eq!(raw(client, "k").await, br"\X41\");
    kv(cluster, r"put k '\x41\\' --escapes", 0);
    assert_eq!(raw(client, "k").await, br"A\");
    kv(cluster, r"put k '\x41\\' --literal", 0);
    assert_eq!(raw(client, "k").await, br"\x41\\");
}

async fn a_leading_dash_is_refused_with_advice_that_works(cluster: &Cluster, client: &Client) {
    sh(cluster, "$Q kv put dash -hello").assert_fails(1, &["`--` before"]);
    for script in ["put dash -hello", "begin\nput dash '-h'\ncommit"] {
        run_script(cluster, "kv shell", script).assert_fails(1, &["`--` before"]);
    }
    run_script(cluster, "kv shell", "put dash -h\nhelp put\nput dash -- '-x'").with_code(0);
    sh(cluster, "$Q kv cas dash 1 --expect -x").assert_fails(1, &["'--expect=VALUE'"]);
    kv(cluster, "cas --expect=-x -- dash -hello", 0);
    assert_eq!(raw(client, "dash").await, b"-hello");
}

async fn a_mismatch_prints_what_the_retry_expects(cluster: &Cluster, client: &Client) {
    for (value, flag) in [
        (JSON.as_bytes(), ""),
        (b"-a\tb\n\xff", ""),
        (br"\x41", "--literal"),
        (b"\0\\x41\xff\n", "--escapes"),
    ] {
        client.put("k", value).await.unwrap();
        let cas = format!(r#"$Q kv cas k new --expect="$old" {flag}"#);
        sh(cluster, &format!("old=$({cas}); test $? = 4 && {cas}")).with_code(0);
        assert_eq!(raw(client, "k").await, b"new");
    }
    client.put("k", "line\n").await.unwrap();
    sh(cluster, "$Q kv cas k new --expect line").assert_fails(4, &["--escapes"]);
}

async fn single_quotes_are_literal(cluster: &Cluster, client: &Client) {
    for runner in RUNNERS {
        let script = format!("put '\\x6a' '{JSON}'\nput e \\x41\"\\\\\\\"\"");
        run_script(cluster, runner, &script).with_code(0);
        assert_eq!(transactional(client, "j").await, JSON.as_bytes());
        assert_eq!(transactional(client, "e").await, br#"A\""#);

        let script = "put k '\\x41'\nput e \\x42";
        run_script(cluster, runner, script).assert_fails(1, &BOTH_FLAGS);
        for (flag, stored) in [("--escapes", "A"), ("--literal", r"\x41")] {
            run_script(cluster, &format!("{runner} {flag}"), script).with_code(0);
            assert_eq!(transactional(client, "k").await, stored.as_bytes());
            assert_eq!(transactional(client, "e").await, b"B");
        }
    }
    run_script(cluster, "txn run", &format!("if j = '{JSON}'")).with_code(0);
    run_script(cluster, "txn run", r"if k != '\x41'").assert_fails(1, &BOTH_FLAGS);
}

async fn each_value_of_a_line_has_its_own_quoting(cluster: &Cluster, client: &Client) {
    for (line, stored) in [
        (r"put k '\x41' --literal", r"\x41"),
        (r"cas k a\\b --expect \\x41", r"a\b"),
        (r"cas k --expect a\\b 'a\\b'", r"a\\b"),
        (r"cas --expect='a\\b' '\x6b' a\\b", r"a\b"),
        (r"put --escapes k -- '-\x41'", "-A"),
    ] {
        run_script(cluster, "kv shell --literal", line).with_code(0);
        assert_eq!(raw(client, "k").await, stored.as_bytes(), "{line}");
    }
    run_script(cluster, "kv shell", r"put k \x41 --literal").assert_fails(1, &["single quotes"]);
}

async fn scripts_refuse_what_a_terminal_refuses(cluster: &Cluster, client: &Client) {
    kv(cluster, "put k kept --txn", 0);
    for (line, cause) in [
        ("put k 70;", "the ; at the end"),
        ("delete k;", "the ; at the end"),
        ("put k it's Bob's", "apostrophe"),
        ("put k “b”", "typographic"),
        ("put k “b c”", "typographic"),
        ("put k b\u{200b}", "zero-width"),
    ] {
        for runner in RUNNERS {
            run_script(cluster, runner, line).assert_fails(1, &["line 1", cause]);
        }
    }
    for script in ["begin\nput k 1\nput e 2;\nput k 3\ncommit", "begin\u{200b}\nput k 1\ncommit"] {
        run_script(cluster, "kv shell --txn --keep-going", script)
            .assert_fails(1, &["not committed"]);
    }
    assert_eq!(transactional(client, "k").await, b"kept");
    run_script(cluster, "kv shell", "BEGIN;\nput k '70;'\nCOMMIT;").with_code(0);
    assert_eq!(transactional(client, "k").await, b"70;");
}
