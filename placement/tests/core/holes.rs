//! Tests that the status reports a hole in the region tree (keys that no known region covers) only
//! if it lasts.

use quorate_placement::core::health::holes::{KEYS_WITHOUT_REGION, REPORT_HOLE_AFTER};
use quorate_placement::core::leader::Leader;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::{KeyRange, Region, StoreId, Term};

use crate::support::{TestState, initialize, region, report, seconds, status_led_by};

const REPORT_AFTER_SECS: u64 = REPORT_HOLE_AFTER.as_secs();

struct Placement {
    machine: TestState,
    leader: Leader,
    second: u64,
}

impl Placement {
    fn of(machine: TestState) -> Self {
        let leader = Leader::new(Term(1), &machine.state, seconds(0));
        Self { machine, leader, second: 0 }
    }

    fn new() -> Self {
        Self::of(TestState::active(3))
    }

    fn report_region(&mut self, region: &Region) {
        let store = self.machine.state.stores()[&StoreId(1)].clone();
        let report = report(1, false, vec![status_led_by(region, 1, 6)]);
        assert_eq!(self.leader.handle_report(&store, report, seconds(self.second)).stale, 0);
    }

    /// Reports that the first region was split and now starts at `start`.
    fn split(&mut self, start: &str, version: u64) {
        let mut first = self.machine.state.initial_regions().unwrap()[0].clone();
        first.range = KeyRange::new(start.as_bytes().to_vec(), first.range.end);
        first.epoch.version = version;
        self.report_region(&first);
    }

    /// Advances `count` seconds and returns the status message about holes, if any.
    fn condition_after(&mut self, count: u64) -> Option<String> {
        for _ in 0..count {
            self.second += 1;
            self.leader.tick(&self.machine.state, seconds(self.second));
        }
        let all = self.leader.conditions(seconds(self.second));
        all.into_iter().find(|it| it.kind == KEYS_WITHOUT_REGION).map(|it| it.text)
    }
}

fn keys(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::new(start, end)
}

#[test]
fn a_lasting_hole_is_reported_until_it_is_filled() {
    let mut placement = Placement::new();
    assert_eq!(placement.condition_after(2 * REPORT_AFTER_SECS), None);
    placement.split("m", 2);
    assert_eq!(placement.condition_after(REPORT_AFTER_SECS), None);
    let text = placement.condition_after(1).unwrap();
    assert!(text.contains(&format!("keys {}:", keys("", "m"))), "{text}");
    assert!(text.contains("`quorate recover plan`"), "{text}");

    placement.report_region(&region(40, "c", "f", 2));
    let text = placement.condition_after(1).unwrap();
    assert!(text.contains(&format!("keys {}, {}:", keys("", "c"), keys("f", "m"))), "{text}");
    placement.report_region(&region(41, "", "c", 2));
    placement.report_region(&region(42, "f", "m", 2));
    assert_eq!(placement.condition_after(1), None);
}

#[test]
fn transient_holes_from_splits_are_not_reported() {
    let mut placement = Placement::new();
    let mut start = String::new();
    for version in 2..2 * REPORT_AFTER_SECS {
        let boundary = format!("k{version:03}");
        placement.split(&boundary, version);
        assert_eq!(placement.condition_after(2), None);
        placement.report_region(&region(100 + version, &start, &boundary, version));
        start = boundary;
    }
}

#[test]
fn only_the_first_holes_are_named() {
    let mut placement = Placement::new();
    placement.split("m", 2);
    for (id, start, end) in [(40, "a", "b"), (41, "c", "d"), (42, "e", "f"), (43, "g", "h")] {
        placement.report_region(&region(id, start, end, 2));
    }
    let text = placement.condition_after(REPORT_AFTER_SECS + 1).unwrap();
    assert!(text.contains(&format!("{} and 2 more:", keys("d", "e"))), "{text}");
}

#[test]
fn a_hole_may_reach_to_the_end_of_all_keys() {
    let mut placement = Placement::new();
    let mut lower = region(40, "", "", 2);
    lower.range.end = [SENTINEL_START, b"m".as_slice()].concat().into();
    placement.report_region(&lower);
    let text = placement.condition_after(REPORT_AFTER_SECS + 1).unwrap();
    assert!(text.contains(&KeyRange::new(lower.range.end, "").to_string()), "{text}");
}

#[test]
fn time_in_which_the_leader_did_not_run_does_not_count() {
    let mut placement = Placement::new();
    placement.split("m", 2);
    assert_eq!(placement.condition_after(1), None);
    placement.second += 10 * REPORT_AFTER_SECS;
    assert_eq!(placement.condition_after(1), None);
}

#[test]
fn a_cluster_that_waits_for_its_stores_has_no_hole() {
    let mut machine = TestState::default();
    machine.apply(initialize(77, 3));
    assert_eq!(Placement::of(machine).condition_after(2 * REPORT_AFTER_SECS), None);
}
