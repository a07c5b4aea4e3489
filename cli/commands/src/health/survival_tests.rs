//! What `status` and `may-stop` say about a cluster of nodes.

use quorate_proto::StoreId;
use quorate_proto::wire::metapb::Store;
use quorate_proto::wire::placement::{MemberStatus, StatusResponse, StoreStatus};
use quorate_wire::placement::{NodeStatus, ResilienceResponse};

use crate::health::report::ClusterReport;
use crate::health::stop::{StopSafety, process_safety};
use crate::health::{Level, evaluate};

/// Builds the report of nodes with these seats, whose regions survive `store_failures`.
fn cluster(seats: &[&str], store_failures: u32) -> ClusterReport {
    let mut status = StatusResponse { bootstrapped: true, replicas: 3, ..Default::default() };
    status.under_replicated = u64::from(store_failures == 0);
    let mut nodes = Vec::new();
    for (id, &seat) in (1..).zip(seats) {
        let store = Some(Store { id, ..Store::default() });
        status.stores.push(StoreStatus { store, state: "Up".into(), ..Default::default() });
        let (address, member_id) = (format!("h{id}:2379"), if seat == "none" { 0 } else { id });
        nodes.push(NodeStatus { store_id: id, address, member_id, seat: seat.into() });
        let (name, learner) = (format!("p{id}"), seat == "learner");
        let member = MemberStatus { id, name, learner, healthy: true, ..Default::default() };
        status.members.extend((member_id != 0).then_some(member));
    }
    let measured = ResilienceResponse {
        nodes,
        tolerated_store_failures: store_failures,
        ..Default::default()
    };
    ClusterReport::new(status, Some(measured))
}

#[test]
fn each_step_of_growth_has_its_advice() {
    let check = |seats: &[&str], store_failures, start: &str, advice: &str| {
        let health = evaluate(&cluster(seats, store_failures));
        assert!(health.to_string().starts_with(start), "{health}");
        assert!(health.advice[0].contains(advice), "{:?}", health.advice);
    };
    let fragile = "HEALTHY · survives no node failure";
    check(
        &["voter"],
        0,
        fragile,
        "add 2 nodes with `quorate start --advertise HOST --join h1:2379`",
    );
    check(&["voter", "learner"], 0, fragile, "to survive 1 node failure, add 1 node with");
    check(&["voter"; 3], 0, "DEGRADED · replicas are missing · survives no", "wait");
    check(&["voter", "learner", "learner"], 1, fragile, "wait");
    check(&["voter", "changing", "changing"], 1, fragile, "wait");
    check(&["voter"; 3], 1, "HEALTHY · survives 1 node failure", "replicas=5");
}

#[test]
fn a_failed_node_degrades_even_a_small_cluster() {
    let mut report = cluster(&["voter", "learner"], 0);
    report.status.stores[1].state = "Down".into();
    let health = evaluate(&report);
    assert_eq!(health.level, Level::Degraded);
    assert!(health.advice[0].starts_with("start the node at h2:2379 again"));
}

#[test]
fn a_node_may_stop_only_if_its_store_and_its_member_may() {
    let may_stop = |report: &ClusterReport, name| {
        let store = StoreId(report.find_node(name).expect("a node").store_id);
        matches!(process_safety(report, store), StopSafety::Safe(_))
    };
    let mut report = cluster(&["voter", "voter", "voter", "none"], 1);
    assert!(may_stop(&report, "node/h1"));
    report.status.members[1].healthy = false;
    assert_eq!(["s1", "h2:2379", "h4"].map(|name| may_stop(&report, name)), [false, true, true]);
    assert_eq!(evaluate(&report).tolerated_node_failures, Some(0));
    assert!(!may_stop(&cluster(&["voter", "changing", "changing"], 1), "s1"));
}
