//! How long a background client, such as a backup, pauses so that others hardly notice it.
//!
//! While anybody else uses the store, the time that such a client is served is a share of that of all cores.
//! It is counted from a request to its answer, so a store that waits for its disk or for a core gives less.
//! Nothing is saved up: a burst is what others would feel.

use std::time::Duration;

use quorate_consensus::time::Instant;

/// For how long after somebody else's work the store counts as in use.
const IN_USE: Duration = Duration::from_secs(1);
/// Well below the time after which clients send a request again.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Of one stream of requests.
#[derive(Debug)]
pub(crate) struct BackgroundQuota {
    /// Hundredths of one core.
    share: u32,
    /// What others had done when it looked last.
    others: u64,
    in_use_until: Instant,
    /// Since when it is served.
    since: Option<Instant>,
    paused_until: Instant,
}

impl BackgroundQuota {
    /// For `percent` of so many cores. `others` is any count that grows with the work of others.
    pub(crate) fn new(percent: u8, cores: u32, others: u64) -> Self {
        let share = u32::from(percent).saturating_mul(cores).clamp(1, 100);
        Self { share, others, in_use_until: Instant(0), since: None, paused_until: Instant(0) }
    }

    /// Requests are taken.
    pub(crate) fn began(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    /// Answers leave; with `more`, others are yet to come.
    pub(crate) fn answered(&mut self, now: Instant, others: u64, more: bool) {
        if std::mem::replace(&mut self.others, others) < others {
            self.in_use_until = now + IN_USE;
        }
        let since = std::mem::replace(&mut self.since, more.then_some(now));
        if let Some(since) = since.filter(|_| now < self.in_use_until) {
            let pause = now.since(since) * (100 - self.share) / self.share;
            self.paused_until = (self.paused_until.max(now) + pause).min(now + LONGEST_PAUSE);
        }
    }

    /// How long it is until further requests are taken.
    pub(crate) fn pause(&self, now: Instant) -> Duration {
        self.paused_until.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause in milliseconds after a request that is served from one moment to another.
    fn serve(quota: &mut BackgroundQuota, (from, to): (u64, u64), others: u64) -> u128 {
        quota.began(Instant::from_millis(from));
        quota.answered(Instant::from_millis(to), others, false);
        quota.pause(Instant::from_millis(to)).as_millis()
    }

    #[test]
    fn it_keeps_to_its_share_while_others_are_there_and_no_longer() {
        let quota = &mut BackgroundQuota::new(5, 2, 70);
        assert_eq!(serve(quota, (10, 12), 70), 0, "nobody else");
        assert_eq!(serve(quota, (12, 14), 71), 18);
        assert_eq!(serve(quota, (900, 901), 71), 9, "idle time is not saved up");
        assert_eq!(serve(quota, (1_020, 1_022), 71), 0, "they have gone");
        assert_eq!(serve(quota, (2_000, 60_000), 72), 500, "a standstill is not paid for in full");
    }

    #[test]
    fn a_share_of_a_whole_core_never_pauses_and_none_is_not_nothing() {
        assert_eq!(serve(&mut BackgroundQuota::new(5, 32, 0), (1, 9), 1), 0);
        assert_eq!(serve(&mut BackgroundQuota::new(255, u32::MAX, 0), (1, 9), 1), 0);
        assert_eq!(serve(&mut BackgroundQuota::new(0, 2, 0), (1, 2), 1), 99);
    }

    #[test]
    fn requests_that_overlap_count_once() {
        let quota = &mut BackgroundQuota::new(10, 1, 0);
        quota.began(Instant::from_millis(10));
        quota.answered(Instant::from_millis(11), 1, true);
        assert_eq!(serve(quota, (12, 13), 1), 25, "3 ms of 30, from 10 on, of which 2 are waited");
    }
}
