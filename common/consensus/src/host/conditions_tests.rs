//! Tests the thresholds at which host fault conditions, such as a full disk, start and end.

use super::*;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Feeds the next sample and returns the kinds of the resulting incidents (one-time reports).
fn observe_after(detector: &mut FaultDetector, gap: Duration, sample: MachineSample) -> String {
    detector.observe(MachineSample { now: detector.last().now + gap, ..sample });
    let kinds: Vec<String> = detector.incidents().into_iter().map(|it| it.kind).collect();
    detector.acknowledge_incidents(u64::MAX);
    kinds.join(" ")
}

fn disk(capacity: u64, available: u64) -> MachineSample {
    MachineSample { space: Some(Space { capacity, available }), ..MachineSample::default() }
}

fn progress_at(at: u64) -> MachineSample {
    MachineSample { last_progress: Some(Instant(at)), ..MachineSample::default() }
}

fn wall(offset_ms: i64) -> MachineSample {
    MachineSample { wall_offset_ms: Some(offset_ms), ..MachineSample::default() }
}

#[test]
fn disk_full_condition_has_hysteresis() {
    let mut detector = FaultDetector::new(GIB);
    for (free_mib, expected, takes_snapshot, reclaims) in [
        (2_048, "", true, false),
        (1_024, "", false, false),
        (1_023, "disk-full", false, true),
        (1_279, "", false, true),
        (100, "", false, false),
        (1_280, "disk-full-ended", true, false),
        (1_200, "", true, false),
    ] {
        assert_eq!(
            observe_after(&mut detector, SAMPLE_INTERVAL, disk(16_000 * GIB, free_mib * MIB)),
            expected
        );
        assert_eq!(detector.has_space_for(96 * MIB), takes_snapshot, "{free_mib}");
        assert_eq!(detector.should_reclaim(), reclaims, "{free_mib}");
        assert_eq!(observe_after(&mut detector, SAMPLE_INTERVAL, MachineSample::default()), "");
    }
}

#[test]
fn a_full_disk_takes_a_snapshot_only_if_it_fits_and_clearly_frees_space() {
    let mut detector = FaultDetector::new(GIB);
    detector.observe(disk(100 * GIB, 600 * MIB));
    assert_eq!(detector.disk_level(), DiskLevel::Full);
    assert!(detector.gains_space_from(10 * MIB, 96 * MIB, 10 * MIB));
    assert!(!detector.gains_space_from(90 * MIB, 96 * MIB, 90 * MIB));
    assert!(!detector.gains_space_from(10 * MIB, 96 * MIB, 400 * MIB));
    detector.observe(disk(100 * GIB, 500 * MIB));
    assert_eq!(detector.disk_level(), DiskLevel::Critical);
}

#[test]
fn a_needed_replica_gets_half_of_the_reserve_and_logs_a_part_of_the_rest() {
    let mut detector = FaultDetector::new(GIB);
    detector.observe(disk(100 * GIB, 10 * GIB));
    assert_eq!(detector.log_budget(), Some(2 * GIB));
    detector.observe(disk(100 * GIB, 600 * MIB));
    assert_eq!(detector.log_budget(), Some(128 * MIB));
    assert!(detector.fits_reserve(88 * MIB) && !detector.fits_reserve(89 * MIB));
}

#[test]
fn a_disk_without_free_inodes_is_full() {
    let mut detector = FaultDetector::new(GIB);
    for (available, expected, level) in [
        (256, "", DiskLevel::HasSpace),
        (255, "disk-full", DiskLevel::Full),
        (0, "", DiskLevel::Critical),
        (319, "", DiskLevel::Full),
        (320, "disk-full-ended", DiskLevel::HasSpace),
    ] {
        let inodes = Some(Space { capacity: 1 << 20, available });
        let sample = MachineSample { inodes, ..disk(100 * GIB, 50 * GIB) };
        assert_eq!(observe_after(&mut detector, SAMPLE_INTERVAL, sample), expected);
        assert_eq!(detector.disk_level(), level);
    }
}

