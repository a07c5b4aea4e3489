//! Tests that health reflects store reports within seconds, long before a silent store reaches
//! `StoreState::Suspect`.

use quorate_consensus::host::conditions::FaultDetector;
use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::cluster::tree::RegionStatus;
use quorate_placement::core::health::links;
use quorate_placement::core::leader::health_scan::{HealthScan, REGIONS_PER_STEP};
use quorate_placement::core::replicated::command::{Command, CommandOutcome, StoreJoinRequest};
use quorate_proto::wire::placement::ConditionReport;
use quorate_proto::{LogIndex, PeerId, StoreId};

use super::moves::move_replica;
use super::stores::{remove, state};
use super::{Cluster, FIRST};
use crate::support::{health, report, status_led_by, store_join_request};

impl Cluster {
    /// Returns the numbers of regions without a quorum, of under-replicated regions, and of
    /// tolerated failures.
    fn health_counts(&self) -> (u64, u64, u32) {
        let counts = health(&self.leader, &self.machine.state, self.now).counts;
        (counts.without_quorum, counts.under_replicated, counts.tolerated_failures)
    }

    fn conditions(&self) -> Vec<String> {
        let mut all = health(&self.leader, &self.machine.state, self.now).store_conditions;
        all.extend(self.leader.rule_conditions(&self.machine.state, self.now));
        all.iter().map(|it| format!("{} {}", it.process, it.kind)).collect()
    }

    /// Returns the stores without which some region has no majority of caught-up voters.
    fn quorum_critical_stores(&self) -> Vec<u64> {
        let needed = health(&self.leader, &self.machine.state, self.now).needed_stores;
        needed.iter().map(|it| it.store_id).collect()
    }

    /// Describes the broken links, and counts the regions without a quorum whose majority runs.
    fn network(&self) -> (String, u64) {
        let health = health(&self.leader, &self.machine.state, self.now);
        (
            links::condition(&health.broken_links).unwrap_or_default().text,
            health.disconnected_regions,
        )
    }

    /// Advances one second, in which these stores send reports that omit their quiescent regions.
    fn idle_second(&mut self, reporting: &[u64]) {
        for _ in 0..10 {
            self.now = self.now + std::time::Duration::from_millis(100);
            self.leader.tick(&self.machine.state, self.now);
        }
        for store in reporting {
            let report = self.make_report(*store, &[], false, Vec::new());
            self.deliver_report(report);
        }
    }

    /// Reports the first region with these peers as lagging behind its leader.
    fn report_pending(&mut self, pending: &[PeerId]) {
        let region = status_led_by(&self.regions[&FIRST].region, 1, 6);
        let region = RegionStatus { pending: pending.to_vec(), ..region };
        self.deliver_report(report(1, false, vec![region]));
    }
}

#[test]
fn killed_stores_count_as_soon_as_their_streams_end() {
    let mut cluster = Cluster::settled(3, 1);
    assert_eq!((cluster.health_counts(), cluster.quorum_critical_stores()), ((0, 0, 1), vec![]));
    cluster.leader.on_disconnected(StoreId(1));
    assert_eq!(
        (cluster.health_counts(), cluster.quorum_critical_stores()),
        ((0, 2, 0), vec![2, 3])
    );
    let leaderless = health(&cluster.leader, &cluster.machine.state, cluster.now).counts.leaderless;
    assert_eq!(leaderless, 0, "a region is not counted as leaderless during an election");
    cluster.leader.on_disconnected(StoreId(2));
    assert_eq!(cluster.health_counts(), (2, 2, 0));
    assert_eq!(cluster.conditions(), ["s1 store-silent", "s2 store-silent"]);
    cluster.idle_second(&[1, 2, 3]);
    assert_eq!(cluster.health_counts(), (0, 0, 1));
}

