//! Checks that stores' transactional responses are consistent with their earlier ones. This
//! detects a violation at once, long before a client would lose data to it.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

/// The guarantees that stores have given so far.
#[derive(Debug, Default)]
pub(crate) struct Promises {
    /// Rolled-back (start timestamp, key) pairs, which must never be locked again.
    rolled_back: BTreeSet<(u64, Bytes)>,
    /// The highest GC safe point sent to any store. No older transaction may hold a lock.
    pub(crate) collected_up_to: u64,
    /// Number of write records removed by GC.
    pub(crate) collected: u64,
}

/// The expectation for a response, determined when the request arrives.
#[derive(Debug)]
pub(crate) enum Expected {
    Anything,
    /// The prewrite of this transaction must fail.
    Refusal(u64),
    /// If the response reports success, the transaction is rolled back on these keys.
    Rollback(u64, Vec<Bytes>),
    /// All returned locks must be newer than this timestamp.
    LocksAfter(u64),
}

impl Promises {
    pub(crate) fn expect(&self, asked: &RequestCmd) -> Expected {
        match asked {
            RequestCmd::Prewrite(ask) => {
                let mut keys = ask.mutations.iter().map(|it| (ask.start_version, it.key.clone()));
                match keys.any(|key| self.rolled_back.contains(&key)) {
                    true => Expected::Refusal(ask.start_version),
                    false => Expected::Anything,
                }
            }
            RequestCmd::BatchRollback(ask) => {
                Expected::Rollback(ask.start_version, ask.keys.clone())
            }
            _ => Expected::Anything,
        }
    }

    /// Checks a response against `expected` and records the guarantees that it gives.
    ///
    /// # Errors
    /// If the response contradicts an earlier guarantee.
    pub(crate) fn answered(
        &mut self,
        expected: Expected,
        answer: &ResponseCmd,
    ) -> Result<(), String> {
        match (expected, answer) {
            (Expected::Refusal(start), ResponseCmd::Prewrite(answer))
                if answer.errors.is_empty() =>
            {
                return Err(format!("{start} is prewritten after its rollback"));
            }
            (Expected::Rollback(start, keys), ResponseCmd::BatchRollback(answer))
                if answer.error.is_none() =>
            {
                self.rolled_back.extend(keys.into_iter().map(|key| (start, key)));
            }
            (Expected::LocksAfter(collected), ResponseCmd::ScanLock(answer)) => {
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
