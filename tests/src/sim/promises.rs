//! What answers of stores have promised about transactions. A broken promise is noticed at once, long
//! before some client happens to lose data by it.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as Asked;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Promises {
    /// Transactions, and keys that they never lock again.
    rolled_back: BTreeSet<(u64, Bytes)>,
    /// Some store was told to collect up to there: no older transaction has a lock anywhere.
    pub(crate) collected_up_to: u64,
    /// Write records that replicas have removed.
    pub(crate) collected: u64,
}

/// What follows from the answer to a request, as of its arrival.
#[derive(Debug)]
pub(crate) enum Expected {
    Anything,
    /// That transaction does not get its locks.
    Refusal(u64),
    /// It is rolled back on these keys, if the answer says so.
    Rollback(u64, Vec<Bytes>),
    /// No lock is as old as that.
    LocksAfter(u64),
}

impl Promises {
    pub(crate) fn expect(&self, asked: &Asked) -> Expected {
        match asked {
            Asked::Prewrite(ask) => {
                let mut keys = ask.mutations.iter().map(|it| (ask.start_version, it.key.clone()));
                match keys.any(|key| self.rolled_back.contains(&key)) {
                    true => Expected::Refusal(ask.start_version),
                    false => Expected::Anything,
                }
            }
            Asked::BatchRollback(ask) => Expected::Rollback(ask.start_version, ask.keys.clone()),
            _ => Expected::Anything,
        }
    }

    /// # Errors
    /// The answer breaks a promise.
    pub(crate) fn answered(&mut self, expected: Expected, answer: &Response) -> Result<(), String> {
        match (expected, answer) {
            (Expected::Refusal(start), Response::Prewrite(answer)) if answer.errors.is_empty() => {
                return Err(format!("{start} is prewritten after its rollback"));
            }
            (Expected::Rollback(start, keys), Response::BatchRollback(answer))
                if answer.error.is_none() =>
            {
                self.rolled_back.extend(keys.into_iter().map(|key| (start, key)));
            }
            (Expected::LocksAfter(collected), Response::ScanLock(answer)) => {
                if let Some(lock) = answer.locks.iter().find(|lock| lock.lock_version <= collected)
                {
                    return Err(format!(
                        "collected up to {collected}, and {} has a lock",
                        lock.lock_version
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
