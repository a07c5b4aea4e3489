//! Tests of the lease timers.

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
        driver.renew(1, 10, seconds);
        driver
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.ms)
    }

    fn renew(&mut self, id: i64, at: u64, seconds: u64) {
        self.timers.renew(id, Timestamp::from_u64(at), self.now() + Duration::from_secs(seconds));
    }

    /// Returns when the next lease is due.
    fn due_ms(&mut self) -> Option<u64> {
        let mut step = || {
            self.ms += 100;
            self.timers.next_due(self.now()).is_some()
        };
        (0..1_000).any(|_| step()).then_some(self.ms)
    }
}

#[test]
fn only_a_newer_renewal_restarts_a_timer() {
    for (at, due) in [(9, 5_000), (10, 5_000), (11, 5_500)] {
        let mut driver = Driver::with_lease(5);
        driver.ms = 500;
        driver.renew(1, at, 5);
        assert_eq!(driver.due_ms(), Some(due));
    }
}

#[test]
fn a_late_removal_spares_a_lease_that_was_granted_again() {
    for (at, due) in [(9, Some(5_000)), (11, None)] {
        let mut driver = Driver::with_lease(5);
        driver.timers.remove(1, Timestamp::from_u64(at));
        assert_eq!(driver.due_ms(), due);
    }
}

#[test]
fn a_lease_has_one_attempt_at_a_time_until_it_is_removed() {
    let mut driver = Driver::with_lease(5);
    assert_eq!(driver.due_ms(), Some(5_000));
    driver.timers.finish(1, Duration::ZERO, driver.now());
    assert_eq!(driver.due_ms(), Some(5_200));
    driver.timers.finish(1, Duration::from_secs(5), driver.now());
    assert_eq!(driver.due_ms(), Some(10_200));
    driver.renew(1, 11, 2);
    assert_eq!(driver.due_ms(), None);
    driver.timers.finish(1, Duration::ZERO, driver.now());
    assert!(driver.due_ms().is_some());
}

#[test]
fn leases_of_an_unavailable_region_delay_the_others_only_briefly() {
    let mut driver = Driver::with_lease(6);
    (2..2 + CONCURRENCY as i64).for_each(|id| driver.renew(id, 10, 5));
    driver.renew(99, 10, 5);
    driver.ms = 5_000;
    let now = driver.now();
    assert_eq!(std::iter::from_fn(|| driver.timers.next_due(now)).count(), CONCURRENCY);
    assert_eq!([driver.due_ms(), driver.due_ms()], [Some(6_000), Some(6_100)]);
}

#[test]
fn a_parked_lease_waits_until_it_is_resumed_or_renewed() {
    let mut driver = Driver::with_lease(5);
    assert_eq!(driver.due_ms(), Some(5_000));
    driver.timers.park(1, Timestamp::from_u64(10), driver.now());
    assert_eq!(driver.due_ms(), None);
    driver.timers.resume();
    assert_eq!([driver.due_ms(), driver.due_ms()], [Some(105_100), None]);
    driver.renew(1, 11, 2);
    driver.timers.park(1, Timestamp::from_u64(10), driver.now());
    assert_eq!(driver.due_ms(), Some(207_100));
}
