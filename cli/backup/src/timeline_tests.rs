//! Tests of the backups and segments that a prune retains.

use super::*;

/// Returns logs that cover these periods in milliseconds, with a base every 10 ms.
fn timeline(logs: &[(u64, u64)]) -> Timeline {
    let mut timeline = Timeline::default();
    for &(from, until) in logs {
        let mut last = SegmentName::origin(1, Tso::of_ms(from));
        for at in (from + 1..=until).map(Tso::of_ms) {
            last = last.next(at.next(), at);
            timeline.segments.insert(last.sealed_ts, last);
        }
        timeline.bases.extend((from..until).step_by(10).map(|ms| BaseBackup {
            name: ms.to_string(),
            snapshot_ts: Tso::of_ms(ms),
            finished_ts: Tso::of_ms(ms + 3),
        }));
    }
    timeline
}

#[test]
fn every_time_of_the_kept_period_stays_restorable_and_older_bases_expire() {
    let before = timeline(&[(10, 35), (40, 42), (50, 75)]);
    for keep_ms in 0..=75 {
        let keep = Duration::from_millis(keep_ms);
        let bases = before.bases_within(keep, Tso::MAX).into_iter().cloned().collect();
        let mut after = Timeline { bases, ..before.clone() };
        let trim = after.plan_trim(Some(keep), Tso::MAX).expect("the log has segments");
        after.floor = trim.floor;
        after.segments.retain(|_, segment| !trim.segments.contains(segment));
        for at in (75 - keep_ms..=75).map(Tso::of_ms) {
            let base = |timeline: &Timeline| timeline.plan(at, None).map(|plan| plan.base);
            assert_eq!(base(&after), base(&before), "keeping {keep:?}");
        }
        assert!(after.bases.iter().all(|it| it.finished_ts.physical_ms() + 10 + keep_ms > 75));
    }
}

#[test]
fn no_trim_deletes_the_last_restorable_time_whichever_segment_is_damaged() {
    let intact = timeline(&[(10, 35)]);
    for (segment, keep_ms) in intact.segments.values().flat_map(|it| [(it, 0), (it, 10)]) {
        let mut before = intact.clone();
        before.discard(segment);
        assert!(before.missing_segments().is_empty());
        let bases = before.newest_bases().cloned().collect();
        let mut after = Timeline { bases, ..before.clone() };
        let trim = after.plan_trim(Some(Duration::from_millis(keep_ms)), Tso::MAX).unwrap();
        after.floor = trim.floor;
        after.segments.retain(|_, segment| !trim.segments.contains(segment));
        assert!(before.latest(None).is_some());
        assert_eq!(after.latest(None), before.latest(None), "without {segment:?}");
    }
}