#[test]
fn a_store_counts_no_leaders_that_it_has_lost() {
    let mut cluster = Cluster::settled(3, 1);
    let report_leaders = |cluster: &mut Cluster, store, leaders, regions| {
        let mut report = report(store, false, regions);
        report.stats.leaders = leaders;
        cluster.deliver_report(report);
    };
    let counts = |it: &Cluster| [1, 2].map(|store| it.leader.leader_count(StoreId(store), it.now));
    report_leaders(&mut cluster, 1, 1, Vec::new());
    report_leaders(&mut cluster, 2, 1, Vec::new());
    assert_eq!(counts(&cluster), [1, 1]);
    let elected = status_led_by(&cluster.regions[&FIRST].region, 2, 7);
    report_leaders(&mut cluster, 2, 2, vec![elected]);
    assert_eq!(counts(&cluster), [0, 2], "s1 has not reported since the election");
    cluster.leader.on_disconnected(StoreId(2));
    assert_eq!(counts(&cluster), [0, 0], "a dead store leads nothing, even without a successor");
}

#[test]
fn paused_stores_count_within_three_seconds_and_one_late_report_does_not() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.idle_second(&[1]);
    cluster.idle_second(&[1]);
    assert_eq!(cluster.health_counts(), (0, 0, 1));
    cluster.idle_second(&[1]);
    assert_eq!(cluster.health_counts(), (2, 2, 0));
}

#[test]
fn a_store_that_peers_cannot_reach_is_silent_sooner() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.stores.get_mut(&1).unwrap().unreachable_stores = vec![StoreId(3)];
    cluster.idle_second(&[1, 2]);
    assert_eq!(cluster.conditions(), [""; 0]);
    cluster.idle_second(&[1, 2]);
    assert_eq!(cluster.conditions(), ["s3 store-silent"]);
}

#[test]
fn placement_leader_pause_does_not_mark_stores_silent() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.now = cluster.now + std::time::Duration::from_secs(4);
    assert_eq!(cluster.health_counts(), (0, 0, 1));
}

#[test]
fn a_voter_that_is_cut_off_from_its_leader_does_not_count() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.stores.get_mut(&1).unwrap().unreachable_stores = vec![StoreId(3)];
    cluster.idle_second(&[1, 2, 3]);
    assert_eq!(cluster.health_counts(), (0, 0, 1), "a single report is not enough");
    cluster.idle_second(&[1, 2, 3]);
    assert_eq!(
        (cluster.health_counts(), cluster.quorum_critical_stores()),
        ((0, 1, 0), vec![1, 2])
    );
    assert_eq!(cluster.network().0, "link s3 → s1 is broken");
    assert_eq!(cluster.conditions(), [""; 0]);
}

#[test]
fn a_broken_link_between_followers_makes_the_third_store_necessary() {
    let mut cluster = Cluster::settled(3, 1);
    for (receiver, sender, link) in [(3, 2, "s2 → s3"), (2, 3, "s2 ↔ s3")] {
        cluster.stores.get_mut(&receiver).unwrap().unreachable_stores = vec![StoreId(sender)];
        for id in Vec::from_iter(cluster.regions.keys().copied()) {
            let led = status_led_by(&cluster.regions[&id].region, 1, 99);
            cluster.deliver_report(report(1, false, vec![led]));
        }
        (0..2).for_each(|_| cluster.idle_second(&[1, 2, 3]));
        assert_eq!(
            (cluster.health_counts(), cluster.quorum_critical_stores()),
            ((0, 0, 0), vec![1])
        );
        assert_eq!(cluster.network().0, format!("link {link} is broken"));
    }
    cluster.stores.values_mut().for_each(|store| store.unreachable_stores.clear());
    cluster.idle_second(&[1, 2, 3]);
    assert_eq!((cluster.health_counts(), cluster.network().0), ((0, 0, 1), String::new()));
}

#[test]
fn an_isolated_leader_is_not_blamed_on_its_followers_and_needs_no_recovery() {
    let mut cluster = Cluster::settled(3, 1);
    for store in [2, 3] {
        cluster.stores.get_mut(&store).unwrap().unreachable_stores = vec![StoreId(1)];
    }
    (0..2).for_each(|_| cluster.idle_second(&[1, 2, 3]));
    assert_eq!(cluster.health_counts().0, 1);
    assert_eq!(cluster.network(), ("links s1 → s2, s1 → s3 are broken".to_owned(), 1));
    assert_eq!(cluster.conditions(), [""; 0]);
}

