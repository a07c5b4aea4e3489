//! Tests that placement's clock follows a majority of the members' wall clocks.

use quorate_placement::core::driver::requests::resilience::MeasureResilience;
use quorate_placement::core::driver::requests::tso::Timestamps;
use quorate_placement::core::health::clocks::{CLOCK_WRONG, TIME_AHEAD};
use quorate_proto::StoreId;

use super::TestClock::{Ahead, Down};
use super::*;

const HOUR: i64 = 3_600_000;
const MONTH: i64 = 720 * HOUR;
const RIGHT: TestClock = Ahead(0);

/// Returns how far a new timestamp is ahead of the true time.
fn lead(node: &mut TestMember) -> i64 {
    node.request(Timestamps::new(vec![1])).unwrap()[0].physical_ms as i64
        - node.clock.wall_ms as i64
}

fn conditions(node: &mut TestMember) -> Vec<String> {
    let all = node.request(MeasureResilience::default()).unwrap().status.unwrap().conditions;
    let of_clocks = all.iter().filter(|it| [CLOCK_WRONG, TIME_AHEAD].contains(&it.kind.as_str()));
    of_clocks.map(|it| format!("{} {}", it.process, it.text)).collect()
}

/// Starts a member on `state`, `after_ms` after the start of the test, and elects it at once.
fn start(state: ClusterState, after_ms: i64, clocks: [TestClock; 3]) -> TestMember {
    let mut node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    (node.state, node.wall_clocks) = (state, clocks);
    node.clock.wall_ms += after_ms as u64;
    node.elect(7);
    node
}

/// Returns each way in which one clock is wrong, with the member's index.
fn one_wrong() -> impl Iterator<Item = (usize, [TestClock; 3])> {
    [8 * HOUR, -8 * HOUR, -(START_MS as i64)].into_iter().flat_map(|by| {
        (0..3).map(move |at| (at, [0, 1, 2].map(|it| if it == at { Ahead(by) } else { RIGHT })))
    })
}

#[test]
fn clocks_that_are_wrong_in_turn_are_named_and_ignored() {
    let mut node = TestMember::leader(6);
    for (wrong, clocks) in one_wrong() {
        node.wall_clocks = clocks;
        node.advance(10_000);
        assert_eq!(lead(&mut node), 0, "{clocks:?}");
        let [named] = conditions(&mut node).try_into().unwrap();
        assert!(named.starts_with(&format!("placement-{} has a clock", wrong + 1)), "{named}");
    }
    node.wall_clocks = [RIGHT; 3];
    node.advance(1_000);
    assert!(conditions(&mut node).is_empty());
}

#[test]
fn a_bootstrap_and_a_start_after_a_month_use_the_majoritys_time_without_delay() {
    for (_, clocks) in one_wrong() {
        let mut state = ClusterState::default();
        for after_ms in [0, MONTH] {
            let mut node = start(state, after_ms, clocks);
            assert!(node.driver.is_leader());
            assert_eq!(lead(&mut node), 0, "{clocks:?}");
            state = node.state;
        }
    }
}

#[test]
fn time_keeps_its_rate_through_an_election_with_one_clock_wrong_and_one_missing() {
    for (_, [own, other, _]) in one_wrong() {
        let mut node = TestMember::leader(6);
        node.wall_clocks = [own, other, Down];
        node.advance(5_000);
        node.elect(7);
        assert!(node.driver.is_leader());
        node.advance(240_000);
        assert_eq!(lead(&mut node), 0, "{own:?} {other:?}");
    }
}

#[test]
fn a_start_without_agreement_resumes_at_the_ceiling_and_catches_up_later() {
    for clocks in [[RIGHT, Ahead(-MONTH), Down], [Ahead(MONTH), Down, Down]] {
        let mut node = start(TestMember::leader(6).state, HOUR, clocks);
        node.advance(240_000);
        assert!((0..=3_000).contains(&(lead(&mut node) + HOUR)), "{clocks:?}");
        assert!(!conditions(&mut node).is_empty());
        node.wall_clocks = [clocks[0], RIGHT, RIGHT];
        node.advance(1_000);
        assert_eq!(lead(&mut node), 0);
        let event_ms = node.driver.leader_state().unwrap().time_ms(node.clock.now);
        assert_eq!(event_ms, node.clock.wall_ms);
    }
}

#[test]
fn time_jumps_as_far_as_a_majority_and_a_remaining_lead_is_reported() {
    let mut node = TestMember::leader(6);
    node.wall_clocks = [RIGHT, Ahead(MONTH), Ahead(8 * HOUR)];
    node.advance(1_000);
    assert_eq!(lead(&mut node), 8 * HOUR);
    node.wall_clocks = [RIGHT; 3];
    node.advance(1_000);
    let expected = "placement issues timestamps 8 h ahead of its members' clocks";
    assert_eq!(conditions(&mut node), [expected]);
}

#[test]
fn repeated_elections_do_not_push_time_ahead() {
    let mut node = TestMember::leader(6);
    for term in 7..100 {
        node.view.set_leader(Term(term), None);
        node.advance(500);
        node.elect(term);
        node.advance(term * 20);
        let lead_ms = lead(&mut node);
        assert!((0..=6_000).contains(&lead_ms), "{lead_ms} ms ahead in term {term}");
    }
}

#[test]
fn a_stores_wrong_clock_is_named_but_a_delayed_reading_is_not() {
    let mut node = TestMember::leader(6);
    let mut report = |after_ms, ahead_ms| {
        node.advance(after_ms);
        let wall_ms = node.clock.wall_ms.saturating_add_signed(ahead_ms);
        node.driver.record_store_clock(StoreId(1), wall_ms, node.clock.now);
        conditions(&mut node).concat()
    };
    assert_eq!(report(500, HOUR), "s1 has a clock 1 h ahead of placement's majority");
    assert_eq!(report(500, -HOUR), "s1 has a clock 1 h behind placement's majority");
    assert_eq!(report(20_000, -19_500), "");
}
