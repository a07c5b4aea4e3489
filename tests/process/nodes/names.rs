//! Every command and the console take the names that `status` shows.

use quorate_test_support::FakeDns;

use super::*;

#[test]
fn a_name_means_the_running_node_after_a_start_without_its_volume() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut a = node(dir.path(), "a", "--init");
    start(&mut a);
    succeeds(&a, FAST_MOVES);
    let (mut b, mut c) = (joined(dir.path(), "b", &a), joined(dir.path(), "c", &a));
    await_voters(&[&a, &b, &c], "");
    assert!(!b.log_text().contains("firewall"), "{}", b.log_text());
    let json = |line: &str| -> Value {
        serde_json::from_str(&succeeds(&a, &format!("{line} -o json"))).unwrap()
    };
    let store = |at: usize| json("node list")[at]["store"].as_str().unwrap().to_owned();
    let region = json("region list")[0]["region"].as_str().unwrap().to_owned();
    let (name, running) = (c.address.clone(), store(2));

    // This keeps the empty store from taking over.
    succeeds(&a, "settings set lifecycle.stable_ms=120s");
    let volume = dir.path().join("volume");
    stop(&mut c);
    fs::rename(&c.data, &volume).unwrap();
    start(&mut c);
    stop(&mut c);
    fs::remove_dir_all(&c.data).unwrap();
    fs::rename(&volume, &c.data).unwrap();
    start(&mut c);

    let (nodes, abandoned) = (json("node list"), store(3));
    assert_eq!(nodes[2]["name"], name);
    assert_eq!(nodes[3]["name"], format!("former {name}"));
    for line in [
        format!("node remove {name} --dead"),
        format!("store remove {name}"),
        format!("store replace {name} --with {}", a.address),
        format!("member remove {region}/{name}"),
        format!("member remove placement/{name}"),
        format!("region remove-replica {region} {name}"),
        format!("recover plan --lost {name}"),
    ] {
        let ids = [format!("{running} (running"), format!("{abandoned} (formerly")];
        through(&a, &line).assert_fails(1, &["ambiguous", &ids[0], &ids[1]]);
    }
    assert_eq!(json(&format!("config set {name} log.level=info"))[0]["process"], running);
    let member = json(&format!("config get placement/{} log.level", a.address));
    assert_eq!(member[0]["process"], "placement/1");
    succeeds(&a, &format!("region transfer-leader {region} {name}"));
    succeeds(&a, &format!("placement transfer-leader {}", a.address));
    for view in ["list".to_owned(), format!("show {region}"), format!("peers {region}")] {
        let table = succeeds(&a, &format!("region {view} -o table"));
        assert!(table.contains(&name) && !table.contains(&running), "{table}");
        assert!(succeeds(&a, &format!("region {view} -o plain")).contains(&running));
    }
    let legend = through(&a, &format!("region explain {region} -o table")).stderr;
    assert!(legend.contains(&format!("{running} is {name}")), "{legend}");
    let event = format!("{region} {name} joined as learner");
    assert!(succeeds(&a, "events --limit 1000 -o table").contains(&event));
    await_page(&a, 1, "/console/api/events", &event);
    await_page(&a, 1, &format!("/console/api/regions?store={name}"), &region);

    succeeds(&a, &format!("may-stop {}", b.address));
    stop(&mut b);
    let refusal = through(&a, &format!("may-stop node/{name}")).with_code(2).stdout;
    assert!(refusal.contains(&b.address), "{refusal}");

    // Without a quorum, the console still tells which nodes run.
    c.kill();
    for (node, answers) in [(&a, true), (&b, false), (&c, false)] {
        await_page(&a, 1, "/console/api/overview", &format!("\"{}\":{answers}", node.address));
    }
}