#[test]
fn a_restart_is_not_a_broken_link() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.stores.get_mut(&1).unwrap().unreachable_stores = vec![StoreId(3)];
    for reporting in [&[1, 2][..], &[1, 2], &[1, 2], &[1, 2, 3]] {
        cluster.idle_second(reporting);
        assert_eq!(cluster.network().0, "");
    }
    assert_eq!(cluster.conditions(), ["s3 voters-unreachable"]);
    let text = |it: &Cluster| {
        health(&it.leader, &it.machine.state, it.now).store_conditions.remove(0).text
    };
    assert!(text(&cluster).starts_with("does not respond to the leader"), "{}", text(&cluster));
    (0..3).for_each(|_| cluster.idle_second(&[1, 2, 3]));
    assert_eq!(cluster.network().0, "link s3 → s1 is broken");
    assert_eq!(cluster.conditions(), [""; 0]);
}

#[test]
fn stores_that_only_placement_cannot_hear_need_no_recovery() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.stores.get_mut(&1).unwrap().heard_stores = vec![StoreId(2), StoreId(3)];
    (0..4).for_each(|_| cluster.idle_second(&[1]));
    let links = "links placement ↔ s2, placement ↔ s3 are broken";
    assert_eq!(cluster.network(), (links.to_owned(), 2));
    cluster.stores.get_mut(&1).unwrap().heard_stores.clear();
    cluster.idle_second(&[1]);
    assert_eq!((cluster.health_counts().0, cluster.network()), (2, (String::new(), 0)));
}

#[test]
fn a_lagging_voter_lowers_fault_tolerance_before_its_region_is_under_replicated() {
    let mut cluster = Cluster::settled(3, 1);
    let peer = cluster.regions[&FIRST].region.peer_on(StoreId(2)).unwrap().id;
    cluster.report_pending(&[peer]);
    assert_eq!(
        (cluster.health_counts(), cluster.quorum_critical_stores()),
        ((0, 0, 0), vec![1, 3])
    );
    cluster.idle_second(&[1, 2, 3]);
    cluster.report_pending(&[peer]);
    cluster.idle_second(&[1, 2, 3]);
    assert_eq!(cluster.health_counts(), (0, 1, 0));
    assert_eq!(cluster.conditions(), ["s2 voters-lagging"]);
    cluster.report_pending(&[]);
    assert_eq!(cluster.health_counts(), (0, 0, 1));
}

#[test]
fn a_change_of_leader_does_not_hide_a_lagging_voter() {
    for stays_behind in [true, false] {
        let mut cluster = Cluster::settled(3, 1);
        let region = cluster.regions[&FIRST].region.clone();
        let peer = region.peer_on(StoreId(2)).unwrap().id;
        cluster.report_pending(&[peer]);
        (0..2).for_each(|_| cluster.idle_second(&[1, 2, 3]));
        let mut info = status_led_by(&region, 3, 999);
        cluster.deliver_report(report(3, false, vec![info.clone()]));
        assert_eq!(cluster.conditions(), ["s2 voters-lagging"]);
        if stays_behind {
            info.pending = vec![peer];
            cluster.deliver_report(report(3, false, vec![info]));
            assert_eq!(cluster.conditions(), ["s2 voters-lagging"]);
        }
        (0..2).for_each(|_| cluster.idle_second(&[1, 2, 3]));
        assert_eq!(cluster.conditions().is_empty(), !stays_behind);
    }
}

