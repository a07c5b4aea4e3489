//! Tests of the spacing of a feed's rounds.

use super::*;

/// Runs rounds as early as allowed, and returns the milliseconds between them.
fn gaps(pacer: &mut Pacer, now: &mut Instant) -> [u128; 9] {
    std::array::from_fn(|_| {
        let (started_at, pause) = (*now, pacer.pause_after(*now, 0));
        *now = pause.due.max(pause.earliest);
        (*now - started_at).as_millis()
    })
}

#[test]
fn rounds_are_early_only_after_idleness() {
    let (mut pacer, mut now) = (Pacer::default(), Instant::now());
    gaps(&mut pacer, &mut now);
    assert_eq!(gaps(&mut pacer, &mut now), [10; 9]);
    now += Duration::from_secs(60);
    assert_eq!(gaps(&mut pacer, &mut now), [2, 2, 2, 2, 2, 2, 8, 10, 10]);
    pacer.on_reads(Duration::from_secs(1));
    assert_eq!(gaps(&mut pacer, &mut now), [BUSY_INTERVAL.as_millis(); 9]);
    pacer.is_low_latency = true;
    assert_eq!(gaps(&mut pacer, &mut now)[2..], [15; 7]);
}

#[test]
fn low_latency_rounds_follow_their_cost_unless_the_feed_is_stalled() {
    for (round_us, stalled_ms, expected) in
        [(100, 0, 2), (1_000, 0, 6), (100, 4, 4), (100, 900, 10)]
    {
        let mut pacer = Pacer {
            is_low_latency: true,
            stalled: Duration::from_millis(stalled_ms),
            round_time: Duration::from_micros(round_us),
            ..Pacer::default()
        };
        let mut now = Instant::now();
        let last = (0..5).map(|_| gaps(&mut pacer, &mut now)).last();
        assert_eq!(last, Some([expected; 9]));
    }
}

#[test]
fn many_quiet_feeds_read_less_often() {
    let pause_ms = |polls, random| idle_pause(polls, || random).as_millis();
    assert_eq!([pause_ms(0, 7), pause_ms(100, 7)], [200, 200]);
    assert_eq!([pause_ms(1_000, 0), pause_ms(1_000, 1_999)], [1_000, 2_999]);
    assert_eq!(pause_ms(100_000, 0), 6_000);
}
