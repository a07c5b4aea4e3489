//! `quorate start`, `quorate init` and `quorate node`. The demo `grow` covers growth under load.

mod names;

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_test_support::{ClusterPermit, CommandOutput, TestProcess, free_ports, run, until};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(120);
const FAST_MOVES: &str = "settings set lifecycle.stable_ms=200";

/// Prepares a node on free ports. Its `status_address` is that of its store.
pub(crate) fn node(home: &Path, name: &str, flags: &str) -> TestProcess {
    let port = free_ports(0);
    let addresses = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{}", port + 3));
    let mut node = TestProcess::at(home, "start", name, addresses, Vec::new());
    set_flags(&mut node, flags);
    node
}

pub(crate) fn set_flags(node: &mut TestProcess, flags: &str) {
    let TestProcess { name, address, .. } = &*node;
    let line = format!("start --data={name} --advertise={address} --memory-mib=384 {flags}");
    node.set_arguments(line.split_whitespace().map(str::to_owned).collect());
}

/// Starts a node and waits until placement has accepted its report.
pub(crate) fn start(node: &mut TestProcess) {
    let announcements = |node: &TestProcess| node.log_text().matches("serving as").count();
    let before = announcements(node);
    node.start();
    until("the node serves", TIMEOUT, || {
        if announcements(node) > before { Ok(()) } else { Err(node.log_text()) }
    });
}

fn joined(home: &Path, name: &str, through: &TestProcess) -> TestProcess {
    let mut node = node(home, name, &format!("--join={}", through.address));
    start(&mut node);
    node
}

fn quorate(home: &Path, line: &str) -> CommandOutput {
    run(home, &line.split_whitespace().collect::<Vec<_>>())
}

/// Runs a command that knows only the address of `process`.
pub(crate) fn through(process: &TestProcess, line: &str) -> CommandOutput {
    quorate(process.data.parent().unwrap(), &format!("{line} --placement={}", process.address))
}

/// Repeats an idempotent command until it succeeds, and returns its output.
#[track_caller]
pub(crate) fn succeeds(process: &TestProcess, line: &str) -> String {
    until(line, TIMEOUT, || match through(process, line) {
        CommandOutput { code: 0, stdout, .. } => Ok(stdout),
        output => Err(format!("{output:?}")),
    })
}