#[test]
fn an_id_that_is_another_nodes_host_removes_nothing() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let dns = match FakeDns::new(dir.path()) {
        Ok(dns) => dns,
        Err(error) => return crate::skip(format!("cannot fake DNS: {error}")),
    };
    dns.point("s1", "127.0.0.1");
    let (mut a, mut b) = (node(dir.path(), "a", "--init"), node(dir.path(), "b", ""));
    b.address = b.address.replace("127.0.0.1", "s1");
    set_flags(&mut b, &format!("--listen=127.0.0.1 --join={}", a.address));
    for node in [&mut a, &mut b] {
        dns.install(node);
        start(node);
    }
    let choices = [format!("store/1 (running at {})", a.address), format!("at {})", b.address)];
    for line in [
        "store remove s1",
        "store replace s1 --with 99",
        "node remove s1",
        "member remove r2/s1",
        "member demote r2/s1",
        "region remove-replica r2 s1",
        "region move-replica r2 s1 99",
        "recover plan --lost s1",
    ] {
        through(&a, line).assert_fails(1, &["ambiguous", &choices[0], &choices[1]]);
    }
    let removal = through(&a, "store remove store/1").with_code(0);
    assert!(removal.stderr.contains("s1 is leaving"), "{removal:?}");
}

#[test]
fn a_lost_name_means_the_former_store_while_an_empty_one_runs_there() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let mut a = node(dir.path(), "a", "--init");
    start(&mut a);
    succeeds(&a, FAST_MOVES);
    let mut b = joined(dir.path(), "b", &a);
    let mut c = joined(dir.path(), "c", &a);
    await_voters(&[&a, &b, &c], "");
    let store = |node: &TestProcess| format!("s{}", node.health().unwrap()["id"]);
    let lost = format!("{},{}", store(&b), store(&c));
    let former = store(&c);
    let note = format!("{former} had that name before");

    // This keeps the empty store from taking over.
    succeeds(&a, "settings set lifecycle.stable_ms=120s");
    c.kill();
    fs::remove_dir_all(&c.data).unwrap();
    start(&mut c);
    let plan = format!("recover plan --lost {}", c.address);
    succeeds(&a, &plan);
    assert!(through(&a, &plan).with_code(0).stderr.contains(&note));
    through(&a, &format!("recover plan --lost {}", store(&c))).assert_fails(1, &["is alive"]);

    until("the empty node runs a placement member", TIMEOUT, || {
        let status = through(&a, "status -o json").stdout;
        let status: Value = serde_json::from_str(&status).unwrap_or_default();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let is_seated = nodes.any(|it| it["node"] == c.address && it["seat"] == "learner");
        if is_seated && c.data.join("placement").exists() {
            Ok(())
        } else {
            Err(status.to_string())
        }
    });

    // A pod's directory can be moved only while its node runs.
    b.kill();
    for (node, moved) in [(&mut a, "former"), (&mut c, "former-learner")] {
        fs::rename(node.data.join("placement"), dir.path().join(moved)).unwrap();
        node.kill();
    }
    a.start();
    c.start();
    until("the empty store responds", TIMEOUT, || c.health().map_err(|error| error.to_string()));
    let rebuild = format!("recover placement --from former --data new --advertise {}", a.address);
    let names = format!("{},{}", b.address, c.address);
    let summary = succeeds(&a, &format!("{rebuild} --lost {names} -o plain"));
    assert!(summary.contains(&format!("fenced for good\t{lost}\n")), "{summary}");
    through(&a, &format!("{rebuild} --lost {names},{}", a.address)).assert_fails(1, &["is alive"]);

    // Its disk may only be unmounted, so a former store is never fenced unless `--lost` has it.
    let without_former = format!("{rebuild} --lost {}", b.address);
    let hint = format!("another store has the address of {former}");
    through(&a, &without_former).assert_fails(3, &[&hint]);
    let summary = succeeds(&a, &format!("{without_former},{former} -o plain"));
    assert!(summary.contains(&format!("fenced for good\t{lost}\n")), "{summary}");
}
