//! The admin commands on a cluster of four stores, from `region explain` to store removal.

use std::time::Duration;

use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually, until};
use serde_json::Value;

use crate::RECOVERY_TIMEOUT;

/// Timeout of a membership or leader change on a busy machine.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);

fn json(cluster: &Cluster, arguments: &[&str]) -> Value {
    let mut all = arguments.to_vec();
    all.extend(["-o", "json"]);
    let output = cluster.quorate(&all).with_code(0);
    serde_json::from_str(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", output.stdout))
}

/// The region of a key and the ids of the stores with and without a replica.
struct RegionLayout {
    region: String,
    leader: String,
    follower: String,
    /// The store without a replica.
    spare_store: String,
}

impl RegionLayout {
    fn of(cluster: &Cluster, key: &str) -> RegionLayout {
        let shown = json(cluster, &["region", "show", "--key", key]);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let replicas = shown["replicas"].as_array().unwrap();
        let hosts: Vec<String> = replicas.iter().map(|replica| text(&replica["store"])).collect();
        let leader = text(&shown["leader"]);
        let stores = json(cluster, &["store", "list"]);
        let ids = stores.as_array().unwrap().iter().map(|store| text(&store["store"]));
        RegionLayout {
            region: text(&shown["region"]),
            follower: hosts.iter().find(|host| **host != leader).cloned().unwrap(),
            spare_store: ids.into_iter().find(|id| !hosts.contains(id)).unwrap(),
            leader,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_commands() {
    let cluster = Cluster::start(ClusterShape { stores: 4, ..ClusterShape::default() }).await;
    for name in ["balance-region", "balance-leader", "hot-region"] {
        cluster.quorate(&["scheduler", "pause", name]).with_code(0);
    }
    let schedulers = cluster.quorate(&["scheduler", "list"]).with_code(0).stdout;
    assert!(schedulers.contains("balance-region\tpaused"), "{schedulers}");
    assert!(schedulers.contains("replica-checker\trunning"), "{schedulers}");
    cluster.quorate(&["scheduler", "pause", "nobody"]).assert_fails(1, &["no scheduler nobody"]);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();

    settings(&cluster);
    replicas(&cluster).await;
    leaders(&cluster);
    check_store_removal(&cluster);
    check_store_join(&cluster);
    assert_eq!(client.get("a").await.unwrap().as_deref(), Some(&b"1"[..]));
}

fn settings(cluster: &Cluster) {
    let all = cluster.quorate(&["settings", "list"]).with_code(0).stdout;
    assert!(all.contains("lifecycle.pairing_ms\t120000\t120000\t"), "{all}");
    let set = ["settings", "set", "lifecycle.stable_ms=500", "store_limit.additions=500"];
    let changed = cluster.quorate(&set).with_code(0).stdout;
    assert!(changed.contains("lifecycle.stable_ms\t500\t2000\t"), "{changed}");
    assert_eq!(changed.lines().count(), 2, "expected only the changed settings: {changed}");
    cluster.quorate(&["settings", "set", "replicas=4"]).assert_fails(1, &["replicas", "1, 3, 5"]);
    cluster.quorate(&["settings", "set", "nothing=1"]).assert_fails(1, &["no setting nothing"]);
}

async fn replicas(cluster: &Cluster) {
    let RegionLayout { region, follower, spare_store: fourth, .. } = RegionLayout::of(cluster, "a");
    let output = cluster.quorate(&["region", "move-replica", &region, &follower, &fourth]);
    let operator = output.with_code(0).stdout.trim().to_owned();
    let shown = cluster.quorate(&["operator", "show", &operator, "-o", "table"]).with_code(0);
    assert!(shown.stdout.contains("move-replica"), "{}", shown.stdout);
    let repeated_move = cluster.quorate(&["region", "move-replica", &region, &follower, &fourth]);
    assert!(
        repeated_move.code == 0 || repeated_move.code == 1,
        "expected success or a clean error: {repeated_move:?}"
    );
    until("the replica has moved", CHANGE_TIMEOUT, || {
        let peers = cluster.quorate(&["region", "peers", &region]).with_code(0).stdout;
        let (old, new) = (format!("\t{follower}\t"), format!("\t{fourth}\tvoter"));
        if peers.contains(&new) && !peers.contains(&old) { Ok(()) } else { Err(peers) }
    });
    // The operator ends shortly after its last step has become visible.
    until("the operator is done", CHANGE_TIMEOUT, || {
        let ended = json(cluster, &["operator", "list", "--ended"]);
        let mut rows = ended.as_array().unwrap().iter();
        let moved = rows.find(|row| row["operator"].as_u64() == operator.parse().ok());
        moved.is_some_and(|row| row["ended"] == "done").then_some(()).ok_or(ended.to_string())
    });
    let explanation =
        cluster.quorate(&["region", "explain", &region, "-o", "table"]).with_code(0).stdout;
    for message in ["voters     3 of 3", "STORE STATE", "DECISION"] {
        assert!(explanation.contains(message), "{message:?} is not in\n{explanation}");
    }

    // Add a permanent learner on the store that lost the replica.
    let add = ["region", "add-replica", &region, &follower, "--learner"];
    eventually("adding a learner is accepted", RECOVERY_TIMEOUT, || async {
        let output = cluster.quorate(&add);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    })
    .await;
    let member = format!("{region}/{follower}");
    until("the learner is listed as permanent", CHANGE_TIMEOUT, || {
        let members = cluster.quorate(&["member", "list", &region]).with_code(0).stdout;
        let line = members.lines().find(|line| line.starts_with(&format!("{member}\t")));
        let stays_learner = line.is_some_and(|line| line.contains("\tKeepAsLearner\tanalytics\t"));
        if stays_learner { Ok(()) } else { Err(members) }
    });
    let read = cluster.quorate(&["kv", "get", "a", "--read", "learner"]).with_code(0);
    assert_eq!(read.stdout, "1\n");
    let events = cluster.quorate(&["events", "--limit", "1000"]).with_code(0).stdout;
    for kind in ["member-joined", "member-ready", "member-promoted"] {
        assert!(events.contains(&format!("\t{kind}\t{region} ")), "{kind} is not in\n{events}");
    }
    cluster.quorate(&["member", "remove", &member]).with_code(0);
    until("the learner is gone", CHANGE_TIMEOUT, || {
        let peers = cluster.quorate(&["region", "peers", &region]).with_code(0).stdout;
        if peers.lines().count() == 3 { Ok(()) } else { Err(peers) }
    });
    let unknown_region = cluster.quorate(&["member", "promote", "r999999/s1"]);
    unknown_region.assert_fails(1, &["r999999"]);
    cluster.quorate(&["region", "explain", "999999"]).assert_fails(1, &["r999999"]);
    cluster.quorate(&["operator", "cancel", &operator]).assert_fails(1, &[&operator]);
    let members = cluster.quorate(&["member", "list", "placement"]).with_code(0).stdout;
    assert!(members.lines().count() == 3 && members.contains("placement/1\t"), "{members}");
}

fn leaders(cluster: &Cluster) {
    let RegionLayout { region, leader, follower, spare_store: fourth } =
        RegionLayout::of(cluster, "a");
    cluster.quorate(&["region", "transfer-leader", &region, &follower]).with_code(0);
    until("another store leads", CHANGE_TIMEOUT, || {
        let shown = json(cluster, &["region", "show", &region]);
        if shown["leader"] == follower { Ok(()) } else { Err(shown.to_string()) }
    });
    assert_ne!(leader, follower);
    let refused = cluster.quorate(&["region", "transfer-leader", &region, &fourth]);
    refused.assert_fails(1, &[&region, &fourth]);

    let placement_leader = |status: &Value| {
        let members = status["placement"].as_array().unwrap().clone();
        members.into_iter().find(|row| row["role"] == "leader").map(|row| row["placement"].clone())
    };
    let before = until("the cluster is healthy", CHANGE_TIMEOUT, || {
        let output = cluster.quorate(&["status", "-o", "json"]);
        let status =
            serde_json::from_str::<Value>(&output.stdout).ok().filter(|_| output.code == 0);
        status.as_ref().and_then(placement_leader).ok_or(output.stdout)
    });
    let output = cluster.quorate(&["placement", "transfer-leader"]).with_code(0);
    assert!(output.stderr.contains("placement/"), "{}", output.stderr);
    // The cluster is unhealthy until the stores have reported to the new leader.
    until("another member leads placement", CHANGE_TIMEOUT, || {
        let output = cluster.quorate(&["status", "-o", "json"]);
        if output.code != 0 {
            return Err(output.stdout);
        }
        match placement_leader(&serde_json::from_str(&output.stdout).unwrap()) {
            Some(after) if after != before => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn check_store_removal(cluster: &Cluster) {
    let RegionLayout { follower, .. } = RegionLayout::of(cluster, "a");
    cluster.quorate(&["scheduler", "resume", "balance-region"]).with_code(0);
    let replace = ["store", "replace", &follower, "--with", "s1"];
    let refused = cluster.quorate(&replace);
    assert_eq!(refused.code, 1, "{refused:?}");
    let removal = cluster.quorate(&["store", "remove", &follower, "--watch"]).with_code(0);
    assert!(removal.stderr.contains(&format!("{follower} is leaving")), "{}", removal.stderr);
    assert!(removal.stderr.contains(&format!("{follower} has left")), "{}", removal.stderr);
    let others = json(cluster, &["store", "list"]);
    let other = others.as_array().unwrap().iter().find(|store| store["state"] == "up").unwrap();
    let other = other["store"].as_str().unwrap();
    cluster
        .quorate(&["store", "remove", other])
        .assert_fails(1, &["cannot leave", "add a store first"]);
    cluster.quorate(&["store", "remove", other, "--cancel"]).assert_fails(1, &["not leaving"]);
    cluster
        .quorate(&["store", "remove", &follower, "--cancel"])
        .assert_fails(1, &["already removed"]);
}

/// Joins a store with only placement's address, as on another machine.
fn check_store_join(cluster: &Cluster) {
    let join = format!("--join={}", cluster.placement_addresses().join(","));
    let mut node = TestProcess::new(cluster.home(), "store", 5, vec![join]);
    node.start();
    node.wait_ready(RECOVERY_TIMEOUT);
    let output = until("the store reports its id", RECOVERY_TIMEOUT, || {
        let log = node.log_text();
        let line = log.lines().find(|line| line.starts_with("joined as s")).map(str::to_owned);
        line.ok_or(log)
    });
    assert!(output.contains("; "), "{output}");
    let stores = cluster.quorate(&["store", "list"]).with_code(0).stdout;
    assert!(stores.lines().any(|line| line.contains(&node.address)), "{stores}");
}