/// Waits until the cluster is healthy, and exactly these nodes vote in placement.
#[track_caller]
fn await_voters(nodes: &[&TestProcess], flags: &str) {
    let mut expected: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
    expected.sort_unstable();
    until("the nodes vote, and the cluster survives a failure", TIMEOUT, || {
        let output = through(nodes[0], &format!("status -o json {flags}"));
        let status: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let listed = status["nodes"].as_array().into_iter().flatten();
        let voters = listed.filter(|it| it["seat"] == "voter");
        let mut voters: Vec<&str> = voters.filter_map(|it| it["node"].as_str()).collect();
        voters.sort_unstable();
        let is_done =
            output.code == 0 && voters == expected && status["survives_node_failures"] == 1;
        if is_done { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Waits until the node's port with this offset serves a page that contains `text`.
#[track_caller]
fn await_page(node: &TestProcess, offset: u16, path: &str, text: &str) {
    let port: u16 = node.address.rsplit(':').next().unwrap().parse().unwrap();
    let addresses = (String::new(), format!("127.0.0.1:{}", port + offset));
    let server = TestProcess::at(&node.data, "", "", addresses, Vec::new());
    until(path, TIMEOUT, || match server.page(path) {
        Ok(page) if page.status == 200 && page.body.contains(text) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

pub(crate) fn stop(node: &mut TestProcess) {
    node.terminate();
    assert!(node.wait_for_exit(TIMEOUT).success(), "{}", node.log_text());
}

#[test]
fn a_drained_node_leads_nothing_until_it_is_undrained() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut a = node(dir.path(), "a", "--init");
    start(&mut a);
    succeeds(&a, FAST_MOVES);
    succeeds(&a, "kv put hello world");
    let drain = format!("node drain {} --timeout 60", a.address);
    through(&a, &drain).assert_fails(1, &["the only voter"]);
    through(&a, "node drain nowhere").assert_fails(1, &["does not name"]);
    through(&a, "store drain s999").assert_fails(1, &["not a store"]);
    let (b, c) = (joined(dir.path(), "b", &a), joined(dir.path(), "c", &a));
    await_voters(&[&a, &b, &c], "");

    let json = |line: &str| serde_json::from_str::<Value>(&succeeds(&b, line)).unwrap();
    let drained = through(&b, &format!("{drain} -o json")).with_code(0).stdout;
    let drained: Value = serde_json::from_str(&drained).unwrap();
    let (store, regions) = (drained["store"].as_str().unwrap(), json("region list -o json"));
    assert!(regions.as_array().unwrap().iter().all(|it| it["leader"] != store), "{regions}");
    through(&b, "placement transfer-leader 1").assert_fails(1, &["is drained"]);

    stop(&mut a);
    start(&mut a);
    await_voters(&[&a, &b, &c], "");
    assert_eq!(json("status -o json")["drained"], serde_json::json!([a.address]));
    let transfer =
        format!("region transfer-leader {} {store}", regions[0]["region"].as_str().unwrap());
    through(&b, &transfer).assert_fails(1, &[&format!("quorate store undrain {store}")]);

    succeeds(&b, &format!("store undrain {store}"));
    assert_eq!(json("status -o json")["drained"], serde_json::json!([]));
    succeeds(&b, &transfer);
    let output = through(&b, &transfer);
    assert!(output.stderr.contains("balancing leaves it there for"), "{output:?}");

    for node in [&a, &b] {
        succeeds(&b, &format!("node drain {} --timeout 60", node.address));
    }
    let output = through(&b, &format!("node remove {} --shrink --no-wait", c.address)).with_code(0);
    assert!(output.stderr.contains("all remaining stores are drained"), "{output:?}");
}

#[test]
fn advice_to_grow_includes_the_rules_that_set_voters() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut first = node(dir.path(), "a", "--init");
    start(&mut first);
    succeeds(&first, FAST_MOVES);
    let _others = ["b", "c"].map(|name| joined(dir.path(), name, &first));
    let await_advice = |rules: &str, expected: &[&str]| {
        let setting = format!("placement.rules={rules}");
        let command =
            ["settings", "set", "--yes", &setting, "--timeout=60", "--placement", &first.address];
        run(dir.path(), &command).with_code(0);
        until("the status has this advice", TIMEOUT, || {
            let status = through(&first, "status -o json").stdout;
            let parsed: Value = serde_json::from_str(&status).unwrap_or_default();
            let advice = parsed["advice"].as_array().cloned().unwrap_or_default();
            let is_expected = advice.len() == expected.len()
                && advice.iter().zip(expected).all(|(it, part)| it.to_string().contains(part));
            is_expected.then_some(()).ok_or(status)
        });
    };
    await_advice(r#"1 voter from "cache/" to "cache0""#, &["fewer than 3 voters"]);
    await_advice("3 voters where zone!=d", &["add 2 nodes", "replicas=5", "fewer than 5 voters"]);
    await_advice("", &["add 2 nodes", "replicas=5"]);
}

#[test]
fn seats_pass_from_lost_and_removed_nodes_and_any_node_serves_clients() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    let mut a = node(home, "a", "--init");
    start(&mut a);
    succeeds(&a, FAST_MOVES);
    succeeds(&a, "kv put hello world");
    let (mut b, c) = (joined(home, "b", &a), joined(home, "c", &a));
    await_voters(&[&a, &b, &c], "");

    let d = joined(home, "d", &c);
    let e = joined(home, "e", &d);
    assert_eq!(succeeds(&e, "kv get hello"), "world\n");
    await_page(&e, 0, "/pd/api/v1/members", &a.address);
    await_page(&e, 1, "/console/api/overview", &a.address);
    assert!(!e.data.join("placement").exists());

    through(&e, "node remove nowhere --timeout 60").assert_fails(1, &["quorate node list"]);
    through(&e, &format!("node remove {} --timeout 60", a.address)).with_code(0);
    assert!(a.wait_for_exit(TIMEOUT).success(), "{}", a.log_text());
    succeeds(&e, &format!("may-stop node/{}", b.address));
    b.kill();
    succeeds(&e, &format!("node remove {} --dead --no-wait --timeout 60", b.address));
    await_voters(&[&c, &d, &e], "");
    assert!(!succeeds(&c, "node list").contains(&a.address));
    assert_eq!(succeeds(&d, "kv get hello"), "world\n");
}

#[test]
fn a_node_restarts_with_its_command_line_or_only_its_directory() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut a = node(dir.path(), "a", "--init --labels=zone=x");
    start(&mut a);
    succeeds(&a, "kv put hello world");
    succeeds(&a, "config set placement log.level=info,h2=off engine.block_cache_mib=20");
    let second = format!("start --data=a --advertise=127.0.0.1:{}", free_ports(0));
    quorate(dir.path(), &second).assert_fails(1, &["a/store"]);
    let shown = quorate(dir.path(), "config show node --data=a").with_code(0).stdout;
    assert!(shown.contains(&a.address) && shown.contains("zone=x"), "{shown}");
    a.kill();
    start(&mut a);
    stop(&mut a);

    for command in ["placement".to_owned(), format!("store --placement={}", a.address)] {
        let addresses = format!("--listen={} --status-address={}", a.address, a.status_address);
        quorate(dir.path(), &format!("{command} --data=a {addresses}"))
            .assert_fails(1, &["directory of a node"]);
    }
    a.set_arguments(vec!["start".to_owned(), "--data=a".to_owned()]);
    start(&mut a);
    assert_eq!(succeeds(&a, "kv get hello"), "world\n");
    assert!(succeeds(&a, "config get stores log.level").contains("h2=off"));
    assert!(succeeds(&a, "config get placement engine.block_cache_mib").contains("config set"));
    stop(&mut a);

    // The store's data belongs to a cluster, so the loss of the member founds no new one.
    fs::remove_dir_all(a.data.join("placement")).unwrap();
    set_flags(&mut a, "--init");
    a.start();
    await_page(&a, 1, "/health", "no seat");
}

#[test]
fn nodes_with_one_command_line_found_one_cluster_under_tls() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    for line in ["ca", "node other db9", "node local 127.0.0.1", "client admin"] {
        quorate(home, &format!("cert {line}")).with_code(0);
    }
    let tls = |name| {
        format!("--tls-ca=certs/ca.crt --tls-cert=certs/{name}.crt --tls-key=certs/{name}.key")
    };
    let (admin, init) = (tls("admin"), format!("init --timeout 60 {}", tls("local")));
    let mut nodes = ["a", "b", "c"].map(|name| node(home, name, ""));
    let all = nodes.each_ref().map(|node| node.address.as_str()).join(",");
    for node in &mut nodes {
        set_flags(node, &format!("--tls-dir=certs --join={all}"));
        node.start();
    }
    let [a, b, c] = &mut nodes;
    through(a, "init --timeout 60").assert_fails(1, &["requires TLS", "node's certificate"]);
    through(a, &format!("init --timeout 60 {admin}")).assert_fails(1, &["node's certificate"]);
    let founded = through(a, &init).with_code(0).stdout;
    let existing = format!("already belongs to cluster {}", founded.rsplit(' ').next().unwrap());
    succeeds(a, &format!("{FAST_MOVES} {admin}"));
    succeeds(a, &format!("kv put hello world {admin}"));
    await_voters(&[a, b, c], &admin);
    let mut plain = node(home, "plain", &format!("--join={all}"));
    plain.start();
    plain.assert_exits_with_error(TIMEOUT, &["require TLS", "--tls-dir"]);
    let listed = succeeds(a, &format!("node list -o plain {admin}"));
    assert!(listed.contains(&format!("{}\ts1\t", a.address)), "the founder is not first: {listed}");
    assert!(through(b, &init).with_code(0).stdout.ends_with(&existing));

    succeeds(b, &format!("may-stop node/{} {admin}", a.address));
    a.kill();
    fs::remove_dir_all(&a.data).unwrap();
    start(a);
    assert!(through(a, &init).with_code(0).stdout.ends_with(&existing));
    until("the emptied node has a seat again", TIMEOUT, || {
        if a.data.join("placement").exists() { Ok(()) } else { Err(a.log_text()) }
    });
    await_voters(&[a, b, c], &admin);
    assert_eq!(succeeds(a, &format!("kv get hello {admin}")), "world\n");
}

#[test]
fn nodes_share_a_cluster_with_separate_processes_and_take_a_seat_twice() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    let mut member = TestProcess::new(home, "placement", 1, vec!["--initial-stores=1".to_owned()]);
    member.start();
    let a = joined(home, "a", &member);
    succeeds(&a, FAST_MOVES);
    until("the node has given up its first seat", TIMEOUT, || {
        let listed = succeeds(&member, "node list -o plain");
        if a.data.join("placement-removed").exists() {
            return Ok(());
        }
        let id = listed.split_whitespace().find_map(|word| word.strip_prefix("placement-"));
        let output = id.map(|id| through(&member, &format!("member remove placement/{id}")));
        Err(format!("{listed} {output:?}"))
    });

    let mut store = TestProcess::new(home, "store", 1, vec![format!("--join={}", a.address)]);
    store.start();
    let b = joined(home, "b", &a);
    await_voters(&[&a, &b], "");
    succeeds(&b, "may-stop placement/1");
    member.kill();
    store.kill();
    succeeds(&b, "kv put hello world");
}

#[test]
fn a_start_with_bad_flags_fails_and_leaves_no_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (home, port) = (dir.path(), free_ports(0));
    quorate(home, "cert ca").with_code(0);
    quorate(home, "cert node other db9").with_code(0);
    let _taken = std::net::TcpListener::bind(("127.0.0.1", port + 3)).unwrap();
    let line = format!("start --data=a --advertise=127.0.0.1:{port}");
    for (flags, message) in [
        ("", "add --init to found a new one, or --join"),
        ("--init --join=127.0.0.1", "remove one of them"),
        ("--join=0.0.0.0", "wildcard"),
        ("--init --memory-mib=300", "use 384 to"),
        ("--init --labels=zone", "KEY=VALUE"),
        ("--init --tls-dir=missing", "cannot read tls.dir"),
        ("--init --tls-dir=certs", "no usable node certificate"),
        ("--init", "four consecutive ports"),
    ] {
        quorate(home, &format!("{line} {flags}")).assert_fails(1, &[message]);
        assert!(!home.join("a").exists(), "{flags}");
    }
    fs::write(home.join("node.toml"), "init = true").unwrap();
    quorate(home, &format!("{line} --config=node.toml")).assert_fails(1, &["unknown key `init`"]);
    fs::create_dir(home.join("a")).unwrap();
    fs::write(home.join("a/FORMAT"), "3").unwrap();
    quorate(home, &format!("{line} --init")).assert_fails(1, &["not of a node"]);
}

#[test]
fn stopped_nodes_move_to_other_addresses_and_an_emptied_one_founds_nothing() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    let mut a = node(home, "a", "--init");
    start(&mut a);
    succeeds(&a, FAST_MOVES);
    succeeds(&a, "kv put hello world");
    let (mut b, mut c) = (joined(home, "b", &a), joined(home, "c", &a));
    await_voters(&[&a, &b, &c], "");

    // One node takes a new address, and each of the others that of the previous one.
    let mut vacant = node(home, "vacant", "");
    for node in [&mut a, &mut b, &mut c] {
        node.kill();
        std::mem::swap(&mut node.address, &mut vacant.address);
        std::mem::swap(&mut node.status_address, &mut vacant.status_address);
    }
    let join = format!("--join={},{},{}", a.address, b.address, c.address);
    for node in [&mut a, &mut b, &mut c] {
        set_flags(node, &join);
        node.start();
    }
    await_voters(&[&a, &b, &c], "");
    assert_eq!(succeeds(&c, "kv get hello"), "world\n");

    let mut without_seat = joined(home, "d", &a);
    crate::identity::assert_is_no_member(&without_seat.address);
    for node in [&mut without_seat, &mut a] {
        node.kill();
        fs::remove_dir_all(&node.data).unwrap();
        set_flags(node, "--init");
        node.start();
        node.assert_exits_with_error(TIMEOUT, &["--join"]);
    }
}

