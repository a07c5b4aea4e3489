//! The cluster-wide deadlock detector for pessimistic transactions.
//!
//! Stores report each long lock wait, and repeat the report while the wait lasts. If a wait closes
//! a cycle in the wait-for graph, the response tells that waiter to abort. The graph is not
//! replicated: a new leader rebuilds it from one round of reports.
//!
//! A finished wait stays in the graph until it expires. If A releases a lock that B waited for, and
//! then waits for B, the stale edge from B to A forms a false cycle. A is then aborted and retried.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::LockWait;

/// Time to live of a wait. Stores repeat their report more than twice within it.
const WAIT_TTL: Duration = Duration::from_millis(600);
/// Maximum number of tracked waits. Further waits are ignored.
const MAX_WAITS: usize = 65_536;

/// The wait-for graph. Maps (waiter, holder) to the key and the expiry time.
#[derive(Debug, Default)]
pub struct DeadlockDetector(BTreeMap<(u64, u64), (Bytes, Instant)>);

impl DeadlockDetector {
    /// Records a wait. If it would close a cycle, drops it instead and returns the chain of waits
    /// from its holder to its waiter.
    pub fn add_wait(&mut self, wait: &LockWait, now: Instant) -> Vec<LockWait> {
        if self.0.len() >= MAX_WAITS {
            self.0.retain(|_, (_, until)| *until > now);
        }
        let id = (wait.waiter, wait.holder);
        let chain = self.chain(wait.holder, wait.waiter, now);
        if !chain.is_empty() {
            self.0.remove(&id);
        } else if self.0.len() < MAX_WAITS {
            self.0.insert(id, (wait.key.clone(), now + WAIT_TTL));
        }
        chain
    }

    /// Returns all unexpired waits.
    pub fn waits(&self, now: Instant) -> Vec<LockWait> {
        let waits = self.0.iter().filter(|(_, (_, until))| *until > now);
        let wait = |(&(waiter, holder), (key, _)): (&(u64, u64), &(Bytes, Instant))| LockWait {
            waiter,
            holder,
            key: key.clone(),
        };
        waits.map(wait).collect()
    }

    /// Returns a chain of waits that leads from `from` to `to`; empty if there is none.
    fn chain(&self, from: u64, to: u64, now: Instant) -> Vec<LockWait> {
        // The edge by which each transaction was reached.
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
        let mut chain = Vec::new();
        let mut at = to;
        while let Some(wait) = reached.remove(&at) {
            at = wait.waiter;
            chain.push(wait);
        }
        chain.reverse();
        chain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(waiter: u64, holder: u64) -> LockWait {
        LockWait { waiter, holder, key: Bytes::from_static(b"k") }
    }

    #[test]
    fn the_wait_that_closes_a_cycle_is_aborted() {
        let (mut detector, start) = (DeadlockDetector::default(), Instant::from_millis(1_000));
        for edge in [wait(1, 2), wait(2, 3), wait(2, 4), wait(4, 5), wait(5, 4)] {
            let closes = edge.waiter == 5;
            assert_eq!(detector.add_wait(&edge, start).is_empty(), !closes, "{edge:?}");
        }
        assert_eq!(detector.add_wait(&wait(3, 1), start), [wait(1, 2), wait(2, 3)]);
        assert!(detector.add_wait(&wait(2, 3), start).is_empty(), "transaction 3 has aborted");
    }

    #[test]
    fn waits_expire_unless_reported_again() {
        let (mut detector, start) = (DeadlockDetector::default(), Instant::from_millis(1_000));
        detector.add_wait(&wait(1, 2), start);
        assert_eq!(detector.waits(start), [wait(1, 2)]);
        let later = start + WAIT_TTL;
        assert!(detector.waits(later).is_empty());
        assert!(
            detector.add_wait(&wait(2, 1), later).is_empty(),
            "the wait of transaction 1 has expired"
        );
        assert_eq!(detector.add_wait(&wait(1, 2), later), [wait(2, 1)]);
    }
}
