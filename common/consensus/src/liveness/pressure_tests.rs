//! Tests of write pressure reports (how close an engine is to a write stall) and of overload
//! detection.

use super::*;

const NODE: NodeId = NodeId(2);

/// Records a report at `seconds`, and returns the resulting load.
fn report(pressures: &mut NodePressures, seconds: u64, percent: u8) -> WriteLoad {
    let now = Instant::from_millis(seconds * 1_000);
    pressures.forget_silent(now);
    pressures.record(NODE, Pressure(percent), now);
    pressures.load(NODE, now)
}

#[test]
fn heartbeats_carry_only_nonzero_pressure() {
    let plain = Beat::default();
    let mut heartbeat = plain.clone();
    Pressure::NONE.attach(&mut heartbeat);
    assert_eq!((&heartbeat, Pressure::reported_by(&heartbeat)), (&plain, Pressure::NONE));
    Pressure(40).attach(&mut heartbeat);
    assert_eq!(Pressure::reported_by(&heartbeat), Pressure(40));
    // Excessive values are capped.
    heartbeat.write_pressure = u64::MAX;
    assert_eq!(Pressure::reported_by(&heartbeat), Pressure::MAX);
}

#[test]
fn only_an_uninterrupted_stall_is_overload() {
    let pressures = &mut NodePressures::default();
    for (seconds, percent) in [(1, 100), (10, 120), (11, 99), (12, 100), (21, 100)] {
        assert_eq!(report(pressures, seconds, percent), WriteLoad::Paced(Pressure(percent)));
    }
    assert_eq!(report(pressures, 22, 100), WriteLoad::Overloaded(Pressure(100)));
    assert_eq!(report(pressures, 23, 50), WriteLoad::Overloaded(Pressure(50)));
    assert_eq!(report(pressures, 24, 49), WriteLoad::Paced(Pressure(49)));
    assert!(!pressures.is_empty());
    assert_eq!(report(pressures, 25, 0), WriteLoad::Paced(Pressure::NONE));
    assert!(pressures.is_empty());
}

#[test]
fn reports_expire_but_overload_outlasts_a_short_silence() {
    let pressures = &mut NodePressures::default();
    report(pressures, 1, 100);
    report(pressures, 11, 100);
    assert_eq!(pressures.load(NODE, Instant::from_millis(13_000)), WriteLoad::Unknown);
    assert_eq!(report(pressures, 40, 100), WriteLoad::Overloaded(Pressure(100)));
    pressures.forget_silent(Instant::from_millis(100_000));
    assert!(pressures.is_empty());
}