#[test]
fn a_node_accepts_an_older_copy_of_its_whole_directory() {
    let (_permit, home) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut node = node(home.path(), "a", "--init");
    start(&mut node);
    node.kill();
    fs::write(node.data.join("ACCEPT_STALE"), "").unwrap();
    start(&mut node);
    assert_eq!(node.log_text().matches("accepted a stale data directory").count(), 2);
    for part in ["", "store", "placement"] {
        assert!(!node.data.join(part).join("ACCEPT_STALE").exists(), "{part}");
    }
}

#[test]
fn a_node_refuses_a_join_flag_or_an_address_that_contradicts_the_cluster() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    let (mut a, mut b) = (node(home, "a", "--init"), node(home, "b", "--init"));
    start(&mut a);
    start(&mut b);
    stop(&mut b);
    set_flags(&mut b, &format!("--join={}", a.address));
    b.start();
    let advice = format!("move b away, and start with `--join {}`", a.address);
    b.assert_exits_with_error(TIMEOUT, &["belongs to cluster", &advice]);
    fs::rename(&b.data, home.join("old")).unwrap();
    start(&mut b);

    let listen = format!("--listen=127.0.0.1:{}", free_ports(0));
    let mut c = node(home, "c", &format!("--join={} {listen}", a.address));
    c.start();
    c.assert_exits_with_error(TIMEOUT, &["cannot reach this node", "--advertise"]);
    assert_eq!(succeeds(&a, "store list -o plain").lines().count(), 2);

    stop(&mut b);
    let (listen, mistyped) = (b.address.clone(), format!("127.0.0.1:{}", free_ports(0)));
    set_flags(&mut b, &format!("--join={} --listen={listen} --advertise={mistyped}", a.address));
    b.start();
    b.assert_exits_with_error(TIMEOUT, &["cannot reach this node at", &mistyped]);
}

