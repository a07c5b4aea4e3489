//! Tests of the reports to placement: a full report first, then only changes.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_consensus::snapshot::SnapshotProgress;
use quorate_consensus::time::Instant;
use quorate_consensus::view::PeerProgress;
use quorate_proto::wire::placement::{HostedReplica, RegionReport, StoreReport};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Term};
use quorate_store::core::SplitOptions;
use quorate_store::core::background::measure;
use quorate_store::core::{Reporter, add_snapshots, leaderless_region};

use super::world::{World, child, peer_progress, region};

/// An arbitrary time.
const NOW: Instant = Instant::from_millis(60_000);

fn ids(reports: &[RegionReport]) -> Vec<u64> {
    reports.iter().map(|report| report.region.as_ref().unwrap().id).collect()
}

#[test]
fn stream_starts_with_a_full_report_and_continues_with_changes() {
    let mut world = World::new(vec![region(5, "", "m"), region(2, "m", "t"), region(3, "t", "")]);
    let directory = world.directory();
    world.lead(5);
    world.lead(2);
    world.local(3).view().set_leader(Term(6), Some(PeerId(32)));
    let mut reporter = Reporter::new();
    assert_eq!(reporter.report_one(&world.local(5), NOW), None, "the full report comes first");

    let first = reporter.report(&directory, NOW);
    assert!(first.full);
    assert_eq!(ids(&first.reports), [2, 5], "the regions that this store leads");
    let leader = first.reports[1].leader.unwrap();
    assert_eq!((leader.id, leader.store_id, first.reports[1].term), (51, 1, 6));
    let second = reporter.report(&directory, NOW);
    assert!(!second.full && second.reports.is_empty());

    // One region splits, one has a new term, and the store loses one leadership and gains another.
    world.split(5, vec![child(7, "g")]);
    world.lead(7);
    let pushed = reporter.report_one(&world.local(7), NOW).unwrap();
    assert_eq!(pushed.region.unwrap().end_key, "g");
    assert_eq!(ids(&reporter.report(&directory, NOW).reports), [5]);
    world.local(2).view().set_leader(Term(7), Some(PeerId(22)));
    world.lead(3);
    assert_eq!(ids(&reporter.report(&directory, NOW).reports), [3]);
    world.local(2).view().set_leader(Term(8), Some(PeerId(21)));
    let reelected = reporter.report_one(&world.local(2), NOW).unwrap();
    assert_eq!(reelected.term, 8);
    assert!(reporter.report(&directory, NOW).reports.is_empty());

    reporter.restart();
    let all = reporter.report(&directory, NOW);
    assert!(all.full);
    assert_eq!(ids(&all.reports), [2, 3, 5, 7]);
}

#[test]
fn a_quarantined_leader_withdraws_its_claim_to_lead() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    let (directory, mut reporter) = (world.directory(), Reporter::new());
    world.lead(1);
    world.lead(2);
    assert_eq!(ids(&reporter.report(&directory, NOW).reports), [1, 2]);
    assert_eq!(world.applier.quarantine(RegionId(1)), Ok(true));
    assert_eq!(reporter.report_one(&world.local(1), NOW), None);
    let withdrawal = reporter.report(&directory, NOW);
    assert_eq!((withdrawal.full, ids(&withdrawal.reports)), (true, vec![2]));
    let next = reporter.report(&directory, NOW);
    assert!(!next.full && next.reports.is_empty());
}

#[test]
fn any_traffic_is_reported_once_and_writes_only_by_the_leader() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    let directory = world.directory();
    world.lead(1);
    let mut reporter = Reporter::new();
    let mut traffic = || -> Vec<_> {
        let all = reporter.report(&directory, NOW).traffic.into_iter();
        let all = all.map(|entry| (entry.region_id, entry.counts.unwrap()));
        all.map(|(region, counts)| (region, counts.read_keys, counts.written_keys)).collect()
    };
    world.put(1, "before", "the stream");
    assert_eq!(traffic(), [], "traffic before the first report is dropped");
    world.put(1, "a", "led here");
    world.put(2, "n", "led elsewhere");
    assert_eq!(traffic(), [(1, 0, 1)]);
    world.local(2).record_read(3, 0);
    assert_eq!(traffic(), [(2, 3, 0)]);
    world.lead(2);
    assert_eq!(traffic(), []);
}

#[test]
fn writes_are_reported_once_they_reach_the_threshold() {
    let mut world = World::new(vec![region(1, "", "")]);
    let directory = world.directory();
    world.put(1, "before", "this store led");
    world.lead(1);
    let mut reporter = Reporter::new();
    let first = reporter.report(&directory, NOW).reports.remove(0);
    assert_eq!((first.approximate_keys, first.approximate_bytes), (1, 21));

    world.put(1, "small", "change");
    assert!(reporter.report(&directory, NOW).reports.is_empty());
    for n in 0..10 {
        world.put(1, &format!("large{n}"), &"v".repeat(200_000));
    }
    let second = reporter.report(&directory, NOW).reports.remove(0);
    assert_eq!(second.approximate_keys, 12);

    world.local(1).record_read(1 << 20, 0);
    assert!(reporter.report(&directory, NOW).reports.is_empty());
    world.put(1, "large0", "v");
    measure::scan(&world.engine, &world.local(1), &SplitOptions::default(), &Default::default())
        .unwrap();
    let shrunk = reporter.report(&directory, NOW).reports.remove(0);
    assert_eq!(shrunk.approximate_bytes, 1_800_104);
}