#[test]
fn a_region_is_unavailable_if_its_followers_lag_and_it_commits_nothing() {
    let mut cluster = Cluster::settled(3, 1);
    let region = cluster.regions[&FIRST].region.clone();
    let followers = [2, 3].map(|store| region.peer_on(StoreId(store)).unwrap().id);
    // Reports these commit indexes a second apart. Returns the regions without a quorum.
    let mut run = |pending: &[PeerId], commits: &[u64]| {
        for commit in commits {
            let mut info = status_led_by(&region, 1, 6);
            info.pending = pending.to_vec();
            (info.stats.commit, info.last_index) = (LogIndex(*commit), LogIndex(100));
            cluster.deliver_report(report(1, false, vec![info]));
            cluster.idle_second(&[1, 2, 3]);
        }
        cluster.health_counts().0
    };
    assert_eq!(
        run(&followers, &[10, 11, 12, 13, 14]),
        0,
        "the commit index advances, as under a bulk load"
    );
    assert_eq!(run(&followers, &[14]), 0, "a brief pause may be a slow fsync");
    assert_eq!(run(&followers, &[14, 14]), 1);
    assert_eq!(run(&followers[..1], &[14]), 0, "a majority is caught up");
    assert_eq!(run(&followers, &[100; 5]), 0, "nothing waits for a commit");
}

#[test]
fn fault_tolerance_is_that_of_the_worst_region() {
    let mut cluster = Cluster::settled(6, 1);
    cluster.leader.on_disconnected(StoreId(6));
    assert_eq!(cluster.health_counts().2, 1, "s6 has no replica");
    cluster.set("replicas", "5");
    assert_eq!(cluster.health_counts().2, 1);
    cluster.run_seconds(60);
    assert_eq!(cluster.health_counts(), (0, 0, 2));
    cluster.set(
        "placement.rules",
        "1 voter for raw to \"\\xff\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\xf8\"",
    );
    cluster.run_seconds(120);
    assert_eq!(
        (cluster.health_counts(), cluster.quorum_critical_stores()),
        ((0, 0, 0), cluster.voters(FIRST))
    );
}

#[test]
fn a_move_raises_no_alarm_at_any_step() {
    let mut cluster = Cluster::settled(4, 1);
    move_replica(&mut cluster, 1, 4);
    for _ in 0..200 {
        cluster.tick();
        assert_eq!(cluster.health_counts(), (0, 0, 1), "{:?}", cluster.executed);
    }
    assert_eq!(cluster.voters(FIRST), [2, 3, 4]);
}

#[test]
fn a_store_that_returns_with_an_empty_disk_is_repaired_at_once() {
    let mut cluster = Cluster::settled(3, 1);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.leader.on_disconnected(StoreId(3));
    let wiped = StoreJoinRequest { data_id: 9_999, ..store_join_request(3) };
    let CommandOutcome::Joined(id) = cluster.machine.apply(Command::JoinStore(wiped)) else {
        panic!("the store was refused")
    };
    cluster.machine.apply(Command::ActivateStore(id));
    cluster.stores.insert(id.0, Default::default());
    cluster.report_led(id.0, true);
    assert_eq!(cluster.conditions(), ["s3 store-data-lost"]);
    assert_eq!(cluster.health_counts(), (0, 2, 0));
    cluster.run_seconds(15);
    cluster.assert_all_on([1, 2, id.0]);
    assert_eq!((cluster.health_counts(), cluster.conditions()), ((0, 0, 1), vec![]));
}

/// Reports that a process with this id was refused because its data directory is an older copy.
pub(super) fn report_older_copy(
    cluster: &mut Cluster,
    placement: bool,
    node_id: u64,
    incarnation: u64,
) {
    let mut detector = FaultDetector::default();
    detector.refused_as_older_copy(false);
    let incidents = detector.incidents();
    let report =
        ConditionReport { placement, node_id, incarnation, incidents, ..Default::default() };
    cluster.leader.report_conditions("a process", &report, cluster.now);
}