#[test]
fn separate_members_hand_their_seats_to_nodes_which_then_restart() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    let mut member = TestProcess::new(home, "placement", 1, Vec::new());
    member.start();
    let mut nodes =
        ["a", "b", "c"].map(|name| node(home, name, &format!("--join={}", member.address)));
    nodes.iter_mut().for_each(TestProcess::start);
    succeeds(&member, FAST_MOVES);
    succeeds(&member, "kv put hello world");
    until("two nodes vote", TIMEOUT, || match succeeds(&member, "node list -o plain") {
        listed if listed.matches("voter").count() == 2 && listed.lines().count() == 3 => Ok(()),
        listed => Err(listed),
    });
    through(&member, "member remove placement/1 --timeout 60").with_code(0);
    await_voters(&nodes.each_ref(), "");
    for node in &mut nodes {
        node.kill();
    }
    nodes.iter_mut().for_each(TestProcess::start);
    await_voters(&nodes.each_ref(), "");
    assert_eq!(succeeds(&nodes[2], "kv get hello"), "world\n");
}

#[test]
fn of_three_nodes_that_shrink_to_two_one_may_stop() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut a = node(dir.path(), "a", "--init");
    start(&mut a);
    succeeds(&a, FAST_MOVES);
    succeeds(&a, "kv put hello world");
    let (b, c) = (joined(dir.path(), "b", &a), joined(dir.path(), "c", &a));
    await_voters(&[&a, &b, &c], "");
    let remove = format!("node remove {} --timeout 60", a.address);
    through(&b, &remove).assert_fails(1, &["node remove s1 --shrink`"]);
    through(&b, &format!("{remove} --shrink")).with_code(0);
    through(&b, &remove).with_code(0);
    let mut rest = [b, c];
    let spare = until("one node may stop", TIMEOUT, || {
        let may_stop =
            |it: &TestProcess| through(it, &format!("may-stop {}", it.address)).code == 0;
        rest.iter().position(may_stop).ok_or(succeeds(&rest[0], "region list"))
    });
    rest[spare].kill();
    assert_eq!(succeeds(&rest[1 - spare], "kv get hello"), "world\n");
}

#[tokio::test]
async fn a_server_that_is_slow_to_shake_hands_gets_more_time() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    for line in ["cert ca", "cert node local 127.0.0.1"] {
        quorate(dir.path(), line).with_code(0);
    }
    let mut server = node(dir.path(), "a", "--init --tls-dir=certs");
    start(&mut server);
    let (timeout, target) = (Duration::from_millis(200), server.address.clone());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let slow = quorate_proto::tls::endpoint(&listener.local_addr().unwrap().to_string()).unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let target = target.clone();
            tokio::spawn(async move {
                tokio::time::sleep(timeout * 3).await;
                let mut server = tokio::net::TcpStream::connect(target).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    let ca = dir.path().join("certs/ca.crt").display().to_string();
    let dialer = quorate_client::Dialer::tls(quorate_proto::tls::TlsFiles::new(&ca)).unwrap();
    let (slow, mut failures) = (slow.connect_timeout(timeout), 0);
    while dialer.connect(&slow).await.is_err() {
        failures += 1;
        assert!(failures < 8, "the handshake is abandoned every time");
    }
    assert!(failures > 0, "the first attempt must not wait for a hung server");
}
