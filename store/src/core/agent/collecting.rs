//! Schedules MVCC garbage collection according to placement's safe points.
//!
//! Each region that this store leads goes through these steps, a few regions at a time:
//!
//! 1. The region is *settled* up to the transaction safe point: it rejects older requests under any
//!    leader, and the locks of older transactions are resolved until none remain. Locks are
//!    resolved in batches; a full batch is followed immediately by the next.
//! 2. The next report informs placement, which raises the GC safe point once all regions are
//!    settled.
//! 3. The region's old versions are collected up to the GC safe point.
//!
//! Failed steps are retried after a delay. Progress is kept only while this store leads: a new
//! leader repeats all steps and finds little to do.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::SafePoints;
use quorate_proto::{RegionId, Term, Tso};

use super::{Agent, AgentEffect};
use crate::core::serving::RequestResult;
use crate::core::transacting::{Chore, LOCK_BATCH, TxnTask, found};

/// Maximum number of regions processed concurrently.
const AT_ONCE: usize = 4;
/// Delay before an unfinished region is retried.
const PAUSE: Duration = Duration::from_millis(500);
/// Longest wait for a full batch of locks to be resolved before the region is scanned again.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Safe points, per-region progress and running tasks.
#[derive(Debug, Default)]
pub(super) struct Collecting {
    txn: Tso,
    gc: Tso,
    led: BTreeMap<RegionId, CollectedRegion>,
    /// Regions still to be checked in the current round.
    round: VecDeque<RegionId>,
    /// Running tasks by call id, each with its region and the region's version.
    under_way: BTreeMap<u64, (RegionId, u64, Chore)>,
    paused: BTreeMap<RegionId, Instant>,
    look: Instant,
}

/// GC progress of a region that this store leads.
#[derive(Debug, Default)]
struct CollectedRegion {
    up_to: Tso,
    /// Last observed version, term and written bytes. `seen_ms` is when they last changed, by
    /// placement's clock.
    seen: (u64, Term, u64),
    seen_ms: u64,
    /// The last key of the latest batch of locks, if that batch was full.
    batch_end: Option<Bytes>,
    /// The batch being resolved is full and differs from the one before: the next follows at once.
    has_backlog: bool,
}

impl CollectedRegion {
    /// Returns false once GC has passed the region's last write, so idle data is not rescanned.
    fn may_have_garbage(&self, gc: Tso) -> bool {
        self.up_to < gc && self.up_to.physical_ms() <= self.seen_ms
    }
}

impl Collecting {
    pub(super) fn due(&self) -> Instant {
        if self.txn.is_zero() { Instant(u64::MAX) } else { self.look }
    }
}

impl Agent {
    /// Records placement's safe points. Ignores decreases, which follow a placement failover.
    pub(super) fn hear_safe_points(&mut self, points: SafePoints) {
        let all = &mut self.collecting;
        all.txn = all.txn.max(Tso(points.txn));
        all.gc = all.gc.max(Tso(points.gc).min(all.txn));
    }

    /// Starts the tasks of the regions that are due.
    pub(super) fn collect(&mut self, now: Instant) {
        let all = &mut self.collecting;
        if now >= all.due() {
            all.look = now + self.options.collect_interval;
            all.paused.retain(|_, until| *until > now);
            if all.round.is_empty() {
                all.round.extend(self.directory.all().iter().map(|local| local.id()));
                all.led.retain(|id, _| self.directory.get(*id).is_some());
            }
        }
        while all.under_way.len() < AT_ONCE
            && let Some(id) = all.round.pop_front()
        {
            let local = self.directory.get(id).filter(|local| local.view().is_leader());
            let Some((region, local)) = local.and_then(|local| Some((local.region()?, local)))
            else {
                all.led.remove(&id);
                continue;
            };
            if all.under_way.values().any(|(busy, ..)| *busy == id) || all.paused.contains_key(&id)
            {
                continue;
            }
            let (version, led) = (region.epoch.version, all.led.entry(id).or_default());
            let seen = (version, local.view().term(), local.stats().written_bytes());
            if led.seen != seen {
                (led.seen, led.seen_ms) = (seen, self.time.latest(now));
            }
            let chore = if local.resolved(version) < all.txn {
                Chore::Settle(all.txn)
            } else if led.may_have_garbage(all.gc) {
                assert!(all.gc <= all.txn, "{id}: GC safe point exceeds the txn safe point");
                local.set_collected(led.up_to);
                Chore::Collect(all.gc)
            } else {
                local.set_collected(all.gc);
                continue;
            };
            self.call += 1;
            all.under_way.insert(self.call, (id, version, chore.clone()));
            let transaction = TxnTask::chore(&region, self.directory.store(), chore);
            self.effects.push(AgentEffect::Chore(self.call, Box::new(transaction)));
        }
    }

    /// Handles the result of a lock scan or GC task.
    pub(super) fn collected(&mut self, call: u64, answer: RequestResult, now: Instant) {
        let all = &mut self.collecting;
        let Some((id, version, chore)) = all.under_way.remove(&call) else { return };

        let Some(locks) = found(answer) else {
            all.paused.insert(id, now + PAUSE);
            return;
        };
        match chore {
            Chore::Settle(up_to) if locks.is_empty() => {
                if let Some(local) = self.directory.get(id) {
                    local.resolve(version, up_to);
                }
                // The region may be ready for GC now.
                all.round.push_back(id);
            }
            Chore::Settle(_) => {
                let led = all.led.entry(id).or_default();
                let batch_end = locks.get(LOCK_BATCH - 1).map(|lock| lock.key.clone());
                // The same batch again means that none of it could be resolved: do not spin on it.
                led.has_backlog = batch_end.is_some() && batch_end != led.batch_end;
                led.batch_end = batch_end;
                all.paused.insert(id, now + if led.has_backlog { BATCH_TIMEOUT } else { PAUSE });
                self.effects.push(AgentEffect::EndTransactions(id, locks));
            }
            Chore::Collect(up_to) => all.led.entry(id).or_default().up_to = up_to,
            Chore::Open => {}
        }
    }

    /// Schedules the next scan of a region whose batch of locks has been processed.
    pub(super) fn transactions_ended(&mut self, id: RegionId) {
        let all = &mut self.collecting;
        all.paused.remove(&id);
        if all.led.get_mut(&id).is_some_and(|led| std::mem::take(&mut led.has_backlog)) {
            all.round.push_back(id);
        }
    }
}