#[test]
fn a_stalled_replica_is_pending_even_with_a_small_lag() {
    let world = World::new(vec![region(1, "", "")]);
    world.lead(1);
    let peers = vec![peer_progress(12, 9), PeerProgress { stalled: true, ..peer_progress(13, 9) }];
    world.set_progress(1, (10, 9), peers);
    let report = Reporter::new().report(&world.directory(), NOW).reports.remove(0);
    assert_eq!(report.pending_peers, [13]);
}

#[test]
fn lagging_replicas_are_reported_until_they_catch_up() {
    let world = World::new(vec![region(1, "", "")]);
    let directory = world.directory();
    world.lead(1);
    let mut reporter = Reporter::new();
    let first = reporter.report(&directory, NOW).reports.remove(0);
    assert!(first.progress.is_empty() && first.pending_peers.is_empty());
    assert!(reporter.report(&directory, NOW).reports.is_empty());

    let silent = |seconds: u64| Some(Instant::from_millis(60_000 - seconds * 1_000));
    let peers = vec![
        peer_progress(12, 5_000),
        PeerProgress { unresponsive_since: silent(10), ..peer_progress(13, 3_975) },
        PeerProgress {
            needs_snapshot: true,
            unresponsive_since: silent(9),
            ..peer_progress(14, 0)
        },
    ];
    world.set_progress(1, (5_000, 4_990), peers);
    for _ in 0..2 {
        let report = reporter.report(&directory, NOW).reports.remove(0);
        assert_eq!((report.last_index, report.commit_index), (5_000, 4_990));
        assert_eq!(report.pending_peers, [13, 14]);
        assert_eq!(report.down_peers, [13]);
        let reported: Vec<(u64, u64, u64)> = report
            .progress
            .iter()
            .map(|peer| (peer.peer_id, peer.match_index, peer.silent_ms))
            .collect();
        assert_eq!(reported, [(12, 5_000, 0), (13, 3_975, 10_000), (14, 0, 9_000)]);
    }
    assert!(reporter.report_one(&world.local(1), NOW).is_some());

    // One more report tells placement that all replicas have caught up.
    world.local(1).view().set_replication(None);
    let last = reporter.report(&directory, NOW).reports.remove(0);
    assert!(last.progress.is_empty() && last.down_peers.is_empty());
    assert!(reporter.report(&directory, NOW).reports.is_empty());
}

#[test]
fn replica_with_apply_lag_is_reported_as_pending() {
    let world = World::new(vec![region(1, "", "")]);
    world.lead(1);
    let applied =
        |peer, at| PeerProgress { applied: Some(LogIndex(at)), ..peer_progress(peer, 5_000) };
    let peers = vec![applied(12, 3_976), applied(13, 3_975), peer_progress(14, 5_000)];
    world.set_progress(1, (5_010, 5_000), peers);
    let report = Reporter::new().report(&world.directory(), NOW).reports.remove(0);
    assert_eq!(report.pending_peers, [13], "only p13 reports an apply lag above 1024 entries");
    let reported: Vec<u64> = report.progress.iter().map(|peer| peer.applied_index).collect();
    assert_eq!((reported, report.commit_index), (vec![3_976, 3_975, 0], 5_000));
}

fn hosted(reports: &[HostedReplica]) -> Vec<u64> {
    reports.iter().map(|replica| replica.region_id).collect()
}

#[test]
fn follower_replicas_are_reported_round_robin() {
    let key = |number: u64| if number == 0 { String::new() } else { format!("{number:04}") };
    let nth_region = |number: u64| {
        let end = if number == 599 { String::new() } else { key(number + 1) };
        region(number + 1, &key(number), &end)
    };
    let world = World::new((0..600).map(nth_region).collect());
    let directory = world.directory();
    world.lead(100);
    let mut reporter = Reporter::new();
    let mut seen = BTreeSet::new();
    for (turn, count) in [256, 256, 87].into_iter().enumerate() {
        let reported = reporter.report(&directory, NOW).hosted;
        assert_eq!(reported.len(), count, "turn {turn}");
        seen.extend(hosted(&reported));
    }
    assert_eq!(seen.len(), 599, "all regions except the one led by this store");
    assert!(!seen.contains(&100));

    // Later passes are slower, but list every replica within 45 minutes at any report interval.
    let mut now = NOW;
    for (seconds, max) in [(1, 1), (10, 3), (60, 14)] {
        let (mut seen, started_at) = (BTreeSet::new(), now);
        while seen.len() < 599 {
            now = now + Duration::from_secs(seconds);
            let reported = reporter.report(&directory, now).hosted;
            assert!(reported.len() <= max, "{reported:?}");
            seen.extend(hosted(&reported));
        }
        assert!(now.since(started_at) <= Duration::from_secs(46 * 60), "{seconds} s apart");
    }
    let first = &reporter.report(&directory, now + Duration::from_secs(60)).hosted[0];
    let known = world.region(first.region_id);
    assert_eq!((first.peer_id, first.conf_ver), (known.id.0 * 10 + 1, known.epoch.conf_ver));

    // A new placement leader learns of all replicas quickly.
    reporter.restart();
    assert_eq!(reporter.report(&directory, now).hosted.len(), 256);
}

