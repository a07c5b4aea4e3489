//! Tests that only a count of zero, or `--dead`, completes the removal of a store that may have saved
//! copies of disputed replicas.

use quorate_placement::core::cluster::events::MAX_SEVERE_EVENTS;
use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::replicated::command::{Command, StoreJoinRequest};
use quorate_proto::StoreId;
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{ConditionReport, Incident};
use quorate_proto::wire::placement_state::DisputeKeys;

use super::Cluster;
use super::stores::{removal_blocker, remove, state};
use crate::support::store_join_request;

/// The store of these tests. It has no replicas.
const STORE: u64 = 4;

impl Cluster {
    fn with_saved(saved: u32) -> Self {
        let mut cluster = Self::settled(4, 2);
        cluster.set("store.down_ms", "60000");
        cluster.set_saved(saved);
        cluster
    }

    fn set_saved(&mut self, saved: u32) {
        self.stores.get_mut(&STORE).unwrap().saved_copies = saved;
        self.run_seconds(3);
    }

    fn set_running(&mut self, is_running: bool) {
        self.stores.get_mut(&STORE).unwrap().dead = !is_running;
        self.leader.on_disconnected(StoreId(STORE));
    }

    fn dispute_all(&mut self, is_disputed: bool) {
        self.machine.apply(Command::DisputeKeys(DisputeKeys { is_disputed, ..Default::default() }));
    }

    fn report_incident(&mut self, node_id: u64, number: usize, kind: &str) {
        let incident = Incident {
            number: number as u64,
            level: Level::Critical.into(),
            kind: kind.to_owned(),
            text: String::new(),
        };
        let report = ConditionReport { node_id, incidents: vec![incident], ..Default::default() };
        self.leader.report_conditions("a store", &report, self.now);
    }

    /// Runs for longer than every timeout, before and after an election.
    #[track_caller]
    fn assert_removal_waits(&mut self, reason: &str) {
        for _ in 0..2 {
            self.run_seconds(70);
            assert_eq!(state(self, STORE), StoreState::Leaving);
            let blocker = removal_blocker(self, STORE);
            assert!(blocker.contains(reason), "{blocker}");
            self.failover();
        }
    }

    #[track_caller]
    fn assert_removal_completes(&mut self) {
        self.run_seconds(25);
        assert_eq!(state(self, STORE), StoreState::Left, "{}", removal_blocker(self, STORE));
    }
}

#[test]
fn a_store_with_copies_is_removed_once_it_counts_none() {
    let mut cluster = Cluster::with_saved(2);
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_waits("2 saved replicas");
    cluster.set_running(false);
    cluster.assert_removal_waits("--dead");
    cluster.set_running(true);
    cluster.report_all(true);
    cluster.set_saved(0);
    cluster.assert_removal_completes();
}

#[test]
fn a_stopped_store_whose_copies_were_collected_is_removed_by_any_leader() {
    let mut cluster = Cluster::with_saved(1);
    cluster.set_saved(0);
    cluster.set_running(false);
    cluster.failover();
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_completes();
}

#[test]
fn a_hold_outlasts_its_event_but_not_the_declaration_that_the_store_is_dead() {
    let mut cluster = Cluster::with_saved(1);
    cluster.set_running(false);
    for number in 1..=MAX_SEVERE_EVENTS {
        cluster.report_incident(1, number, "noise");
    }
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_waits("--dead");
    cluster.run_seconds(10);
    remove(&mut cluster, STORE, false, true).unwrap();
    cluster.assert_removal_completes();
}

#[test]
fn a_count_that_predates_a_reported_copy_does_not_end_the_hold() {
    let mut cluster = Cluster::with_saved(0);
    cluster.report_incident(STORE, 1, "replica-saved");
    cluster.set_running(false);
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_waits("--dead");
}

#[test]
fn a_store_that_was_out_of_contact_during_a_dispute_must_report_again() {
    let mut cluster = Cluster::with_saved(0);
    cluster.dispute_all(true);
    cluster.set_running(false);
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_waits("--dead");
    cluster.dispute_all(false);
    cluster.assert_removal_waits("--dead");
    cluster.set_running(true);
    cluster.report_all(true);
    cluster.assert_removal_completes();
}

#[test]
fn a_store_with_copies_is_not_retired_because_an_empty_one_has_its_address() {
    for (copies, expected) in [(0, StoreState::Left), (1, StoreState::Down)] {
        let mut cluster = Cluster::with_saved(copies);
        cluster.set_running(false);
        let empty = StoreJoinRequest { data_id: 99, ..store_join_request(STORE) };
        cluster.machine.apply(Command::JoinStore(empty));
        cluster.failover();
        cluster.run_seconds(70);
        assert_eq!(state(&cluster, STORE), expected);
    }
}
