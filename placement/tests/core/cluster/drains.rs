//! Tests drained stores, and the hold of a manual leader transfer.

use quorate_placement::core::leader::drains::DrainRefusal;
use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_proto::wire::placement_state::HoldLeader;
use quorate_proto::{RegionId, StoreId};

use super::moves::move_replica;
use super::{Cluster, FIRST};

impl Cluster {
    pub(super) fn drain(&mut self, store: u64, drained: bool) -> Result<(), DrainRefusal> {
        let command = self.leader.drain_store(&self.machine.state, StoreId(store), drained)?;
        assert_eq!(self.machine.apply(command), CommandOutcome::Done);
        Ok(())
    }
}

fn balancing() -> Cluster {
    let mut cluster = Cluster::settled(3, 30);
    cluster.set("schedule.paused", "");
    cluster
}

/// Returns a cluster in which a user has just moved all leaders to store 1.
fn held_on_first_store() -> Cluster {
    let mut cluster = balancing();
    let since_ms = cluster.leader.time_ms(cluster.now);
    for region_id in FIRST.0..FIRST.0 + 30 {
        let range = cluster.regions[&RegionId(region_id)].region.range.clone();
        let hold = HoldLeader { store_id: 1, since_ms, start_key: range.start, end_key: range.end };
        cluster.machine.apply(Command::HoldLeader(hold));
        cluster.leader.transfer(RegionId(region_id), StoreId(1), cluster.now).unwrap();
    }
    cluster.run_seconds(5);
    cluster
}

#[test]
fn a_drain_outlasts_restarts_failovers_and_elections_until_it_is_reversed() {
    let mut cluster = balancing();
    cluster.drain(1, true).unwrap();
    cluster.run_seconds(3);
    assert_eq!(cluster.leader_counts()[0], 0);
    cluster.stores.get_mut(&1).unwrap().restarts += 1;
    cluster.failover();
    let elected = cluster.regions.get_mut(&FIRST).unwrap();
    (elected.leader, elected.term) = (StoreId(1), elected.term + 1);
    cluster.run_seconds(120);
    assert_eq!(cluster.leader_counts()[0], 0);
    cluster.assert_all_on([1, 2, 3]);
    cluster.drain(1, false).unwrap();
    cluster.run_seconds(10);
    assert_eq!(cluster.leader_counts()[0], 10);
}

#[test]
fn the_scheduler_says_that_a_drain_has_finished() {
    let mut cluster = balancing();
    cluster.drain(1, true).unwrap();
    cluster.run_seconds(5);
    let mut all = cluster.leader.schedulers().list().iter();
    let status = all.find(|status| status.name == "evict-leader").unwrap();
    assert_eq!(status.last_summary, "no leader is left on s1");
}

#[test]
fn a_drain_that_could_not_finish_is_refused() {
    let mut cluster = balancing();
    assert_eq!(cluster.drain(9, true), Err(DrainRefusal::Unknown(StoreId(9))));
    for store in [1, 2, 2] {
        cluster.drain(store, true).unwrap();
    }
    assert_eq!(cluster.drain(3, true), Err(DrainRefusal::OthersDrained(StoreId(3), FIRST)));
    cluster.set("schedule.paused", "evict-leader");
    cluster.drain(1, false).unwrap();
    assert_eq!(cluster.drain(1, true), Err(DrainRefusal::Paused));
}

#[test]
fn a_drained_store_leads_if_the_others_are_stopping() {
    let mut cluster = balancing();
    cluster.drain(1, true).unwrap();
    cluster.run_seconds(3);
    for store in [2, 3] {
        cluster.stores.get_mut(&store).unwrap().stopping = true;
    }
    cluster.run_seconds(10);
    assert_eq!(cluster.leader_counts()[0], 30);
}

#[test]
fn a_manual_transfer_holds_for_a_minute_even_across_a_failover() {
    let mut cluster = held_on_first_store();
    cluster.failover();
    cluster.run_seconds(50);
    assert_eq!(cluster.leader_counts(), [31, 0, 0]);
    assert!(cluster.leader.settling(cluster.now).reasons.concat().contains("manual_hold_ms"));
    cluster.run_seconds(15);
    assert_eq!(cluster.leader_counts(), [11, 10, 10]);
}

#[test]
fn both_halves_of_a_split_keep_a_hold() {
    let mut cluster = held_on_first_store();
    let parent = cluster.regions.get_mut(&FIRST).unwrap();
    let child = parent.split_off("h", parent.last_index);
    cluster.regions.insert(child.region.id, child);
    cluster.report_all(false);
    cluster.run_seconds(50);
    assert_eq!(cluster.leader_counts(), [32, 0, 0]);
}

#[test]
fn a_drain_overrides_a_hold() {
    let mut cluster = held_on_first_store();
    cluster.drain(1, true).unwrap();
    cluster.run_seconds(3);
    assert_eq!(cluster.leader_counts()[0], 0);
}

#[test]
fn a_store_gets_no_leaders_back_while_its_disk_is_full() {
    let mut cluster = balancing();
    cluster.drain(1, true).unwrap();
    cluster.stores.get_mut(&1).unwrap().uses_reserve = true;
    cluster.run_seconds(3);
    cluster.drain(1, false).unwrap();
    cluster.run_seconds(10);
    assert_eq!(cluster.leader_counts()[0], 0);
    cluster.stores.get_mut(&1).unwrap().uses_reserve = false;
    cluster.run_seconds(10);
    assert_eq!(cluster.leader_counts()[0], 10);
}

#[test]
fn a_drain_moves_leaders_to_a_full_store_only_from_another() {
    let cases: [(&[u64], _); 3] =
        [(&[2], [0, 10, 21]), (&[2, 3], [11, 10, 10]), (&[1, 2, 3], [0, 16, 15])];
    for (full, expected) in cases {
        let mut cluster = balancing();
        cluster.run_seconds(10);
        for store in full {
            cluster.stores.get_mut(store).unwrap().uses_reserve = true;
        }
        cluster.run_seconds(3);
        cluster.drain(1, true).unwrap();
        cluster.run_seconds(10);
        assert_eq!(cluster.leader_counts(), expected, "{full:?} are full");
    }
}

#[test]
fn a_moved_replica_hands_its_leadership_to_a_store_that_can_keep_it() {
    for is_full in [true, false] {
        let mut cluster = Cluster::settled(4, 3);
        move_replica(&mut cluster, 1, 4);
        cluster.stores.get_mut(&2).unwrap().uses_reserve = is_full;
        cluster.drain(2, !is_full).unwrap();
        cluster.run_until("r100 remove");
        let transfer = cluster.executed.iter().find(|step| step.starts_with("r100 leader"));
        assert_eq!(transfer.unwrap(), "r100 leader s3");
    }
}