#[test]
fn leaderless_region_is_reported_by_its_follower() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    world.put(1, "a", "value");
    let local = world.local(1);
    assert_eq!(leaderless_region(&local), None, "its leader is responsive");
    local.view().set_unresponsive_since(Some(NOW));
    let reported = leaderless_region(&local).unwrap();
    assert_eq!(reported.region, Some(world.region(1).as_ref().into()));
    assert_eq!((reported.leader, reported.term, reported.approximate_keys), (None, 0, 1));
}

#[test]
fn caught_up_learner_is_reported_once() {
    let world = World::new(vec![region(1, "", "")]);
    let directory = world.directory();
    world.lead(1);
    let learner = |at, needs_snapshot| {
        world.set_progress(
            1,
            (9_000, 9_000),
            vec![PeerProgress { needs_snapshot, ..peer_progress(14, at) }],
        );
    };
    let mut reporter = Reporter::new();
    let mut reported = || {
        let reports = reporter.report(&directory, NOW).reports;
        reports.first().map(|report| report.progress[0].match_index)
    };
    learner(0, true);
    assert_eq!((reported(), reported()), (Some(0), Some(0)), "must repeat during a snapshot");
    learner(8_000, false);
    assert_eq!((reported(), reported()), (Some(8_000), None), "must not repeat without progress");
    learner(9_000, false);
    assert_eq!((reported(), reported(), reported()), (Some(9_000), None, None));
}

#[test]
fn snapshot_is_reported_with_its_bytes_and_queue_position() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    let directory = world.directory();
    world.put(1, "a", &"v".repeat(1_000));
    for id in [1, 2] {
        world.lead(id);
        let awaiting_snapshot =
            |store| PeerProgress { needs_snapshot: true, ..peer_progress(id * 10 + store, 0) };
        world.set_progress(id, (9, 9), vec![awaiting_snapshot(4), awaiting_snapshot(5)]);
    }
    let regions = Reporter::new().report(&directory, NOW).reports;
    let mut report = StoreReport { regions, ..StoreReport::default() };
    let snapshot = |group, peer, sending, (bytes, total_bytes), queue| SnapshotProgress {
        group: RegionId(group),
        peer: PeerId(peer),
        node: NodeId(4),
        sending,
        running: bytes > 0,
        bytes,
        total_bytes,
        queue_progress: queue,
    };
    add_snapshots(
        &mut report,
        &[
            snapshot(1, 14, true, (300, 900), 0),
            snapshot(1, 15, true, (0, 0), 301),
            snapshot(2, 24, true, (0, 0), 302),
            // An incoming snapshot.
            snapshot(2, 25, false, (70, 90), 0),
        ],
    );
    assert_eq!((report.snapshots_sending, report.snapshots_receiving), (1, 1));
    let reported: Vec<(u64, u64, u64, u64)> = report
        .regions
        .iter()
        .flat_map(|report| &report.progress)
        .map(|entry| {
            let (sent, total) = (entry.snapshot_sent_bytes, entry.snapshot_total_bytes);
            (entry.peer_id, sent, total, entry.snapshot_queue)
        })
        .collect();
    let size = report.regions[0].approximate_bytes;
    assert!(size > 1_000);
    // A queued snapshot is estimated at the size of its region, and at least 1 byte.
    assert_eq!(reported, [(14, 300, 900, 0), (15, 0, size, 301), (24, 0, 1, 302), (25, 0, 0, 0)]);
}

#[test]
fn a_queued_snapshot_is_not_reported_for_a_peer_that_has_caught_up() {
    let world = World::new(vec![region(1, "", "")]);
    world.lead(1);
    world.set_progress(1, (9, 9), vec![peer_progress(14, 9)]);
    let regions = Reporter::new().report(&world.directory(), NOW).reports;
    let mut report = StoreReport { regions, ..StoreReport::default() };
    let queued = SnapshotProgress {
        group: RegionId(1),
        peer: PeerId(14),
        node: NodeId(4),
        sending: true,
        running: false,
        bytes: 0,
        total_bytes: 0,
        queue_progress: 7,
    };
    add_snapshots(&mut report, &[queued]);
    assert_eq!(report.regions[0].progress[0].snapshot_total_bytes, 0);
}
