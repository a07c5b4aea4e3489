//! Tests that placement leaves a region alone while its replicas differ without a majority.

use quorate_placement::core::changes::lifecycle::MemberChange;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::replicated::command::Command;
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{ConditionReport, Incident};
use quorate_proto::wire::placement_state::DisputeKeys;
use quorate_proto::{KeyRange, NodeId, RegionId, StoreId, reason};

use super::health::report_older_copy;
use super::{Cluster, FIRST};

/// The events of 0.1.5.
const ALERT: &str = "found that the replicas of r100 differ at index 9 without a majority; nothing \
    is rebuilt: see `quorate region check r100`";
const ENDED: &str = "found that a majority of the replicas of r100 agrees again";

impl Cluster {
    fn report_event(&mut self, node_id: u64, kind: &str, text: &str) {
        let (kind, text) = (kind.to_owned(), text.to_owned());
        let incidents = vec![Incident { number: 1, level: Level::Critical.into(), kind, text }];
        let report = ConditionReport { node_id, incidents, ..Default::default() };
        self.leader.report_conditions("a store", &report, self.now);
        self.run_seconds(1);
    }

    fn held_after_failover(&mut self) -> Vec<u64> {
        self.run_seconds(2);
        self.failover();
        self.tick();
        self.leader.disputed_regions(&self.machine.state).iter().map(|id| id.0).collect()
    }

    fn dispute(&mut self, start: &'static str, end: &'static str, is_disputed: bool) {
        let change = DisputeKeys { start_key: start.into(), end_key: end.into(), is_disputed };
        self.machine.apply(Command::DisputeKeys(change));
    }

    fn replicas_on(&self, store: u64) -> usize {
        self.regions.values().filter(|it| it.region.peer_on(StoreId(store)).is_some()).count()
    }
}

/// Returns a balancing cluster with a new, empty store.
fn growing() -> (Cluster, u64) {
    let mut cluster = Cluster::settled(3, 30);
    cluster.set("schedule.paused", "");
    let new = cluster.join(4);
    (cluster, new)
}

#[test]
fn only_requests_change_disputed_regions_even_after_a_failover() {
    let (mut cluster, new) = growing();
    cluster.dispute("", "", true);
    cluster.failover();
    cluster.run_seconds(60);
    assert_eq!(cluster.replicas_on(new), 0);
    let mut conditions = Vec::new();
    cluster.leader.describe_disputed(&cluster.machine.state, &mut conditions);
    assert!(conditions[0].text.contains("and 26 more"), "{conditions:?}");

    let change = MemberChange::Move { from: NodeId(3), to: NodeId(new) };
    cluster
        .leader
        .change_replica(&cluster.machine.state, FIRST, change, false, cluster.now)
        .unwrap();
    cluster.drain(1, true).unwrap();
    cluster.run_seconds(60);
    assert_eq!((cluster.voters(FIRST), cluster.replicas_on(new)), (vec![1, 2, new], 1));
    assert_eq!(cluster.leader_counts()[0], 0);
    cluster.dispute("", "", false);
    cluster.run_seconds(60);
    assert!(cluster.replicas_on(new) > 1);
}

#[test]
fn running_moves_remove_no_replica_once_their_keys_are_disputed() {
    for step in ["add s", "enter"] {
        let (mut cluster, _) = growing();
        let has_reached = (0..600).any(|_| {
            cluster.tick();
            cluster.executed.iter().any(|done| done.contains(step))
        });
        assert!(has_reached, "{:?}", cluster.executed);
        cluster.dispute("", "", true);
        cluster.run_seconds(30);
        assert_eq!([1, 2, 3].map(|store| cluster.replicas_on(store)), [31; 3], "{step}");
        cluster.dispute("", "", false);
        cluster.run_seconds(300);
        assert!(cluster.regions.values().all(|it| it.region.peers.len() == 3), "{step}");
    }
}

