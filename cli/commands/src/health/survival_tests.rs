//! What `status` and `may-stop` say about a cluster of nodes.

use quorate_proto::wire::metapb::{Store, StoreLabel};
use quorate_proto::wire::placement::store_outlook::Removal;
use quorate_proto::wire::placement::{
    MemberStatus, NodeStatus, ResilienceResponse, StatusResponse, StoreOutlook, StoreStatus,
};

use crate::health::report::ClusterReport;
use crate::health::stop::{StopSafety, process_safety};
use crate::health::{Level, evaluate};
use crate::names::Intent;

/// Builds the report of nodes with these seats, whose regions survive `store_failures`.
fn cluster(seats: &[&str], store_failures: u32) -> ClusterReport {
    let mut status = StatusResponse { bootstrapped: true, replicas: 3, ..Default::default() };
    status.under_replicated = u64::from(store_failures == 0);
    let mut nodes = Vec::new();
    for (id, &seat) in (1..).zip(seats) {
        let labels = vec![StoreLabel { key: "zone".into(), value: format!("z{id}") }];
        let store = Some(Store { id, labels, address: format!("h{id}:2381"), ..Store::default() });
        status.stores.push(StoreStatus { store, state: "Up".into(), ..Default::default() });
        let (address, member_id) = (format!("h{id}:2379"), if seat == "none" { 0 } else { id });
        nodes.push(NodeStatus { store_id: id, address, member_id, seat: seat.into() });
        let (name, learner) = (format!("p{id}"), seat == "learner");
        let address = format!("h{id}:2379");
        let member =
            MemberStatus { id, name, address, learner, healthy: true, ..Default::default() };
        status.members.extend((member_id != 0).then_some(member));
    }
    let measured = ResilienceResponse {
        nodes,
        tolerated_store_failures: store_failures,
        ..Default::default()
    };
    ClusterReport::new(status, measured)
}

#[test]
fn a_new_node_of_a_plaintext_cluster_on_a_network_is_told_to_ask_for_that() {
    let mut report = cluster(&["voter"], 0);
    let process = report.status.transports.push_mut(Default::default());
    process.tls_mode = "off".to_owned();
    process.exposed = vec!["0.0.0.0:2379".to_owned()];
    let advice = evaluate(&report).advice;
    assert!(advice.iter().any(|it| it.to_string().contains("h1:2379 --insecure")), "{advice:?}");
}

#[test]
fn each_step_of_growth_has_its_advice() {
    let check = |seats: &[&str], store_failures, start: &str, advice: &str| {
        let health = evaluate(&cluster(seats, store_failures));
        assert!(health.to_string().starts_with(start), "{health}");
        assert!(
            health.advice.iter().any(|it| it.to_string().contains(advice)),
            "{:?}",
            health.advice
        );
    };
    let fragile = "HEALTHY · survives no node failure";
    check(
        &["voter"],
        0,
        fragile,
        "add 2 nodes with `quorate start --advertise HOST --join h1:2379 --labels zone=ZONE`",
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
    assert_eq!(health.advice[0].to_string(), "start h2 again");
}

#[test]
fn a_failed_node_has_one_name_and_only_advice_that_would_be_accepted() {
    let advice = |removal: Removal| {
        let mut report = cluster(&["voter"; 3], 0);
        let entry = &mut report.status.stores[0];
        (entry.state, entry.silent_ms) = ("Suspect".into(), 21_000);
        report.status.members[0].healthy = false;
        let (removal, repair_in_ms) = (removal.into(), 90_000);
        let outlook = StoreOutlook { store_id: 1, removal, repair_in_ms, replicas: 2 };
        report.resilience.outlooks.push(outlook);
        let health = evaluate(&report);
        assert_eq!(health.problems, ["zone z1 is down", "h1 is silent (21 s)"]);
        health.advice.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(
        advice(Removal::Accepted),
        [
            "start h1 again",
            "if h1 is lost for good, run `quorate node remove h1 --dead`",
            "otherwise, wait for the automatic repair of h1's replicas, which begins in 90 s",
        ]
    );
    assert_eq!(
        advice(Removal::NeedsStore)[1],
        "if h1 is lost for good, add a node in zone z1 with \
         `quorate start --advertise HOST --join h2:2379,h3:2379 --labels zone=z1`"
    );
    assert_eq!(
        advice(Removal::NeedsStore)[2..],
        ["if h1 is lost for good and the new node has joined, run \
          `quorate node remove h1 --dead`"]
    );
    assert_eq!(advice(Removal::Blocked), ["start h1 again"]);
}

#[test]
fn advice_for_an_abandoned_store_does_not_name_the_node_that_runs_in_its_place() {
    let ClusterReport { mut status, mut resilience, .. } =
        cluster(&["voter", "voter", "voter", "none"], 1);
    status.stores[3].state = "Suspect".into();
    status.stores[3].store.as_mut().unwrap().address.clear();
    resilience.nodes[3].address = "h3:2379".into();
    let removal = Removal::Accepted.into();
    resilience.outlooks.push(StoreOutlook { store_id: 4, removal, ..Default::default() });
    let advice = evaluate(&ClusterReport::new(status, resilience)).advice;
    assert_eq!(
        advice.iter().map(|it| format!("{}: {it}", it.subjects[0])).collect::<Vec<_>>(),
        [
            "s4: start former h3 at a free address again",
            "s4: if former h3 is lost for good, run `quorate node remove s4 --dead`"
        ]
    );
}

#[test]
fn a_node_may_stop_only_if_its_store_and_its_member_may() {
    let may_stop = |report: &ClusterReport, name| {
        let store = report.names().store(name, Intent::Operate).unwrap();
        matches!(process_safety(report, store), StopSafety::Safe(_))
    };
    let mut report = cluster(&["voter", "voter", "voter", "none"], 1);
    assert!(may_stop(&report, "node/h1"));
    report.status.members[1].healthy = false;
    assert_eq!(["s1", "h2:2379", "h4"].map(|name| may_stop(&report, name)), [false, true, true]);
    assert_eq!(evaluate(&report).tolerated_node_failures, Some(0));
    assert!(!may_stop(&cluster(&["voter", "changing", "changing"], 1), "s1"));
}
