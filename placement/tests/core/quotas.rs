//! Tests of the verdicts of quotas, and of their replicated state.

use quorate_placement::core::cluster::tree::{RegionStats, RegionStatus, RegionTree};
use quorate_placement::core::leader::quotas::Usage;
use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement::{Quota, QuotaKeys, QuotaUpdate};

use crate::support::{TestState, region, status_led_by};

/// A limit of 1,000 bytes for the keys from `b` to `c`.
fn quota(is_exceeded: bool) -> Quota {
    let keys = Some(QuotaKeys { prefix: "b".into(), ..QuotaKeys::default() });
    Quota { keys, limit_bytes: 1_000, is_exceeded, ..Quota::default() }
}

fn measured(bytes: u64, unconfirmed_bytes: u64) -> RegionStats {
    RegionStats { bytes, unconfirmed_bytes, ..RegionStats::default() }
}

fn verdict(is_exceeded: bool, regions: &[(&str, &str, RegionStats)]) -> Quota {
    verdict_of(&quota(is_exceeded), regions)
}

fn verdict_of(quota: &Quota, regions: &[(&str, &str, RegionStats)]) -> Quota {
    let mut tree = RegionTree::default();
    for (id, (start, end, stats)) in (1..).zip(regions) {
        let status = status_led_by(&region(id, start, end, 1), 1, 1);
        tree.insert(RegionStatus { stats: *stats, ..status }).unwrap();
    }
    Usage::counted(quota, &tree).judge(quota)
}

/// Returns whether writes are refused, and whether a scan is wanted.
fn judge(is_exceeded: bool, regions: &[(&str, &str, RegionStats)]) -> (bool, bool) {
    let verdict = verdict(is_exceeded, regions);
    (verdict.is_exceeded, verdict.needs_scan)
}

#[test]
fn a_verdict_changes_only_once_scans_have_confirmed_the_size() {
    for (was_exceeded, second, expected) in [
        (false, measured(499, 3), (false, false)),
        // The sample may have missed some of the growth.
        (false, measured(399, 400), (false, false)),
        (false, measured(400, 400), (false, true)),
        (false, measured(500, 1), (false, true)),
        (false, RegionStats { is_unmeasured: true, ..measured(900, 0) }, (false, true)),
        (false, measured(500, 0), (true, false)),
        (false, measured(900, 400), (true, false)),
        (true, measured(500, 400), (true, false)),
        (true, measured(499, 1), (true, true)),
        (true, measured(499, 0), (false, false)),
    ] {
        let regions = [("b", "bm", measured(500, 0)), ("bm", "c", second)];
        assert_eq!(judge(was_exceeded, &regions), expected, "{was_exceeded} {second:?}");
    }
}

#[test]
fn a_region_that_is_unknown_or_unmeasured_lifts_no_refusal() {
    let (first, guess) =
        (("b", "bm", measured(1, 0)), RegionStats { is_unmeasured: true, ..measured(0, 0) });
    assert!(judge(true, &[first]).0);
    assert!(judge(true, &[first, ("bm", "c", guess)]).0);
    assert!(!judge(true, &[first, ("bm", "c", measured(0, 0))]).0);
}

#[test]
fn old_versions_decide_nothing_for_a_quota_on_live_data() {
    for (was_exceeded, live_bytes, unconfirmed_live_bytes, expected) in [
        (false, 799, Some(0), "ok"),
        (false, 999, Some(0), "warns"),
        (false, 1_000, Some(1), "warns, scans"),
        (false, 1_000, None, "ok, scans"),
        (false, 1_000, Some(0), "refuses"),
        (true, 999, Some(1), "refuses, scans"),
        (true, 0, None, "refuses, scans"),
        (true, 500, Some(499), "ok"),
    ] {
        let stats = RegionStats { live_bytes, unconfirmed_live_bytes, ..measured(90_000, 80_000) };
        let quota = Quota { limits_live_data: true, ..quota(was_exceeded) };
        let verdict = verdict_of(&quota, &[("b", "c", stats)]);
        let state = match (verdict.is_exceeded, verdict.is_nearly_full) {
            (true, _) => "refuses",
            (false, true) => "warns",
            (false, false) => "ok",
        };
        let scans = if verdict.needs_scan { ", scans" } else { "" };
        assert_eq!(format!("{state}{scans}"), expected, "{was_exceeded} {stats:?}");
        assert!(verdict.limits_live_data);
    }
}

#[test]
fn a_guessed_size_raises_no_warning_and_hides_none() {
    let guess = ("bm", "c", RegionStats { is_unmeasured: true, ..measured(9_000, 0) });
    let warns = |first| verdict(false, &[("b", "bm", first), guess]).is_nearly_full;
    assert_eq!([measured(799, 0), measured(800, 800)].map(warns), [false, true]);
}

#[test]
fn the_keys_of_a_neighbour_cause_no_refusal() {
    assert_eq!(judge(false, &[("a", "c", measured(9_000, 0))]), (false, false));
}

#[test]
fn a_verdict_is_durable_and_does_not_undo_a_later_change() {
    let machine = &mut TestState::at_version(KNOWN_VERSION, 1);
    let put = |quota, if_revision| {
        Command::UpdateQuotas(QuotaUpdate { put: vec![quota], if_revision, ..Default::default() })
    };
    assert_eq!(machine.apply(put(quota(false), 0)), CommandOutcome::Done);
    assert_eq!(machine.apply(put(quota(true), 1)), CommandOutcome::Done);
    assert_eq!(machine.reloaded().quotas().quotas, [quota(true)]);
    let remove = Vec::from_iter(quota(true).keys);
    machine.apply(Command::UpdateQuotas(QuotaUpdate { remove, ..Default::default() }));
    assert!(matches!(machine.apply(put(quota(false), 2)), CommandOutcome::Refused(_)));
    assert_eq!(machine.reloaded().quotas().quotas, []);
}