#[test]
fn a_changed_rule_removes_no_disputed_replica() {
    let mut cluster = Cluster::settled(3, 2);
    cluster.dispute("", "", true);
    cluster.set("replicas", "1");
    cluster.run_seconds(60);
    cluster.assert_all_on([1, 2, 3]);
    cluster.dispute("", "", false);
    cluster.run_seconds(60);
    assert_eq!(cluster.voters(FIRST).len(), 1);
}

#[test]
fn a_check_of_a_part_settles_only_that_part() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.dispute("m", "", true);
    cluster.dispute("c", "m", true);
    cluster.dispute("f", "p", false);
    let state = cluster.machine.reloaded();
    assert_eq!(state.disputed_keys().to_vec(), [KeyRange::new("c", "f"), KeyRange::new("p", "")]);
    let ranges = [("", "c"), ("", "d"), ("f", "p"), ("f", "")];
    let found = ranges.map(|(start, end)| state.is_disputed(&KeyRange::new(start, end)));
    assert_eq!(found, [false, true, false, true]);
}

#[test]
fn a_disputed_replica_is_given_up_only_if_its_store_is_declared_dead() {
    let (mut cluster, store) = (Cluster::settled(4, 1), StoreId(3));
    cluster.dispute("", "", true);
    let incarnation = cluster.leader.stores().last(store).unwrap().incarnation;
    report_older_copy(&mut cluster, false, 3, incarnation);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.leader.on_disconnected(store);
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3]);
    let persisted_state = PersistedStoreState::Leaving { dead: true, to: None };
    cluster.machine.apply(Command::ChangeStore { store, persisted_state });
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST), [1, 2, 4]);
}

#[test]
fn an_alert_holds_its_keys_through_splits_until_they_are_recorded() {
    let mut cluster = Cluster::new(3, 2);
    cluster.records_disputes = false;
    cluster.report_event(1, "replicas-differ", ALERT);
    assert_eq!(cluster.held_after_failover(), [100]);
    let child = cluster.regions.get_mut(&FIRST).unwrap().split_off("f", 9);
    cluster.run_seconds(2);
    cluster.regions.insert(child.region.id, child);
    assert_eq!(cluster.held_after_failover(), [100, 500]);
    cluster.set("replicas", "1");
    cluster.run_seconds(60);
    assert_eq!([100, 500, 101].map(|id| cluster.voters(RegionId(id)).len()), [3, 3, 1]);
    assert!(cluster.machine.state.disputed_keys().is_empty());

    cluster.leader.close_alerts(&KeyRange::new("f", ""), cluster.now);
    assert_eq!(cluster.held_after_failover(), [500]);
    cluster.records_disputes = true;
    cluster.run_seconds(1);
    assert_eq!(cluster.machine.state.disputed_keys().to_vec(), [KeyRange::new("", "f")]);
    cluster.dispute("", "", false);
    assert!(cluster.held_after_failover().is_empty());
}

#[test]
fn only_an_open_alert_of_a_region_holds_it() {
    assert_eq!(reason::replicas_differ("r100", 9, false), ALERT);
    assert_eq!(reason::replicas_agree("r100"), ENDED);
    let mut cluster = Cluster::new(3, 2);
    cluster.records_disputes = false;
    cluster.report_event(1, "replicas-differ", ALERT);
    cluster.report_event(2, "replicas-differ-ended", ENDED);
    for (node, group, is_recorded) in [(3, "r101", true), (4, "placement", false), (5, "r7", false)]
    {
        let text = reason::replicas_differ(group, 9, is_recorded);
        cluster.report_event(node, "replicas-differ", &text);
    }
    assert!(cluster.held_after_failover().is_empty());
}

#[test]
fn a_region_stays_disputed_while_only_its_child_is_reported() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.dispute("", "z", true);
    let child = cluster.regions.get_mut(&FIRST).unwrap().split_off("f", 9);
    cluster.regions.insert(child.region.id, child);
    cluster.report(1, &[RegionId(500)], false, Vec::new());
    assert!(cluster.leader.tree().get(FIRST).is_none());
    let disputed = cluster.leader.disputed_regions(&cluster.machine.state);
    assert!(disputed.contains(&FIRST) && disputed.contains(&RegionId(500)), "{disputed:?}");
}