#[test]
fn small_disks_and_disks_of_unknown_size_are_usable() {
    for (reserve, sample) in [(GIB, disk(GIB, 300 * MIB)), (GIB, disk(0, 0)), (0, disk(GIB, MIB))] {
        let mut detector = FaultDetector::new(reserve);
        assert_eq!(observe_after(&mut detector, SAMPLE_INTERVAL, sample), "");
        assert!(detector.has_space_for(MIB));
    }
}

#[test]
fn one_successful_fsync_does_not_end_a_stall() {
    let mut detector = FaultDetector::default();
    let mut stall_for = |at, samples| -> String {
        (0..samples)
            .map(|_| observe_after(&mut detector, SAMPLE_INTERVAL, progress_at(at)))
            .collect()
    };
    assert_eq!(stall_for(1, STALLED_SAMPLES), "");
    assert_eq!(stall_for(1, 1), "disk-stalled");
    (2..10).for_each(|at| assert_eq!(stall_for(at, 2 * STALLED_SAMPLES), ""));
    assert_eq!([10, 11, 12, 13].map(|at| stall_for(at, 1)), ["", "", "", "disk-stalled-ended"]);
}

#[test]
fn a_pause_is_neither_a_disk_stall_nor_a_clock_jump() {
    let mut detector = FaultDetector::default();
    let sample = MachineSample { wall_offset_ms: Some(7), ..progress_at(1) };
    for (seconds, expected) in [(9_999, ""), (9, ""), (9, ""), (600, "process-paused"), (1, "")] {
        assert_eq!(observe_after(&mut detector, Duration::from_secs(seconds), sample), expected);
    }
    assert_eq!((detector.conditions(), detector.pauses), (Vec::new(), 1));
}

#[test]
fn a_clock_may_drift_but_not_jump() {
    let mut detector = FaultDetector::default();
    (0..=100).for_each(|step| detector.observe(wall(step * 20)));
    for sample in [MachineSample::default(), wall(62_000), wall(61_000)] {
        detector.observe(sample);
    }
    let [ahead, back] = &detector.incidents()[..] else { panic!("{detector:?}") };
    assert!(ahead.text.contains("ahead by 60 s") && back.text.contains("back by 1 s"));
}

#[test]
fn descriptors_low_condition_has_hysteresis() {
    let mut detector = FaultDetector::default();
    let steps = [(896, ""), (897, "descriptors-low"), (2_000, ""), (769, "")];
    for (open, expected) in steps.into_iter().chain([(768, "descriptors-low-ended")]) {
        let descriptors = Some(Descriptors { open, limit: 1_024 });
        let sample = MachineSample { descriptors, ..MachineSample::default() };
        assert_eq!(observe_after(&mut detector, SAMPLE_INTERVAL, sample), expected);
    }
}

#[test]
fn the_newest_incidents_stay_queued_until_acknowledged() {
    let mut detector = FaultDetector::default();
    (0..=100).for_each(|step| detector.observe(wall(step * 1_000)));
    assert_eq!(detector.incidents().len(), MAX_INCIDENTS);
    detector.acknowledge_incidents(98);
    assert!(detector.incidents().iter().map(|it| it.number).eq([99, 100]));
}

#[test]
fn peer_disk_full_ends_on_free_space_or_heartbeat_timeout() {
    let mut full = FullDisks::default();
    let mut on_heartbeat = |node, is_full, millis| {
        full.update(NodeId(node), is_full, Instant::from_millis(millis));
        full.nodes().into_iter().map(|node| node.0).collect::<Vec<_>>()
    };
    assert_eq!(on_heartbeat(2, true, 0), [2]);
    assert_eq!(on_heartbeat(3, true, 100), [2, 3]);
    assert_eq!(on_heartbeat(3, false, 4_900), [2]);
    assert_eq!(on_heartbeat(1, false, 5_000), [0; 0]);
}
