//! Tests of cluster events: each is recorded once, and mass changes are summarized.

use quorate_placement::core::cluster::events::{
    EventBatch, MAX_BATCH, MAX_INFO_EVENTS, MAX_SEVERE_EVENTS, PendingEvent, Severity,
};
use quorate_placement::core::replicated::command::{Command, Plan};
use quorate_proto::{StoreId, Term};

use super::Cluster;
use crate::support::TestState;

/// Returns the texts of the events of one kind.
fn recorded(cluster: &Cluster, kind: &str) -> Vec<String> {
    let events = cluster.machine.state.events().after(0, 0).into_iter();
    events.filter(|event| event.content.kind == kind).map(|event| event.content.text).collect()
}

#[test]
fn a_partition_and_its_end_raise_one_event_each() {
    let mut cluster = Cluster::settled(3, 3);
    cluster.stores.get_mut(&1).unwrap().unreachable_stores = vec![StoreId(3)];
    cluster.run_seconds(2);
    assert_eq!(recorded(&cluster, "partition-found"), [""; 0], "the partition may be transient");
    cluster.run_seconds(20);
    let found = ["s1 cannot reach s3, though placement reaches both"];
    assert_eq!(recorded(&cluster, "partition-found"), found);
    assert_eq!(recorded(&cluster, "partition-healed"), [""; 0]);
    cluster.stores.get_mut(&1).unwrap().unreachable_stores.clear();
    cluster.run_seconds(5);
    assert_eq!(recorded(&cluster, "partition-found"), found);
    assert_eq!(recorded(&cluster, "partition-healed"), ["s1 can reach s3 again"]);
}

#[test]
fn stores_that_are_still_joining_count_for_a_quorum_until_they_are_silent() {
    let mut cluster = Cluster::from_state(TestState::cluster(3, 3), 3, 1);
    cluster.run_seconds(3);
    assert_eq!(recorded(&cluster, "store-joined"), [""; 0]);
    assert_eq!(recorded(&cluster, "quorum-lost"), [""; 0]);
    assert_eq!(recorded(&cluster, "leader-lost"), [""; 0]);
    cluster.stores.values_mut().skip(1).for_each(|store| store.dead = true);
    cluster.run_seconds(30);
    assert_eq!(recorded(&cluster, "quorum-lost").len(), 2);
}

#[test]
fn subjects_are_replicated() {
    let mut cluster = Cluster::new(3, 1);
    cluster.stores.get_mut(&1).unwrap().unreachable_stores = vec![StoreId(3)];
    cluster.run_seconds(20);
    let events = cluster.machine.reloaded().events().after(0, 0);
    let event = &events.iter().find(|it| it.content.kind == "partition-found").unwrap().content;
    let mentions = event.mentions.iter();
    let named = mentions.map(|it| (&event.text[it.start as usize..it.end as usize], it.node_id));
    assert_eq!(named.collect::<Vec<_>>(), [("s1", 1), ("s3", 3)]);
}

#[test]
fn an_unsatisfiable_rule_raises_one_event_and_so_does_its_end() {
    let mut cluster = Cluster::settled(3, 1);
    assert_eq!(recorded(&cluster, "rule-unsatisfiable"), [""; 0]);
    cluster.set("placement.rules", "3 voters where zone=nowhere");
    cluster.run_seconds(10);
    let raised = recorded(&cluster, "rule-unsatisfiable");
    assert!(matches!(&raised[..], [text] if text.contains("zone=nowhere")), "{raised:?}");
    assert_eq!(recorded(&cluster, "rules-satisfiable"), [""; 0]);
    cluster.set("placement.rules", "3 voters");
    cluster.run_seconds(10);
    assert_eq!(recorded(&cluster, "rule-unsatisfiable"), raised);
    assert_eq!(recorded(&cluster, "rules-satisfiable").len(), 1);
}

#[test]
fn a_dead_store_is_not_reported_as_a_partition() {
    let mut cluster = Cluster::settled(3, 3);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    for store in [1, 2] {
        cluster.stores.get_mut(&store).unwrap().unreachable_stores = vec![StoreId(3)];
    }
    cluster.run_seconds(60);
    assert_eq!(recorded(&cluster, "partition-found"), [""; 0]);
    assert_eq!(recorded(&cluster, "store-suspect").len(), 1);
}

#[test]
fn only_new_stores_raise_a_joined_event() {
    let mut cluster = Cluster::new(3, 1);
    cluster.run_seconds(3);
    assert_eq!(recorded(&cluster, "store-joined"), [""; 0]);
    // The store is up before the first event scan sees it.
    let id = cluster.join(9);
    cluster.run_seconds(3);
    cluster.failover();
    cluster.run_seconds(3);
    assert_eq!(recorded(&cluster, "store-joined"), [format!("s{id} has joined the cluster")]);
    assert_eq!(recorded(&cluster, "store-up"), [""; 0]);
}

#[test]
fn elections_are_summarized_per_store() {
    let mut cluster = Cluster::new(3, 30);
    cluster.run_seconds(3);
    cluster.stores.get_mut(&1).unwrap().dead = true;
    cluster.run_seconds(3);
    let elected = recorded(&cluster, "leader-elected");
    assert!(elected.len() <= 2, "{elected:?}");
    assert!(elected[0].starts_with("11 regions are led by s2: r100, r103"), "{elected:?}");
    assert!(elected[0].ends_with("and 3 more"), "{elected:?}");
}

fn event(severity: Severity, text: &str) -> PendingEvent {
    PendingEvent::new(severity, "something", text, 1)
}

/// Records `count` events, numbered after the first `recorded`.
fn record(cluster: &mut Cluster, severity: Severity, recorded: u64, count: u64) {
    let texts =
        (recorded..recorded + count).map(|number| event(severity, &format!("number {number}")));
    let all: Vec<PendingEvent> = texts.collect();
    for (at, chunk) in all.chunks(MAX_BATCH).enumerate() {
        let first = recorded + 1 + (at * MAX_BATCH) as u64;
        let events = EventBatch { term: Term(9), first, content: chunk.to_vec() };
        cluster.machine.apply(Command::SavePlan(Plan { events, ..Plan::default() }));
    }
}

#[test]
fn info_events_do_not_evict_warnings() {
    let mut cluster = Cluster::new(3, 1);
    record(&mut cluster, Severity::Critical, 0, 1);
    let info_count = MAX_INFO_EVENTS as u64 + 500;
    record(&mut cluster, Severity::Info, 1, info_count);
    let kept = cluster.events();
    assert_eq!(kept.len(), MAX_INFO_EVENTS + 1);
    assert_eq!((kept[0].as_str(), kept[1].as_str()), ("number 0", "number 501"));
    assert_eq!(cluster.machine.reloaded().events(), cluster.machine.state.events());
    // Warnings are bounded, too.
    let warning_count = MAX_SEVERE_EVENTS as u64 + 5;
    record(&mut cluster, Severity::Warning, 1 + info_count, warning_count);
    assert_eq!(cluster.events().len(), MAX_INFO_EVENTS + MAX_SEVERE_EVENTS);
    assert_eq!(
        cluster.machine.state.events().replicated_in(Term(9)),
        1 + info_count + warning_count
    );
}
