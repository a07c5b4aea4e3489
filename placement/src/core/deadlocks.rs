//! Who waits for whose lock, over all stores.
//!
//! Transactions that lock keys ahead wait for each other, and some may do so in a circle. Stores tell of each
//! wait that lasts, again and again while it does, and whoever closes a circle hears so and gives up. Nothing of
//! it is replicated: a new leader knows all waits after one round.
//!
//! A wait that is over counts until its time runs out. So a transaction that lets go of a lock and then waits for
//! whoever got it may be told to give up for nothing; it is run again.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::LockWait;

/// How long a wait counts. Stores tell of it more than twice as often.
const COUNTS: Duration = Duration::from_millis(600);
/// Waits that are known at once; of others nothing is known.
const MOST: usize = 65_536;

/// See the module. By waiter and holder: the key, and until when it counts.
#[derive(Debug, Default)]
pub struct Deadlocks(BTreeMap<(u64, u64), (Bytes, Instant)>);

impl Deadlocks {
    /// Somebody waits. Returns how the one he waits for waits for him, if that is so; then his own wait is
    /// forgotten.
    pub fn wait(&mut self, wait: &LockWait, now: Instant) -> Vec<LockWait> {
        if self.0.len() >= MOST {
            self.0.retain(|_, (_, until)| *until > now);
        }
        let id = (wait.waiter, wait.holder);
        let way = self.way(wait.holder, wait.waiter, now);
        if !way.is_empty() {
            self.0.remove(&id);
        } else if self.0.len() < MOST {
            self.0.insert(id, (wait.key.clone(), now + COUNTS));
        }
        way
    }

    /// Who waits for whom.
    pub fn known(&self, now: Instant) -> Vec<LockWait> {
        let waits = self.0.iter().filter(|(_, (_, until))| *until > now);
        let wait = |(&(waiter, holder), (key, _)): (&(u64, u64), &(Bytes, Instant))| LockWait {
            waiter,
            holder,
            key: key.clone(),
        };
        waits.map(wait).collect()
    }

    /// How one waits for another, through any others.
    fn way(&self, from: u64, to: u64, now: Instant) -> Vec<LockWait> {
        // By which wait each was reached.
        let mut reached: BTreeMap<u64, LockWait> = BTreeMap::new();
        let mut next = vec![from];
        while let Some(waiter) = next.pop() {
            for ((_, holder), (key, until)) in self.0.range((waiter, 0)..=(waiter, u64::MAX)) {
                if *until > now && *holder != from && !reached.contains_key(holder) {
                    let (holder, key) = (*holder, key.clone());
                    reached.insert(holder, LockWait { waiter, holder, key });
                    next.push(holder);
                }
            }
        }
        let mut way = Vec::new();
        let mut at = to;
        while let Some(wait) = reached.remove(&at) {
            at = wait.waiter;
            way.push(wait);
        }
        way.reverse();
        way
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(waiter: u64, holder: u64) -> LockWait {
        LockWait { waiter, holder, key: Bytes::from_static(b"k") }
    }

    #[test]
    fn whoever_closes_a_circle_gives_up_and_the_others_wait_on() {
        let (mut all, start) = (Deadlocks::default(), Instant::from_millis(1_000));
        for open in [wait(1, 2), wait(2, 3), wait(2, 4), wait(4, 5), wait(5, 4)] {
            let closes = open.waiter == 5;
            assert_eq!(all.wait(&open, start).is_empty(), !closes, "{open:?}");
        }
        assert_eq!(all.wait(&wait(3, 1), start), [wait(1, 2), wait(2, 3)]);
        assert!(all.wait(&wait(2, 3), start).is_empty(), "3 has given up");
    }

    #[test]
    fn waits_are_over_unless_they_are_told_again() {
        let (mut all, start) = (Deadlocks::default(), Instant::from_millis(1_000));
        all.wait(&wait(1, 2), start);
        assert_eq!(all.known(start), [wait(1, 2)]);
        let later = start + COUNTS;
        assert!(all.known(later).is_empty());
        assert!(all.wait(&wait(2, 1), later).is_empty(), "1 does not wait any more");
        assert_eq!(all.wait(&wait(1, 2), later), [wait(2, 1)]);
    }
}
