//! Refuses requests that would store a timestamp in the future.
//!
//! A version committed in the future is invisible to readers and conflicts with every writer until
//! then, and garbage collection never reaches a lock with a future start timestamp. Nearly all
//! requests pass a check against the store's estimate of placement's clock. That clock can jump, so
//! a request that fails the check is refused only after a comparison with a fresh timestamp.
//!
//! Rollbacks are not checked: they must be able to remove locks with a future start timestamp,
//! which earlier releases accepted.

use quorate_proto::Tso;

use super::{TxnPhase, TxnTask};
use crate::core::execution::result::RequestFailure;
use crate::core::execution::txn_scheduler::{TxnCommand, TxnStep};
use crate::core::format::region_error::RegionError;

/// How far a timestamp may be ahead of placement's clock, in milliseconds. It exceeds the 3 s by
/// which that clock jumps in a failover, so commits need no extra round trip after a failover.
const TOLERANCE_MS: u64 = 5_000;

impl TxnTask {
    /// Records the newest timestamp that the request would store.
    ///
    /// `committed` lists transactions whose commit the client has read from their primary. Their
    /// secondaries must commit too, even if an earlier release accepted a future commit timestamp.
    pub(in crate::core) fn record_timestamps(&mut self, committed: &[u64]) {
        self.max_stored_ts = match &self.cmd {
            TxnCommand::Prewrite(req) => {
                req.start_ts.max(req.min_commit_ts).max(req.for_update_ts.unwrap_or_default())
            }
            TxnCommand::Blind(it) => it.own().proposed_commit_ts.unwrap_or(it.own().start_ts),
            TxnCommand::Lock(req) => req.start_ts.max(req.min_commit_ts).max(req.for_update_ts),
            TxnCommand::Commit { commit_ts, .. } => *commit_ts,
            TxnCommand::Resolve(outcomes, _) => {
                let mut unverified = outcomes.clone();
                for start in committed {
                    unverified.remove(&Tso(*start));
                }
                unverified.into_values().flatten().max().unwrap_or_default()
            }
            // A status check pushes the lock's `min_commit_ts` above the caller's timestamp.
            TxnCommand::CheckStatus(req) if !req.caller_start_ts.is_max() => req.caller_start_ts,
            TxnCommand::CheckStatus(_)
            | TxnCommand::BatchRollback { .. }
            | TxnCommand::Cleanup { .. }
            | TxnCommand::HeartBeat { .. }
            | TxnCommand::CheckSecondaries { .. }
            | TxnCommand::ScanLocks { .. }
            | TxnCommand::Reserve(_)
            | TxnCommand::Unlock { .. }
            | TxnCommand::DeleteRange(_)
            | TxnCommand::DeleteKeys(_)
            | TxnCommand::Maintenance(_) => Tso::ZERO,
        };
    }

    /// Makes the request fetch a timestamp first if `max_stored_ts` is more than `TOLERANCE_MS`
    /// ahead of `latest_ms`, the store's estimate of placement's clock.
    pub(in crate::core) fn compare_with_clock(&mut self, latest_ms: u64) {
        if self.is_ahead_of(latest_ms) {
            self.phase = TxnPhase::CheckingTimestamp;
        }
    }

    /// Continues or refuses the request, given a `fresh` timestamp from placement.
    pub(super) fn compare_with_fresh(&mut self, fresh: Option<Tso>) -> TxnStep {
        let failure = match fresh {
            None => RegionError::Busy("could not get a timestamp from placement").into(),
            Some(fresh) if self.is_ahead_of(fresh.physical_ms()) => {
                RequestFailure::Invalid(format!(
                    "timestamp {} lies in the future: use a timestamp allocated by placement",
                    self.max_stored_ts
                ))
            }
            Some(_) => {
                self.phase = TxnPhase::Start;
                return TxnStep::Continue;
            }
        };
        TxnStep::Respond(Err(failure))
    }

    fn is_ahead_of(&self, clock_ms: u64) -> bool {
        self.max_stored_ts.physical_ms() > clock_ms.saturating_add(TOLERANCE_MS)
    }
}
