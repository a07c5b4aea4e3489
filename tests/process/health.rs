//! `status`, the metrics and `may-stop` reflect killed, paused and wiped processes.
//!
//! These tests set the heartbeat timeout `store.suspect_ms` to an hour, so every failure that they
//! observe comes from the fast failure detector.

use std::time::Duration;

use quorate_test_support::{Cluster, ClusterShape, TestProcess, free_pair, until};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn start(placements: usize) -> Cluster {
    let cluster = Cluster::start(ClusterShape { placements, ..ClusterShape::default() }).await;
    let set_long_timeouts =
        ["settings", "set", "store.suspect_ms=3600000", "store.down_ms=7200000"];
    cluster.quorate(&set_long_timeouts).with_code(0);
    cluster
}

/// Waits until the command exits with `code` and prints all of the `fragments`.
fn await_output(cluster: &Cluster, command: &str, code: i32, fragments: &[&str]) {
    let arguments: Vec<&str> = command.split(' ').collect();
    until(&format!("{command} says {fragments:?}"), TIMEOUT, || {
        let output = cluster.quorate(&arguments);
        let text = format!("{}{}", output.stdout, output.stderr);
        let is_expected = output.code == code && fragments.iter().all(|word| text.contains(word));
        if is_expected { Ok(()) } else { Err(format!("exit code {}: {text}", output.code)) }
    });
}

fn await_metric(member: &TestProcess, sample: &str) {
    until(sample, TIMEOUT, || {
        let page = member.page("/metrics").map_err(|error| error.to_string())?.body;
        if page.lines().any(|line| line == sample) { Ok(()) } else { Err(page) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_follows_paused_and_killed_stores() {
    let mut cluster = start(1).await;
    let ids = cluster.store_ids();
    let may_stop = format!("may-stop {}", ids[0]);
    await_output(&cluster, &may_stop, 0, &["yes"]);
    await_output(&cluster, "may-stop placement/1", 2, &["no", "only voter"]);
    cluster.quorate(&["may-stop", "s999"]).assert_fails(1, &["no store or placement member"]);

    cluster.stores[1].pause();
    // Ask only once: the result must not rely on a report from before the pause.
    let refused = cluster.quorate(&["may-stop", &ids[0].to_string()]).with_code(2);
    assert!(refused.stdout.contains("not a majority"), "{}", refused.stdout);
    let silent = format!("{} silent", ids[1]);
    await_output(&cluster, "status", 2, &["DEGRADED", &silent, "survives no store failure"]);
    await_output(&cluster, &format!("may-stop {}", cluster.stores[1].address), 0, &["yes"]);
    await_metric(&cluster.placements[0], "quorate_placement_tolerated_store_failures 0");

    cluster.stores[2].kill();
    await_output(&cluster, "status", 3, &["UNAVAILABLE", "quorate recover plan"]);
    await_metric(&cluster.placements[0], "quorate_placement_regions_without_quorum 2");
    await_metric(&cluster.placements[0], "quorate_placement_stores_by_state{state=\"Silent\"} 2");
    await_output(
        &cluster,
        &format!("store remove {} --dead", ids[2]),
        1,
        &["quorate recover plan"],
    );

    cluster.stores[1].resume();
    cluster.stores[2].start();
    cluster.quorate(&["may-stop", &ids[0].to_string(), "--wait", "50"]).with_code(0);
    await_output(&cluster, "status", 0, &["HEALTHY · survives 1 store failure"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_returns_only_when_a_wiped_store_is_repaired() {
    let mut cluster = start(1).await;
    let ids = cluster.store_ids();
    cluster.quorate(&["kv", "put", "a", "1"]).with_code(0);
    cluster.quorate(&["scheduler", "pause", "replica-checker"]).with_code(0);
    cluster.stores[2].kill();
    std::fs::remove_dir_all(&cluster.stores[2].data).unwrap();
    cluster.stores[2].start();
    let lost = format!("{} has lost its data", ids[2]);
    await_output(&cluster, "status", 2, &[&lost, "survives no store failure"]);
    cluster.quorate(&["may-stop", &ids[0].to_string()]).with_code(2);

    cluster.quorate(&["scheduler", "resume", "replica-checker"]).with_code(0);
    await_output(&cluster, "status", 0, &["HEALTHY · survives 1 store failure"]);
    cluster.stores[0].kill();
    await_output(&cluster, "kv get a", 0, &["1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_covers_placement_members_and_rules() {
    let mut cluster = start(3).await;
    let version_text = quorate_test_support::run(&std::env::temp_dir(), &["--version"]).stdout;
    until("every process has its version", TIMEOUT, || {
        let status = cluster.quorate(&["status", "-o", "json"]).stdout;
        let document: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
        let processes = ["placement", "stores"].map(|kind| document[kind].as_array());
        let builds = processes.into_iter().flatten().flatten().filter_map(|process| {
            Some(format!("{} ({})", process["version"].as_str()?, process["commit"].as_str()?))
        });
        if builds.filter(|it| version_text.contains(it)).count() == 6 {
            Ok(())
        } else {
            Err(status)
        }
    });
    let rule = "placement.rules=3 voters where zone=nowhere";
    let warning = cluster.quorate(&["settings", "set", rule]).with_code(0).stderr;
    assert!(warning.contains("cannot satisfy the rule"), "{warning}");
    await_output(&cluster, "status", 2, &["zone=nowhere", "add 3 matching stores"]);

    let leader = cluster.placement_leader().await;
    let (stopped, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let may_stop = format!("may-stop {}", cluster.placements[other].address);
    await_output(&cluster, &may_stop, 0, &["2 of 3 voters"]);
    cluster.placements[stopped].kill();
    await_output(&cluster, &may_stop, 2, &["not a majority", "is unreachable"]);
    let leader = cluster.placement_leader().await;
    await_metric(&cluster.placements[leader], "quorate_placement_silent_members 1");
    await_metric(&cluster.placements[leader], "quorate_placement_unsatisfiable_rules 1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_links_to_a_store_that_receives_nothing() {
    let mut cluster = start(1).await;
    let ids = cluster.store_ids();
    // The store reaches the others, but their messages go to a socket that is never read.
    let unread = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    cluster.stores[2].kill();
    cluster.stores[2].move_to(free_pair());
    cluster.stores[2].replace_flag(&format!("--advertise={}", unread.local_addr().unwrap()));
    cluster.stores[2].start();
    let [first, second] = [0, 1].map(|from| format!("{} → {}", ids[from], ids[2]));
    await_output(&cluster, "status", 2, &[&first, &second, "survives no store failure"]);
    await_output(&cluster, &format!("may-stop {}", ids[0]), 2, &[&second]);
    await_output(&cluster, &format!("may-stop {}", ids[2]), 0, &["yes"]);
}
