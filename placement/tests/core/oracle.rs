//! Tests that timestamps strictly increase across clock jumps, high load and failovers. The
//! *ceiling* is the replicated upper bound of all issued timestamps.

use std::time::Duration;

use proptest::prelude::*;
use quorate_consensus::time::Instant;
use quorate_placement::core::leader::oracle::{
    CEILING_AHEAD_MS, ClockReading, GrantedTimestamp, LOGICAL_PER_MS, TimestampError,
    TimestampOracle,
};
use quorate_placement::core::replicated::command::{Command, CommandOutcome};

use crate::support::TestState;

const START_MS: u64 = 1_700_000_000_000;

/// Returns a reading at which the monotonic clock and the wall clock agree.
fn at(wall_ms: u64) -> ClockReading {
    ClockReading { now: Instant::from_millis(wall_ms - START_MS + 3_600_000), wall_ms }
}

fn advance_clocks(at: &mut ClockReading, millis: u64) {
    at.now = at.now + Duration::from_millis(millis);
    at.wall_ms += millis;
}

/// Raises the ceiling and creates the oracle, as a new leader does.
fn take_over(machine: &mut TestState, at: ClockReading) -> TimestampOracle {
    let known = machine.state.counters().time_ceiling_ms;
    let ceiling_ms = TimestampOracle::first_ceiling(known, at.wall_ms);
    let CommandOutcome::Time { previous_ms, ceiling_ms } =
        machine.apply(Command::ExtendTime { ceiling_ms })
    else {
        panic!("ExtendTime did not return a timestamp ceiling")
    };
    TimestampOracle::new(previous_ms, ceiling_ms, at)
}

