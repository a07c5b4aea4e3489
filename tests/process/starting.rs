//! Starts that would divide a cluster or fail, and what a node under systemd shows its operator.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use quorate_test_support::{
    ClusterPermit, CommandOutput, UpCluster, isolated, program, run, run_to_exit, until,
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
fn init_needs_all_listed_nodes_unless_it_is_given_another_list() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let [mut a, mut b, down] = ["a", "b", "c"].map(|name| node(dir.path(), name, ""));
    // Only the list of b names the node that is down.
    let join = format!("--join={},{}", a.address, b.address);
    set_flags(&mut a, &join);
    set_flags(&mut b, &format!("--join={},{}", a.address, down.address));
    a.start();
    b.start();
    let (silent, advice) = (format!("{} (", down.address), format!("--wait-for {}", a.address));
    until("the command names the silent node", RECOVERY_TIMEOUT, || {
        let output = through(&a, "init --timeout 2").with_code(3);
        let is_named = output.stderr.contains(&silent) && output.stderr.contains(&advice);
        is_named.then_some(()).ok_or(output.stderr)
    });
    let output = through(&a, &format!("init --timeout 60 {advice}")).with_code(0);
    assert!(output.stdout.contains("founded"), "{output:?}");
}

#[test]
#[ignore = "needs root: scripts/test.sh --ci"]
#[cfg(target_os = "linux")]
fn one_name_stands_for_all_nodes() {
    use quorate_test_support::free_ports;

    use crate::containers::{has_namespaces, with_own_mounts};

    if !has_namespaces() {
        return;
    }
    let (_permit, home) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    // The name always leads to the first node, and no node listens on IPv6.
    let script = r#"
        printf '127.0.0.1 all.db\n127.0.0.2 all.db\n::1 all.db\n' >hosts
        mount --bind hosts /etc/hosts
        export RESOLV_MULTI=on
        "$QUORATE" cert ca && "$QUORATE" cert node db 127.0.0.1 127.0.0.2 all.db
        tls="--tls-ca certs/ca.crt --tls-cert certs/db.crt --tls-key certs/db.key"
        pids= && trap 'kill -9 $pids' EXIT
        start() {
            "$QUORATE" start --data "$1" --advertise "$1:PORT" --join all.db:PORT --tls-dir certs \
                --memory-mib 384 >"$1.log" 2>&1 &
            pids="$pids $!"
        }
        init() { "$QUORATE" init --placement "$1:PORT" --timeout "$2" $tls; }
        start 127.0.0.2
        for _ in $(seq 20); do
            init 127.0.0.2 2 2>waiting && exit 1
            grep -q 'at 127.0.0.1' waiting && break
        done
        cat waiting
        start 127.0.0.1
        init 127.0.0.2 40 && init 127.0.0.1 40
    "#;
    let script = script.replace("PORT", &free_ports(0).to_string());
    let stdout = with_own_mounts(home.path(), &script).with_code(0).stdout;
    assert!(stdout.contains("no answer from all.db"), "{stdout}");
    let cluster = |verb| stdout.split_once(verb).and_then(|(_, rest)| rest.lines().next());
    assert_eq!(cluster("already belongs to"), Some(cluster("founded").expect(&stdout)));
}

#[test]
fn a_founding_that_was_cut_short_is_not_completed_with_a_join_list() {
    let dir = tempfile::tempdir().unwrap();
    let other = node(dir.path(), "b", "");
    let mut a = node(dir.path(), "a", &format!("--join={}", other.address));
    fs::create_dir(&a.data).unwrap();
    fs::write(a.data.join("node.toml"), format!("advertise = {:?}\n", a.address)).unwrap();
    fs::write(a.data.join("state.toml"), "state = 'founding'\n").unwrap();
    a.start();
    a.assert_exits_with_error(RECOVERY_TIMEOUT, &["begun to found a cluster", "move a away"]);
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
    // This is longer than a node repeats its calls to the addresses in `--join`.
    let silent = format!("{} (", slow.address);
    through(&empty, &format!("init --timeout 5 --wait-for {both}"))
        .assert_fails(3, &["waiting for ", "no answer from ", &silent]);
    slow.start();
    let output = through(&empty, "init --timeout 60").with_code(0);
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
fn a_command_does_not_choose_between_a_node_and_a_local_cluster() {
    let up = UpCluster::new();
    up.first_up(1, 1).with_code(0);
    let (home, node) = (up.home(), node(up.home(), "a", ""));
    fs::create_dir(&node.data).unwrap();
    let settings = format!("data = 'a'\nadvertise = '{}'\n", node.address);
    fs::write(home.join("node.toml"), settings).unwrap();
    let data = up.data.canonicalize().unwrap();
    let variable = format!("QUORATE_CLUSTER='{}'", data.display());
    let flag = format!("--placement {}", node.address);
    for line in ["kv put a 1", "backup create saved", "rolling-restart", "etcd serve"] {
        on_packaged_node(home, line).assert_fails(1, &["two clusters", &variable, &flag]);
    }
    std::os::unix::fs::symlink(&data, home.join("link")).unwrap();
    let summary = on_packaged_node(home, "up --data link").with_code(0);
    assert!(summary.stdout.contains(&variable), "{summary:?}");
    let mut named = isolated(Command::new(program()), home);
    named.env("QUORATE_NODE_CONFIG", "node.toml").env("QUORATE_CLUSTER", &data);
    run_to_exit(named.args(["kv", "put", "a", "1"]), &["kv put"]).with_code(0);
    assert!(on_packaged_node(home, "down").with_code(0).stdout.starts_with("stopped 2"));
}

#[test]
fn an_ephemeral_cluster_does_not_adopt_data() {
    let up = UpCluster::new();
    fs::create_dir_all(up.data.join("store-2")).unwrap();
    up.up(&["--ephemeral"]).assert_fails(1, &["store-2 exists", "would discard"]);
}

#[test]
fn a_rolling_restart_stops_no_process_that_could_not_start_again() {
    let up = UpCluster::new();
    up.first_up(1, 1).with_code(0);
    for line in ["cert ca", "cert node local 127.0.0.1"] {
        up.run(&Vec::from_iter(line.split(' '))).with_code(0);
    }
    let pids = up.pids();
    let tls = |key: &str| format!("[tls]\nca = 'certs/ca.crt'\ncert = 'certs/local.crt'\n{key}");
    for (file, text, reason) in [
        ("placement.toml", "unknown = 1".to_owned(), "unknown"),
        ("store.toml", "[split]\nconcurrent = 0".to_owned(), "split.concurrent"),
        ("store.toml", "[log]\nfile = 'missing/log'".to_owned(), "missing/log"),
        ("store.toml", tls("key = 'missing.key'\nmode = 'allow'"), "missing.key"),
        ("store.toml", tls("key = 'certs/local.key'\nmode = 'prefer'"), "by one step"),
        ("store-1/FORMAT", "999".to_owned(), "start the newer version"),
    ] {
        let path = up.data.join(file);
        let before = fs::read(&path).unwrap_or_default();
        fs::write(&path, text).unwrap();
        up.run(&["rolling-restart"]).assert_fails(1, &["was not stopped", reason]);
        fs::write(&path, before).unwrap();
        assert_eq!(up.pids(), pids, "{reason}");
    }
    assert!(pids.into_iter().all(crate::up::is_alive));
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
