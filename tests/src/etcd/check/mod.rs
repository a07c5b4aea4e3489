//! Checks a [`History`] against a [`Log`] of all changes.
//!
//! Revisions state the order of operations, so no search is needed. The log is not trusted: every
//! reply must follow from it, and each of its revisions must be the exact effect of one request or
//! of the end of one lease. If revisions also respect real time, the log is a linearization.
//!
//! Only lower bounds on time are checked, so a slow machine causes no false alarm.

mod leases;
mod real_time;
#[cfg(test)]
mod tests;
mod watches;
mod writes;

use std::collections::BTreeMap;

use self::leases::Leases;
use self::real_time::RealTime;
use super::history::{Call, Failure, History, LOCK_NAME, Request, Step, lock_key};
use super::model::Log;

/// How often each kind of event occurs in a correct history.
pub type Coverage = BTreeMap<&'static str, u64>;

struct Checker<'a> {
    history: &'a History,
    log: &'a Log,
    real_time: RealTime,
    leases: Leases,
    coverage: Coverage,
}

/// Returns the first violation, if there is one. All calls must have ended by the end of the log.
pub fn check(history: &History, log: &Log) -> Result<Coverage, String> {
    let (real_time, leases) = (RealTime::new(history), Leases::new(history, log));
    let mut checker = Checker { history, log, real_time, leases, coverage: Coverage::new() };
    history.watches.iter().try_for_each(|watch| checker.check_watch(watch))?;
    history.calls.iter().try_for_each(|call| checker.check_outcome(call))?;
    checker.check_linearizable()?;
    match log.at(log.end).values().find(|key| key.lease != 0) {
        Some(key) => Err(format!("a key outlived its lease: {key:?}")),
        None => Ok(checker.coverage),
    }
}

impl Checker<'_> {
    /// Checks that an error is justified, and that a lock or a revocation is in effect.
    fn check_outcome(&mut self, call: &Call) -> Result<(), String> {
        match (&call.request, &call.result) {
            (Request::Lock { lease }, Ok(reply)) => {
                self.count("locks", 1);
                let keys = self.log.at(reply.revision).values();
                let queue = keys.filter(|it| it.key.starts_with(LOCK_NAME.as_bytes()));
                let holder = queue.min_by_key(|it| it.create_revision);
                if holder.is_none_or(|holder| holder.key != lock_key(*lease)) {
                    return Err(format!("a lock has two holders: {call:?} and {holder:?}"));
                }
            }
            (Request::Revoke { lease }, Ok(reply))
                if self.leases.has_keys_from(*lease, reply.revision) =>
            {
                return Err(format!("a key outlived its lease after {call:?}"));
            }
            (_, Err(Failure::LeaseNotFound)) => self.leases.check_not_found(call)?,
            (Request::Kv(txn), Err(Failure::Compacted)) => {
                self.count("compacted reads", 1);
                let is_old = |step: &Step| matches!(step, Step::Get { revision: at @ 1.., .. } if self.may_be_compacted(*at));
                if !txn.steps.iter().any(is_old) {
                    return Err(format!("a retained revision was reported as compacted: {call:?}"));
                }
            }
            (_, Err(Failure::Unexpected(_))) => return Err(format!("a call failed: {call:?}")),
            (_, Ok(_) | Err(Failure::Compacted | Failure::Refused(_) | Failure::Unknown(_))) => {}
        }
        Ok(())
    }

    fn may_be_compacted(&self, at: i64) -> bool {
        let compacts =
            |call: &Call| matches!(call.request, Request::Compact { revision } if revision > at);
        self.history.has_gc || self.history.calls.iter().any(compacts)
    }

    fn count(&mut self, event: &'static str, times: usize) {
        *self.coverage.entry(event).or_default() += times as u64;
    }
}
