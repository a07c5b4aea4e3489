//! The step in which the leader validates the reads of a serializable one-phase commit
//! (`docs/design/transactions.md#serializable-transactions`).
//!
//! Once the written keys have memory locks and the commit timestamp is known, the leader repeats
//! each read at that timestamp. Like any snapshot read, this takes no latch and forces later writers
//! above it. It needs no lease, because the commit is valid only in this term and region version.

use bytes::Bytes;
use quorate_engine::{EngineError, Reader};
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::ValidatedRead;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::{TxnAdmission, TxnClock, TxnPhase, TxnTask};
use crate::core::execution::result::RequestFailure;
use crate::core::execution::txn_scheduler::command::prewrite_result;
use crate::core::execution::txn_scheduler::scheduler::LatchHandle;
use crate::core::execution::txn_scheduler::{TxnRuntime, TxnStep};
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::wire::prewrite_response;
use crate::core::mvcc::{
    self, ConcurrencyManager, Key, Leadership, MemoryLockId, MvccReader, PendingPrewrite, ReadAt,
    TxnFailure,
};

/// A one-phase commit that has its latches, its memory locks and its commit timestamp.
#[derive(Debug)]
pub(super) struct UnvalidatedCommit {
    pub(super) admission: TxnAdmission,
    pub(super) handle: LatchHandle,
    pub(super) memory_lock: MemoryLockId,
    pub(super) prewrite: PendingPrewrite,
    pub(super) commit_ts: Tso,
}

enum Validation {
    Unchanged,
    /// This key has another value, or a commit in flight.
    Changed(Bytes),
    /// A key is locked or lies in another region, so the client must validate, with 2PC.
    Unknown,
}

impl TxnTask {
    /// Repeats the request's reads, and then commits, locks the keys or reports a conflict.
    pub(super) fn validate<W: Clone>(
        &mut self,
        runtime: &TxnRuntime<W>,
        reader: &dyn Reader,
        commit: UnvalidatedCommit,
        (now, time_ms): TxnClock,
        to_wake: &mut Vec<W>,
    ) -> TxnStep {
        let lease = commit.admission.admitted.local.view().lease(now);
        let validation = commit.repeat(&runtime.concurrency, reader);
        if matches!(validation, Err(EngineError::Incomplete | EngineError::TooLarge)) {
            self.phase = TxnPhase::Validating(commit);
            return TxnStep::ContinueBlocking;
        }
        let UnvalidatedCommit { admission, handle, memory_lock, prewrite, commit_ts } = commit;
        let (writes, response) = prewrite_result(match validation {
            Ok(Validation::Unchanged) => prewrite.commit(commit_ts),
            Ok(Validation::Unknown) => prewrite.lock(None),
            Ok(Validation::Changed(key)) => {
                runtime.scheduler.lock().remove_memory_lock(handle, memory_lock, to_wake);
                let conflict = prewrite_response(Err(prewrite.read_conflict(key)));
                let response = ResponseCmd::Prewrite(Box::new(conflict));
                return self.confirm(admission, handle, lease, response, time_ms);
            }
            Err(error) => {
                runtime.scheduler.lock().remove_memory_lock(handle, memory_lock, to_wake);
                // A snapshot or a later leader may have changed the data during the read.
                let failure = match admission.is_still_valid() {
                    true => RequestFailure::Engine(error),
                    false => RegionError::StaleCommand.into(),
                };
                return self.fail(runtime, handle, failure, to_wake);
            }
        });
        let command = admission.command(time_ms, &writes);
        self.propose_locked(runtime, (handle, memory_lock), command, response, to_wake)
    }
}

impl UnvalidatedCommit {
    fn repeat(
        &self,
        concurrency: &ConcurrencyManager,
        reader: &dyn Reader,
    ) -> Result<Validation, EngineError> {
        let TxnAdmission { admitted, term } = &self.admission;
        let (region, at) = (&admitted.region, ReadAt::new(self.commit_ts));
        let leadership = Leadership { term: *term, version: region.epoch.version };
        let view = MvccReader::new(reader, admitted.local.safe_point());
        for ValidatedRead { key: user_key, value_hash, commit_ts } in &self.prewrite.request().reads
        {
            let key = Key::new(user_key);
            if !region.range.contains(key.encoded()) {
                return Ok(Validation::Unknown);
            }
            concurrency.reads.record_key(user_key, at.ts);
            if concurrency.blocks_read(region.id, leadership, |it| it.blocks_keys(&at, [&key])) {
                return Ok(Validation::Changed(user_key.clone()));
            }
            let is_unchanged = match mvcc::get(&view, &at, user_key) {
                // GC may have removed versions during the read.
                _ if at.ts < admitted.local.safe_point() => return Ok(Validation::Unknown),
                Ok(found) if *commit_ts != 0 => {
                    found.is_some_and(|it| it.commit_ts.0 == *commit_ts)
                }
                Ok(Some(found)) => blake3::hash(&found.value) == value_hash[..],
                Ok(None) => value_hash.is_empty(),
                Err(TxnFailure::Txn(_)) => return Ok(Validation::Unknown),
                Err(TxnFailure::Engine(error)) => return Err(error),
            };
            if !is_unchanged {
                return Ok(Validation::Changed(user_key.clone()));
            }
        }
        Ok(Validation::Unchanged)
    }
}