#[test]
fn a_store_that_is_refused_as_an_older_copy_is_repaired_at_once() {
    let mut cluster = Cluster::settled(4, 1);
    let incarnation = cluster.leader.stores().last(StoreId(3)).unwrap().incarnation;
    report_older_copy(&mut cluster, false, 3, incarnation);
    // The refused process reports once more before it exits.
    cluster.report_led(3, true);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.leader.on_disconnected(StoreId(3));
    assert_eq!(cluster.conditions(), ["s3 store-data-lost"]);
    cluster.run_seconds(15);
    assert_eq!(cluster.voters(FIRST), [1, 2, 4]);
}

#[test]
fn a_refused_copy_of_a_data_directory_does_not_mark_the_running_store_down() {
    let mut cluster = Cluster::settled(4, 1);
    let copy_incarnation = cluster.leader.stores().last(StoreId(3)).unwrap().incarnation + 1;
    report_older_copy(&mut cluster, false, 3, copy_incarnation);
    assert_eq!(state(&cluster, 3), StoreState::Up, "the original is connected");
    cluster.leader.on_disconnected(StoreId(3));
    assert_eq!(state(&cluster, 3), StoreState::Down);
    cluster.report_led(3, true);
    cluster.leader.on_disconnected(StoreId(3));
    assert_eq!(state(&cluster, 3), StoreState::Up, "the original has reported since");
    report_older_copy(&mut cluster, true, 3, copy_incarnation);
    assert_eq!(state(&cluster, 3), StoreState::Up, "member 3 is not store 3");
}

#[test]
fn rules_that_lack_stores_are_reported() {
    for (rules, is_unmet) in [
        ("3 voters where zone=nowhere", true),
        ("5 voters from \"a\" to \"b\"", true),
        ("3 voters; 2 learners", true),
        ("3 voters; 1 learner", false),
    ] {
        let mut cluster = Cluster::settled(4, 1);
        cluster.set("placement.rules", rules);
        cluster.failover();
        let expected = ["placement rule-unsatisfiable"];
        assert_eq!(cluster.conditions(), expected[..usize::from(is_unmet)], "{rules}");
    }
}

#[test]
fn a_store_is_not_removed_without_a_majority() {
    let mut cluster = Cluster::settled(5, 1);
    for store in [2, 3] {
        cluster.stores.get_mut(&store).unwrap().dead = true;
        cluster.leader.on_disconnected(StoreId(store));
    }
    let refused = remove(&mut cluster, 2, false, true).unwrap_err();
    assert!(refused.contains("`quorate recover plan`"), "{refused}");
    cluster.run_seconds(25);
    let refused = remove(&mut cluster, 1, false, false).unwrap_err();
    assert!(refused.contains("`quorate recover plan`"), "{refused}");
}

#[test]
fn many_unhealthy_regions_are_counted_in_steps_and_a_failure_restarts_the_scan() {
    let regions = REGIONS_PER_STEP as u64 + 1;
    let mut cluster = Cluster::new(3, regions - 1);
    let steady = cluster.regions.values().map(|it| status_led_by(&it.region, 1, 6)).collect();
    cluster.deliver_report(report(1, true, steady));
    let mut scan = HealthScan::default();
    let mut step = |cluster: &Cluster| {
        let health = cluster.leader.scan_health(&mut scan, &cluster.machine.state, cluster.now)?;
        let counts = health.counts;
        Some((counts.under_replicated, counts.without_quorum, health.needed_stores.len()))
    };
    assert_eq!(step(&cluster), Some((0, 0, 0)), "a healthy cluster takes one step");
    cluster.leader.on_disconnected(StoreId(1));
    assert_eq!([step(&cluster), step(&cluster)], [None, Some((regions, 0, 2))]);

    assert_eq!(step(&cluster), None);
    cluster.leader.on_disconnected(StoreId(2));
    assert_eq!([step(&cluster), step(&cluster)], [None, Some((regions, regions, 3))]);

    assert_eq!(step(&cluster), None);
    cluster.failover();
    cluster.leader.on_disconnected(StoreId(1));
    cluster.leader.on_disconnected(StoreId(2));
    assert_eq!([step(&cluster), step(&cluster)], [None, Some((regions, regions, 3))]);
}