fn raise_ceiling(machine: &mut TestState, oracle: &mut TimestampOracle, at: ClockReading) {
    let Some(ceiling_ms) = oracle.next_ceiling(at) else { return };
    match machine.apply(Command::ExtendTime { ceiling_ms }) {
        CommandOutcome::Time { ceiling_ms, .. } => oracle.set_ceiling(ceiling_ms),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_physical_part_follows_the_clock_and_the_logical_part_counts_up() {
    let mut oracle = take_over(&mut TestState::default(), at(START_MS));
    let last_block = START_MS << 18;
    let granted = |physical_ms, logical| Ok(GrantedTimestamp { physical_ms, logical, last_block });
    assert_eq!(oracle.allocate(1, at(START_MS)), granted(START_MS, 0));
    assert_eq!(oracle.allocate(10, at(START_MS)), granted(START_MS, 10));
    assert_eq!(oracle.allocate(1, at(START_MS + 5)), granted(START_MS + 5, 0));
    let composed = oracle.allocate(1, at(START_MS + 5)).unwrap().composed();
    assert_eq!(composed, ((START_MS + 5) << 18) | 1);
}

#[test]
fn the_last_block_advances_only_with_a_block_or_a_new_leader() {
    let mut machine = TestState::default();
    let mut oracle = take_over(&mut machine, at(START_MS));
    oracle.allocate(1, at(START_MS)).unwrap();
    let block = oracle.allocate(2_048, at(START_MS + 1)).unwrap();
    assert_eq!(block.last_block, block.composed());
    assert_eq!(oracle.allocate(2_047, at(START_MS + 9)).unwrap().last_block, block.composed());
    let unreported = oracle.allocate(2_048, at(START_MS + 9)).unwrap();
    let first = take_over(&mut machine, at(START_MS)).allocate(1, at(START_MS)).unwrap();
    assert!(first.last_block > unreported.composed() && first.last_block <= first.composed());
}

#[test]
fn timestamps_stay_monotonic_if_the_clock_jumps_back() {
    let mut oracle = take_over(&mut TestState::default(), at(START_MS));
    let before = oracle.allocate(1, at(START_MS + 100)).unwrap();
    let corrected = ClockReading { wall_ms: START_MS - 3_600_000, ..at(START_MS + 100) };
    let after = oracle.allocate(1, corrected).unwrap();
    assert!(after > before);
    assert_eq!(oracle.clock_ms(corrected), START_MS + 100);
}

#[test]
fn out_of_order_clock_readings_have_no_effect() {
    let mut oracle = take_over(&mut TestState::default(), at(START_MS));
    let (earlier, later) = (at(START_MS + 10), at(START_MS + 20));
    let mut last = oracle.allocate(1, later).unwrap();
    for _ in 0..1_000 {
        for at in [earlier, later] {
            let next = oracle.allocate(1, at).unwrap();
            assert!(next > last);
            last = next;
        }
    }
    assert_eq!(oracle.clock_ms(later), START_MS + 20);
}

#[test]
fn timestamps_keep_advancing_after_a_fast_clock_is_corrected() {
    let mut machine = TestState::default();
    let hour = 3_600_000;
    let mut at = at(START_MS + hour);
    let mut oracle = take_over(&mut machine, at);
    // The clock is corrected. Then a leader whose clock was always right takes over.
    for failover in [false, true] {
        at.wall_ms = START_MS;
        if failover {
            oracle = take_over(&mut machine, at);
        }
        let started_at = oracle.clock_ms(at);
        assert!(started_at >= START_MS + hour);
        for _ in 0..10_000 {
            advance_clocks(&mut at, 1);
            raise_ceiling(&mut machine, &mut oracle, at);
            oracle.allocate(1, at).unwrap();
        }
        let passed = oracle.clock_ms(at) - started_at;
        assert!((9_800..10_000).contains(&passed), "the oracle advanced {passed} ms in 10 s");
    }
    let mut polls = 0;
    while oracle.clock_ms(at) > at.wall_ms {
        advance_clocks(&mut at, 1_000);
        polls += 1;
        raise_ceiling(&mut machine, &mut oracle, at);
        assert!(polls < 80 * 3_600, "an hour of clock skew was not absorbed within 80 hours");
    }
    assert_eq!(oracle.clock_ms(at), at.wall_ms);
}

#[test]
fn logical_overflow_advances_the_physical_time() {
    let mut oracle = take_over(&mut TestState::default(), at(START_MS));
    let max = LOGICAL_PER_MS - 1;
    assert_eq!(oracle.allocate(max, at(START_MS)).unwrap().physical_ms, START_MS);
    let next = oracle.allocate(2, at(START_MS)).unwrap();
    assert_eq!((next.physical_ms, next.logical), (START_MS + 1, 1));
}

#[test]
fn no_timestamp_is_issued_at_or_above_the_ceiling() {
    let mut machine = TestState::default();
    let mut oracle = take_over(&mut machine, at(START_MS));
    let ceiling = machine.state.counters().time_ceiling_ms;
    assert_eq!(ceiling, START_MS + CEILING_AHEAD_MS);
    let max = LOGICAL_PER_MS - 1;
    let mut last = 0;
    let refused = loop {
        match oracle.allocate(max, at(START_MS)) {
            Ok(timestamp) => last = timestamp.physical_ms,
            Err(why) => break why,
        }
    };
    assert_eq!((refused, last), (TimestampError::Ceiling, ceiling - 1));
    raise_ceiling(&mut machine, &mut oracle, at(START_MS));
    assert_eq!(oracle.allocate(1, at(START_MS)).unwrap().physical_ms, ceiling);
}

#[test]
fn the_ceiling_is_raised_when_half_of_the_headroom_is_used() {
    let oracle = take_over(&mut TestState::default(), at(START_MS));
    assert_eq!(oracle.next_ceiling(at(START_MS)), None);
    assert_eq!(oracle.next_ceiling(at(START_MS + CEILING_AHEAD_MS / 2 - 1)), None);
    let half = START_MS + CEILING_AHEAD_MS / 2;
    assert_eq!(oracle.next_ceiling(at(half)), Some(half + CEILING_AHEAD_MS));
}

#[test]
fn a_timestamp_count_out_of_range_is_refused() {
    let mut oracle = take_over(&mut TestState::default(), at(START_MS));
    for count in [0, LOGICAL_PER_MS, u64::from(u32::MAX)] {
        assert_eq!(oracle.allocate(count, at(START_MS)), Err(TimestampError::Count(count)));
    }
}

#[derive(Debug, Clone)]
enum OracleStep {
    Allocate {
        count: u64,
    },
    RaiseCeiling,
    Clock {
        millis: i64,
    },
    Failover {
        skew: i64,
    },
    /// The deposed leader serves more requests before it learns of the failover.
    Deposed {
        count: u64,
    },
}

fn steps() -> impl Strategy<Value = OracleStep> {
    prop_oneof![
        6 => (1u64..LOGICAL_PER_MS).prop_map(|count| OracleStep::Allocate { count }),
        3 => Just(OracleStep::RaiseCeiling),
        3 => (-2_000_000i64..2_000_000).prop_map(|millis| OracleStep::Clock { millis }),
        3 => (-20i64..50).prop_map(|millis| OracleStep::Clock { millis }),
        1 => (-600_000i64..600_000).prop_map(|skew| OracleStep::Failover { skew }),
        1 => (1u64..100).prop_map(|count| OracleStep::Deposed { count }),
    ]
}

proptest! {
    #[test]
    fn timestamps_are_strictly_increasing(
        steps in proptest::collection::vec(steps(), 1..200)
    ) {
        let mut machine = TestState::default();
        let mut at = at(START_MS);
        let mut oracle = take_over(&mut machine, at);
        let mut deposed: Option<TimestampOracle> = None;
        let (mut last, mut last_clock) = (0u64, 0u64);
        for step in steps {
            match step {
                OracleStep::Allocate { count } => {
                    if let Ok(timestamp) = oracle.allocate(count, at) {
                        let first = timestamp.composed() - (count - 1);
                        prop_assert!(timestamp.logical + 1 >= count);
                        prop_assert!(first > last, "{first} after {last}");
                        last = timestamp.composed();
                    }
                    let clock = oracle.clock_ms(at);
                    prop_assert!(clock >= last_clock);
                    last_clock = clock;
                }
                OracleStep::RaiseCeiling => raise_ceiling(&mut machine, &mut oracle, at),
                OracleStep::Clock { millis } => {
                    at.wall_ms = at.wall_ms.saturating_add_signed(millis);
                    at.now = Instant(at.now.0.saturating_add_signed(millis * 500_000));
                }
                OracleStep::Failover { skew } => {
                    at.wall_ms = at.wall_ms.saturating_add_signed(skew);
                    machine.state = machine.reloaded();
                    let next = take_over(&mut machine, at);
                    deposed = Some(std::mem::replace(&mut oracle, next));
                }
                OracleStep::Deposed { count } => {
                    if let Some(Ok(stale)) = deposed.as_mut().map(|old| old.allocate(count, at)) {
                        let mut probe = oracle.clone();
                        if let Ok(new) = probe.allocate(1, at) {
                            prop_assert!(stale < new, "two leaders gave overlapping timestamps");
                        }
                    }
                }
            }
        }
        // Allocation always succeeds right after the ceiling is raised.
        raise_ceiling(&mut machine, &mut oracle, at);
        prop_assert!(oracle.allocate(1, at).is_ok());
    }
}

#[test]
fn throttled_blocks_do_not_drive_the_clock_ahead() {
    // The lead that a failover leaves delays no request.
    let (mut now, lead_ms) = (at(START_MS), CEILING_AHEAD_MS);
    let mut oracle = TimestampOracle::new(START_MS + lead_ms, u64::MAX, now);
    assert_eq!(oracle.throttle(100_000, now), Duration::ZERO);
    for _ in 0..1_000 {
        assert_eq!(oracle.throttle(3, now), Duration::ZERO);
        let delay = oracle.throttle(100_000, now);
        advance_clocks(&mut now, delay.as_millis() as u64);
        assert!(oracle.allocate(100_000, now).unwrap().physical_ms < now.wall_ms + lead_ms + 60);
    }
}
