//! Starts that would divide a cluster, and what a node under systemd shows its operator.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use quorate_test_support::{
    ClusterPermit, CommandOutput, isolated, program, run, run_to_exit, until,
};

use crate::RECOVERY_TIMEOUT;
use crate::nodes::{node, set_flags, start, stop, succeeds, through};

/// Runs a command as on a machine whose package has `home/node.toml`.
fn on_packaged_node(home: &Path, line: &str) -> CommandOutput {
    let mut command = isolated(Command::new(program()), home);
    run_to_exit(command.env("QUORATE_NODE_CONFIG", "node.toml").args(line.split(' ')), &[line])
}

#[test]
fn init_founds_a_cluster_only_where_the_others_look_for_it() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let [mut a, mut b, mut unlisted] = ["a", "b", "c"].map(|name| node(dir.path(), name, ""));
    // Only the list of b names a, and by an alias.
    set_flags(&mut a, &format!("--join={}", b.address));
    set_flags(&mut b, &format!("--join={}", a.address.replace("127.0.0.1", "localhost")));
    set_flags(&mut unlisted, &format!("--join={},{}", a.address, b.address));
    for node in [&mut a, &mut b, &mut unlisted] {
        node.start();
    }
    let advice = format!("`quorate init --placement {}`", a.address);
    through(&unlisted, "init --timeout 60").assert_fails(1, &["does not list", &advice]);
    through(&a, "init --timeout 60").with_code(0);
    succeeds(&b, "kv put hello world");
    assert_eq!(succeeds(&unlisted, "kv get hello"), "world\n");
    assert!(
        through(&unlisted, "init --timeout 60").with_code(0).stdout.contains("already belongs")
    );
}

#[test]
fn init_names_the_listed_nodes_that_did_not_answer() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let [mut a, mut b, down] = ["a", "b", "c"].map(|name| node(dir.path(), name, ""));
    let join = format!("--join={},{},{}", a.address, b.address, down.address);
    for node in [&mut a, &mut b] {
        set_flags(node, &join);
        node.start();
    }
    let output = through(&a, &format!("init --timeout 60 --wait-for {}", b.address)).with_code(0);
    assert!(output.stdout.contains("founded"), "{output:?}");
    let warning = format!("warning: no answer from {};", down.address);
    assert!(output.stderr.contains(&warning), "{output:?}");
}

#[test]
fn init_waits_for_a_node_that_may_hold_the_cluster() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut slow = node(dir.path(), "a", "--init");
    start(&mut slow);
    succeeds(&slow, "kv put hello world");
    stop(&mut slow);
    let mut empty = node(dir.path(), "b", "");
    let both = format!("{},{}", empty.address, slow.address);
    set_flags(&mut empty, &format!("--join={both}"));
    empty.start();

    through(&empty, "init --wait-for=0.0.0.0").assert_fails(1, &["--wait-for", "wildcard"]);
    // This is longer than a node waits for the addresses in `--join`.
    let silent = format!("{} (", slow.address);
    through(&empty, &format!("init --timeout 5 --wait-for {both}"))
        .assert_fails(3, &["waiting for ", "no answer from ", &silent]);
    slow.start();
    let output = through(&empty, &format!("init --timeout 60 --wait-for {both}")).with_code(0);
    assert!(output.stdout.contains("already belongs"), "{output:?}");
    assert_eq!(succeeds(&empty, "kv get hello"), "world\n");
}

#[test]
fn a_node_of_several_machines_does_not_restart_on_loopback() {
    let dir = tempfile::tempdir().unwrap();
    let mut a = node(dir.path(), "a", "");
    // These names are too long for DNS, so nothing is looked up or dialed.
    let [own, other] = ["a", "b"].map(|letter| format!("{}:2379", letter.repeat(64)));
    let saved = format!("advertise = {own:?}\n");
    fs::create_dir(&a.data).unwrap();
    fs::write(a.data.join("node.toml"), &saved).unwrap();
    let state = format!("state = 'joined'\nmembers = [{own:?}, {other:?}]\n");
    fs::write(a.data.join("state.toml"), state).unwrap();
    a.start();
    a.assert_exits_with_error(RECOVERY_TIMEOUT, &["loopback", &other, &format!("was {own}")]);
    assert_eq!(fs::read_to_string(a.data.join("node.toml")).unwrap(), saved);
}

#[test]
fn commands_find_the_packaged_node_and_its_certificate() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    for line in ["cert ca", "cert node local 127.0.0.1", "cert client admin"] {
        run(home, &Vec::from_iter(line.split(' '))).with_code(0);
    }
    let mut a = node(home, "a", "--init --config=node.toml");
    let settings = format!("data = 'a'\nadvertise = '{}'\ntls.dir = 'certs'\n", a.address);
    fs::write(home.join("node.toml"), settings).unwrap();
    on_packaged_node(home, "status").assert_fails(3, &["no cluster is known", "quorate up"]);
    start(&mut a);
    assert!(on_packaged_node(home, "status --timeout=60").stdout.contains(&a.address));
    fs::remove_file(home.join("certs/local.key")).unwrap();
    on_packaged_node(home, "status").assert_fails(1, &["pass --tls-cert and --tls-key"]);
    let as_admin = "node list --timeout=60 --tls-cert=certs/admin.crt --tls-key=certs/admin.key";
    on_packaged_node(home, as_admin).with_code(0);
}

#[test]
fn without_a_majority_the_status_shows_who_answered() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut a = node(dir.path(), "a", "--init");
    start(&mut a);
    succeeds(&a, "settings set lifecycle.stable_ms=200");
    let join = format!("--join={}", a.address);
    let [mut b, mut c, mut seatless] = ["b", "c", "d"].map(|name| node(dir.path(), name, &join));
    start(&mut b);
    start(&mut c);
    succeeds(&a, &format!("may-stop {}", a.address));
    start(&mut seatless);
    a.kill();
    b.kill();
    let rows =
        [(&a, "did not answer"), (&b, "did not answer"), (&c, "answered, and knows no leader")];
    let rows = rows.map(|(node, state)| format!("{}  {state}", node.address));
    for asked in [&c, &seatless] {
        let output = until("the status lists the members", RECOVERY_TIMEOUT, || {
            match through(asked, "status --timeout 1") {
                output if rows.iter().all(|row| output.stderr.contains(row)) => Ok(output),
                output => Err(output.stderr),
            }
        });
        output.assert_fails(3, &["1 of 3 members answered"]);
    }
}

#[test]
fn only_the_journal_gets_priorities() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut a = node(dir.path(), "a", "--init");
    a.set_variable("JOURNAL_STREAM", "0:0");
    start(&mut a);
    stop(&mut a);
    assert!(a.log_text().lines().all(|line| !line.starts_with('<')), "{}", a.log_text());

    let log = fs::metadata(a.log_path()).unwrap();
    a.set_variable("JOURNAL_STREAM", format!("{}:{}", log.dev(), log.ino()));
    a.set_variable("QUORATE_LABEL", "misspelt");
    start(&mut a);
    stop(&mut a);
    set_flags(&mut a, "--labels=invalid");
    a.start();
    assert!(!a.wait_for_exit(RECOVERY_TIMEOUT).success());
    let log = a.log_text();
    for (prefix, text) in
        [("<6>", " INFO "), ("<4>", " WARN "), ("<3>", " ERROR "), ("<3>quorate: ", "KEY=VALUE")]
    {
        assert!(log.lines().any(|it| it.starts_with(prefix) && it.contains(text)), "{text}: {log}");
    }
}
