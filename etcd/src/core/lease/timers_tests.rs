//! Tests of the lease timers.

use proptest::prelude::*;

use super::*;

/// Drives timers with times in milliseconds.
struct Driver {
    timers: Timers,
    start: Instant,
    ms: u64,
}

impl Driver {
    /// Starts with lease 1, renewed at timestamp 10.
    fn with_lease(seconds: u64) -> Self {
        let mut driver = Self { timers: Timers::default(), start: crate::time_origin(), ms: 0 };
        driver.step(0);
        driver.renew(10, seconds);
        driver
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.ms)
    }

    fn renew(&mut self, at: u64, seconds: u64) {
        self.timers.renew(1, Timestamp::from_u64(at), Duration::from_secs(seconds), self.now());
    }

    /// Lets the feed advance after `ms`, and returns whether the lease is due.
    fn step(&mut self, ms: u64) -> bool {
        self.ms += ms;
        assert_eq!(self.timers.next_due(self.now()), None, "fired without progress");
        self.timers.on_progress(self.now());
        self.timers.next_due(self.now()).is_some()
    }

    /// Returns when the lease is due if the feed advances every `ms`.
    fn due_ms(&mut self, ms: u64) -> Option<u64> {
        (0..100_000).any(|_| self.step(ms)).then_some(self.ms)
    }
}

#[test]
fn only_a_newer_renewal_restarts_a_timer() {
    for (at, due) in [(9, 5_000), (10, 5_000), (11, 5_500)] {
        let mut driver = Driver::with_lease(5);
        driver.step(500);
        driver.renew(at, 5);
        assert_eq!(driver.due_ms(100), Some(due));
    }
}

#[test]
fn a_late_removal_spares_a_lease_that_was_granted_again() {
    for (at, due) in [(9, Some(5_000)), (11, None)] {
        let mut driver = Driver::with_lease(5);
        driver.timers.remove(1, Timestamp::from_u64(at));
        assert_eq!(driver.due_ms(100), due);
    }
}

#[test]
fn clients_get_time_to_renew_after_an_outage() {
    for (ttl, outage, due) in [(5, 90_000, 95_000), (600, 590_000, 650_000), (600, 9_000, 600_000)]
    {
        let mut driver = Driver::with_lease(ttl);
        assert!(!driver.step(outage));
        assert_eq!(driver.due_ms(100), Some(due));
    }
}

#[test]
fn constant_stalls_do_not_keep_a_lease() {
    assert_eq!(Driver::with_lease(5).due_ms(1_000), Some(20_000));
}

#[test]
fn a_lease_has_one_attempt_at_a_time_until_it_is_removed() {
    let mut driver = Driver::with_lease(5);
    assert_eq!(driver.due_ms(100), Some(5_000));
    driver.timers.finish(1, false, driver.now());
    assert_eq!(driver.due_ms(100), Some(5_500));
    driver.timers.finish(1, true, driver.now());
    assert_eq!(driver.due_ms(100), Some(10_500));
    assert_eq!(driver.due_ms(100), None);
}

proptest! {
    #[test]
    fn a_timer_is_never_early_and_boundedly_late(
        steps in prop::collection::vec((0..2_000_u64, prop::bool::weighted(0.05)), 200),
    ) {
        let (mut driver, mut renewed_ms) = (Driver::with_lease(3), 0);
        for (at, (ms, renews)) in (11..).zip(steps) {
            if driver.step(ms) {
                prop_assert!(driver.ms >= renewed_ms + 3_000);
                break;
            }
            prop_assert!(driver.ms < renewed_ms + 4 * (3_000 + 2_000));
            if renews {
                driver.renew(at, 3);
                renewed_ms = driver.ms;
            }
        }
    }
}
