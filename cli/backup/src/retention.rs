//! Decides which backups a retention policy keeps. Does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use quorate_proto::Tso;

use crate::change_log::show_time;

const DAY_MS: u64 = 86_400_000;

/// The retention rules. A backup is kept if any rule keeps it, or if there is no rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Retention {
    /// Keeps this many of the newest backups of each cluster.
    pub last: Option<NonZeroUsize>,
    /// Keeps the backups that are at most this much older than their cluster's newest.
    pub within: Option<Duration>,
    /// Keeps the newest backup of each of this many days (UTC) that have a backup.
    pub daily: Option<NonZeroUsize>,
    /// Like `daily`, for weeks that begin on Monday.
    pub weekly: Option<NonZeroUsize>,
    /// Like `daily`, for calendar months.
    pub monthly: Option<NonZeroUsize>,
}

impl Retention {
    /// Returns the backups that no rule keeps. A backup is a cluster id and a time in Unix
    /// milliseconds. Every rule keeps the newest backup of each cluster.
    pub(crate) fn expired(
        &self,
        backups: &BTreeSet<(u64, u64)>,
        now_ms: u64,
    ) -> BTreeSet<(u64, u64)> {
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for &(cluster, ms) in backups.iter().rev() {
            clusters.entry(cluster).or_default().push(ms);
        }
        let mut expired = BTreeSet::new();
        for (cluster, times) in clusters {
            let kept = self.kept(&times, now_ms);
            expired.extend(times.iter().filter(|ms| !kept.contains(ms)).map(|ms| (cluster, *ms)));
        }
        expired
    }

    /// Returns the times to keep among those of one cluster, which are sorted newest first.
    fn kept(&self, times: &[u64], now_ms: u64) -> BTreeSet<u64> {
        if *self == Self::default() {
            return times.iter().copied().collect();
        }
        let mut kept = BTreeSet::new();
        kept.extend(newest_per_period(times, self.last, |ms| ms));
        kept.extend(newest_per_period(times, self.daily, |ms| ms / DAY_MS));
        // The Unix epoch was a Thursday.
        kept.extend(newest_per_period(times, self.weekly, |ms| (ms / DAY_MS + 3) / 7));
        let month =
            |ms| show_time(Tso::of_ms(ms)).chars().take("YYYY-MM".len()).collect::<String>();
        kept.extend(newest_per_period(times, self.monthly, month));
        if let Some(within) = self.within {
            // Measure ages from the newest backup or from now, whichever is earlier, so that no
            // backup expires early if only one of those times came from a clock that is ahead.
            let end_ms = times[0].min(now_ms);
            let age = |ms: u64| Duration::from_millis(end_ms.saturating_sub(ms));
            kept.extend(times.iter().filter(|ms| age(**ms) <= within));
        }
        kept
    }
}

fn newest_per_period<P: PartialEq>(
    times: &[u64],
    count: Option<NonZeroUsize>,
    period: impl Fn(u64) -> P,
) -> impl Iterator<Item = u64> {
    let periods = times.chunk_by(move |a, b| period(*a) == period(*b));
    periods.take(count.map_or(0, NonZeroUsize::get)).map(|times| times[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the days since the epoch whose backups are kept on the day `today`.
    fn kept(retention: &Retention, days: &[u64], today: u64) -> Vec<u64> {
        let backup = |day: &u64| (1, day * DAY_MS);
        let expired = retention.expired(&days.iter().map(backup).collect(), today * DAY_MS);
        days.iter().copied().filter(|day| !expired.contains(&backup(day))).collect()
    }

    #[test]
    fn a_backup_is_kept_if_any_rule_keeps_it() {
        // Day 30 is January 31, day 58 is February 28, and day 59 is a Sunday.
        let days: Vec<_> = (1..=68).collect();
        let mut retention = Retention::default();
        assert_eq!(kept(&retention, &days, 70), days);
        retention.last = NonZeroUsize::new(2);
        assert_eq!(kept(&retention, &days, 70), [67, 68]);
        retention.weekly = NonZeroUsize::new(3);
        assert_eq!(kept(&retention, &days, 70), [59, 66, 67, 68]);
        retention.monthly = NonZeroUsize::new(9);
        assert_eq!(kept(&retention, &days, 70), [30, 58, 59, 66, 67, 68]);
    }

    #[test]
    fn rules_apply_to_each_cluster() {
        let retention = Retention { daily: NonZeroUsize::new(2), ..Retention::default() };
        let backups = [(1, 5), (2, 6), (2, DAY_MS - 1), (2, DAY_MS), (2, DAY_MS + 1)].into();
        assert_eq!(retention.expired(&backups, 0), [(2, 6), (2, DAY_MS)].into());
    }

    #[test]
    fn one_wrong_clock_expires_nothing_early() {
        let retention =
            Retention { within: Some(Duration::from_millis(2 * DAY_MS)), ..Retention::default() };
        assert_eq!(kept(&retention, &[7, 8, 10], 10), [8, 10]);
        assert_eq!(kept(&retention, &[7, 8, 10], 9_000), [8, 10]);
        assert_eq!(kept(&retention, &[7, 8, 10], 0), [7, 8, 10]);
        assert_eq!(kept(&retention, &[7, 8, 9_000], 10), [8, 9_000]);
    }
}
