//! Tests that only a count of zero, or `--dead`, completes the removal of a store that may have saved
//! copies of disputed replicas.

use quorate_placement::core::cluster::events::MAX_SEVERE_EVENTS;
use quorate_placement::core::cluster::report::{ReceivedReport, SavedCount};
use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::health::saved_copies::{CopyAnswer, CopyQuestion};
use quorate_placement::core::replicated::command::{Command, StoreJoinRequest};
use quorate_proto::StoreId;
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{ConditionReport, Incident, StoreReport};
use quorate_proto::wire::placement_state::DisputeKeys;

use super::Cluster;
use super::stores::{removal_blocker, remove, state};
use crate::support::store_join_request;

/// The store of these tests. It has no replicas.
const STORE: u64 = 4;

impl Cluster {
    fn with_saved(saved: SavedCount) -> Self {
        let mut cluster = Self::settled(4, 2);
        cluster.set("store.down_ms", "60000");
        cluster.set_saved(saved);
        cluster
    }

    fn set_saved(&mut self, saved: SavedCount) {
        self.stores.get_mut(&STORE).unwrap().saved = saved;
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

    fn copy_question(&self) -> CopyQuestion {
        let questions = self.leader.copy_questions(&self.machine.state);
        assert_eq!(questions.len(), 1, "{questions:?}");
        questions[0]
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
fn a_missing_count_means_none_only_from_a_release_that_saves_nothing() {
    let parse = |known_version, saved_replicas| {
        let report =
            StoreReport { store_id: 1, known_version, saved_replicas, ..Default::default() };
        ReceivedReport::try_from(report).unwrap().stats.saved
    };
    assert_eq!(parse(17, None), SavedCount::Counted(0));
    assert_eq!(parse(18, None), SavedCount::Uncounted);
    assert_eq!(parse(18, Some(0)), SavedCount::Counted(0));
}

#[test]
fn a_store_with_copies_is_removed_once_it_counts_none() {
    let mut cluster = Cluster::with_saved(SavedCount::Counted(2));
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_waits("2 saved replicas");
    cluster.set_running(false);
    cluster.assert_removal_waits("--dead");
    cluster.set_running(true);
    cluster.report_all(true);
    cluster.set_saved(SavedCount::Counted(0));
    cluster.assert_removal_completes();
}

#[test]
fn a_stopped_store_whose_copies_were_collected_is_removed_by_any_leader() {
    let mut cluster = Cluster::with_saved(SavedCount::Counted(1));
    cluster.set_saved(SavedCount::Counted(0));
    cluster.set_running(false);
    cluster.failover();
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_completes();
}

#[test]
fn a_hold_outlasts_its_event_but_not_the_declaration_that_the_store_is_dead() {
    let mut cluster = Cluster::with_saved(SavedCount::Counted(1));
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
    let mut cluster = Cluster::with_saved(SavedCount::Counted(0));
    cluster.report_incident(STORE, 1, "replica-saved");
    cluster.set_running(false);
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_waits("--dead");
}

#[test]
fn a_store_that_was_out_of_contact_during_a_dispute_must_report_again() {
    let mut cluster = Cluster::with_saved(SavedCount::Counted(0));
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
        let mut cluster = Cluster::with_saved(SavedCount::Counted(copies));
        cluster.set_running(false);
        let empty = StoreJoinRequest { data_id: 99, ..store_join_request(STORE) };
        cluster.machine.apply(Command::JoinStore(empty));
        cluster.failover();
        cluster.run_seconds(70);
        assert_eq!(state(&cluster, STORE), expected);
    }
}

#[test]
fn a_store_that_does_not_count_must_list_no_copies_after_its_last_replica_has_gone() {
    let mut cluster = Cluster::with_saved(SavedCount::Uncounted);
    let question = cluster.copy_question();
    cluster.leader.record_copy_answer(CopyAnswer { question, copies: 0 });
    assert_eq!(cluster.leader.copy_questions(&cluster.machine.state), []);
    cluster.stores.get_mut(&STORE).unwrap().unlisted_replicas = 1;
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.run_seconds(3);
    let early = cluster.copy_question();
    cluster.stores.get_mut(&STORE).unwrap().unlisted_replicas = 0;
    cluster.run_seconds(3);
    cluster.leader.record_copy_answer(CopyAnswer { question: early, copies: 0 });
    cluster.assert_removal_waits("has not yet told placement");

    for copies in [1, 0] {
        cluster.run_seconds(3);
        assert_eq!(state(&cluster, STORE), StoreState::Leaving);
        let question = cluster.copy_question();
        cluster.leader.record_copy_answer(CopyAnswer { question, copies });
    }
    cluster.assert_removal_completes();
}

#[test]
fn a_store_that_does_not_count_is_held_for_copies_that_no_event_names() {
    let mut cluster = Cluster::with_saved(SavedCount::Uncounted);
    let question = cluster.copy_question();
    cluster.leader.record_copy_answer(CopyAnswer { question, copies: 1 });
    cluster.run_seconds(3);
    cluster.set_running(false);
    remove(&mut cluster, STORE, false, false).unwrap();
    cluster.assert_removal_waits("--dead");
}
