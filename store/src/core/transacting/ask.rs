//! Transactional commands: each calls its [MVCC](crate::core::txn) operation and builds its
//! response.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_consensus::engine::{EngineError, Reader, WriteBatch};
use quorate_proto::{KeyRange, Tso};
use quorate_wire::kvrpcpb::{
    BatchRollbackResponse, CleanupResponse, DeleteRangeResponse, PessimisticRollbackResponse,
    ResolveLockResponse, ScanLockResponse,
};
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::abandoned;
use super::chores::{self, RunningChore};
use super::lock_pages::turn_page;
use super::scheduler::LatchScope;
use crate::core::txn::wire::{
    checked_secondary_locks, checked_txn_status, cleaned, committed, heart_beaten, key_error,
    pessimistic_locked, prewritten, scanned_locks,
};
use crate::core::txn::{
    self, CheckTxnStatus, Key, LockInfo, MutationKind, MvccError, PessimisticLock, Prewrite,
    PrewriteStep, ReadTimestamps, TxnEffect, TxnFailure, Undated, View, Wait,
};

/// A transactional command and its arguments.
#[derive(Clone, Debug)]
pub(in crate::core) enum TxnCommand {
    Prewrite(Prewrite),
    Commit {
        start_ts: Tso,
        keys: Vec<Bytes>,
        commit_ts: Tso,
    },
    BatchRollback {
        start_ts: Tso,
        keys: Vec<Bytes>,
    },
    Cleanup {
        start_ts: Tso,
        key: Bytes,
        current_ts: Tso,
    },
    HeartBeat {
        start_ts: Tso,
        primary: Bytes,
        ttl_ms: u64,
    },
    CheckStatus(CheckTxnStatus),
    CheckSecondaries {
        start_ts: Tso,
        keys: Vec<Bytes>,
    },
    ScanLocks {
        max_ts: Tso,
        range: KeyRange,
        limit: usize,
        /// Maximum response size.
        max_bytes: usize,
    },
    Resolve(BTreeMap<Tso, Option<Tso>>, Locked),
    Lock(PessimisticLock),
    Unlock {
        start_ts: Tso,
        for_update_ts: Tso,
        locked: Locked,
    },
    DeleteRange(KeyRange),
    /// An internal task of the store.
    Chore(RunningChore),
}

/// The locks that a command releases.
#[derive(Clone, Debug)]
pub(in crate::core) enum Locked {
    Keys(Vec<Key>),
    /// All locks in a range, page by page.
    Range {
        rest: Option<KeyRange>,
        page: Vec<Key>,
        /// If set, only locks in these ranges of user keys are released.
        only: Option<Vec<KeyRange>>,
    },
}

impl Locked {
    /// Selects all locks in the region.
    pub(in crate::core) fn all() -> Self {
        Locked::Range { rest: Some(KeyRange::default()), page: Vec::new(), only: None }
    }

    /// Restricts the selection to the ranges of user keys in `to`.
    pub(super) fn confine(&mut self, to: &[KeyRange]) {
        match self {
            Locked::Keys(keys) => keys.retain(|key| is_within(key, to)),
            Locked::Range { only, .. } => *only = Some(to.to_vec()),
        }
    }

    fn released(&self) -> Cow<'_, [Key]> {
        let Locked::Range { page, only: Some(only), .. } = self else { return self.keys().into() };
        page.iter().filter(|key| is_within(key, only)).cloned().collect()
    }

    fn keys(&self) -> &[Key] {
        match self {
            Locked::Keys(keys) | Locked::Range { page: keys, .. } => keys,
        }
    }
}

fn is_within(key: &Key, ranges: &[KeyRange]) -> bool {
    let plain = key.plain();
    ranges.iter().any(|range| range.contains(&plain))
}

/// The result of evaluating a command.
#[derive(Debug)]
pub(super) enum Evaluated {
    /// Replicate the batch, unless it is empty, then respond.
    Done(WriteBatch, ResponseCmd),
    /// Delete this range, then respond.
    Delete(KeyRange, ResponseCmd),
    /// Raise the region's safe point, then respond.
    Raise(Tso, ResponseCmd),
    /// A 1PC or async-commit prewrite needs a timestamp.
    Undated(Undated),
    /// Another transaction holds a lock that the command needs.
    Locked(Wait),
    /// Wait for a possible prewrite of this user key.
    Awaits(Bytes),
    /// The response would exceed this many bytes.
    TooLarge(usize),
}

impl TxnCommand {
    /// Returns true if the command may scan a whole region, which is too slow for a network thread.
    pub(super) fn is_long(&self) -> bool {
        matches!(self, TxnCommand::Chore(_) | TxnCommand::ScanLocks { .. })
    }

    /// Returns the approximate memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        let of_mutation = |one: &txn::Mutation| match &one.kind {
            MutationKind::Put(value) | MutationKind::Insert(value) => one.key.len() + value.len(),
            MutationKind::Delete | MutationKind::Lock | MutationKind::CheckNotExists => {
                one.key.len()
            }
        };
        if let TxnCommand::Prewrite(ask) = self {
            return ask.mutations.iter().map(of_mutation).sum();
        }
        self.keys().iter().map(|key| key.encoded().len()).sum()
    }

    /// Returns the keys that the command names, which must all be in the region.
    pub(super) fn keys(&self) -> Vec<Key> {
        let all = |keys: &[Bytes]| keys.iter().map(|key| Key::new(key)).collect();
        match self {
            TxnCommand::Prewrite(ask) => ask.mutations.iter().map(|it| Key::new(&it.key)).collect(),
            TxnCommand::Commit { keys, .. }
            | TxnCommand::BatchRollback { keys, .. }
            | TxnCommand::CheckSecondaries { keys, .. } => all(keys),
            TxnCommand::Cleanup { key, .. } | TxnCommand::HeartBeat { primary: key, .. } => {
                vec![Key::new(key)]
            }
            TxnCommand::CheckStatus(ask) => vec![Key::new(&ask.primary)],
            TxnCommand::Resolve(_, locked) | TxnCommand::Unlock { locked, .. } => {
                locked.keys().to_vec()
            }
            TxnCommand::Lock(ask) => ask.keys.iter().map(|(key, _)| Key::new(key)).collect(),
            TxnCommand::ScanLocks { .. } | TxnCommand::DeleteRange(_) | TxnCommand::Chore(_) => {
                Vec::new()
            }
        }
    }

    /// Records read timestamps for commands that reveal a key's value or existence but may leave no
    /// record on it.
    pub(super) fn note_reads(&self, reads: &ReadTimestamps) {
        if let TxnCommand::Prewrite(ask) = self {
            let at = ask.for_update_ts.unwrap_or_default().max(ask.start_ts);
            ask.mutations.iter().for_each(|mutation| reads.note_key(&mutation.key, at));
        } else if let TxnCommand::Lock(ask) = self {
            ask.keys.iter().for_each(|(key, _)| reads.note_key(key, ask.for_update_ts));
        }
    }

    /// Returns the keys or range to latch, or `None` if nothing is left to do. `region` is the
    /// region's memcomparable range.
    pub(super) fn scope(
        &mut self,
        reader: &dyn Reader,
        region: &KeyRange,
        named: Vec<Key>,
    ) -> Result<Option<LatchScope>, EngineError> {
        let view = View { reader, safe_point: Tso::ZERO };
        match self {
            TxnCommand::ScanLocks { range, .. } | TxnCommand::DeleteRange(range) => {
                *range = txn::wire::within(std::mem::take(range), region);
                let is_empty = !range.end.is_empty() && range.start >= range.end;
                return Ok((!is_empty).then(|| LatchScope::Range(range.clone())));
            }
            TxnCommand::Chore(doing) => return Ok(Some(doing.scope(region))),
            TxnCommand::Resolve(outcomes, Locked::Range { rest, page, .. }) => {
                let outcomes = &*outcomes;
                turn_page(&view, region, rest, page, |by| outcomes.contains_key(&by))?;
            }
            TxnCommand::Unlock { start_ts, locked: Locked::Range { rest, page, .. }, .. } => {
                let start_ts = *start_ts;
                turn_page(&view, region, rest, page, |by| by == start_ts)?;
            }
            TxnCommand::Prewrite(_)
            | TxnCommand::Commit { .. }
            | TxnCommand::BatchRollback { .. }
            | TxnCommand::Cleanup { .. }
            | TxnCommand::HeartBeat { .. }
            | TxnCommand::CheckStatus(_)
            | TxnCommand::CheckSecondaries { .. }
            | TxnCommand::Resolve(..)
            | TxnCommand::Lock(_)
            | TxnCommand::Unlock { .. } => {}
        }
        // A paged command has only just found its keys.
        let keys = if named.is_empty() { self.keys() } else { named };
        Ok((!keys.is_empty()).then_some(LatchScope::Keys(keys)))
    }

    /// Takes the response for the current page. Returns true if it succeeded and more pages may
    /// follow.
    pub(super) fn turn_over(&mut self, answer: &ResponseCmd) -> bool {
        let (locked, is_done) = match (self, answer) {
            (TxnCommand::Chore(doing), _) => return doing.turn_over(),
            (TxnCommand::Resolve(_, locked), ResponseCmd::ResolveLock(answer)) => {
                (locked, answer.error.is_none())
            }
            (TxnCommand::Unlock { locked, .. }, ResponseCmd::PessimisticRollback(answer)) => {
                (locked, answer.errors.is_empty())
            }
            _ => return false,
        };
        match locked {
            Locked::Range { rest, page, .. } if is_done => {
                page.clear();
                rest.is_some()
            }
            Locked::Range { .. } | Locked::Keys(_) => false,
        }
    }

    /// Evaluates the command. The caller must hold the latches of all its keys.
    pub(super) fn evaluate(
        &mut self,
        view: &View<'_>,
        may_wait: bool,
    ) -> Result<Evaluated, EngineError> {
        match self {
            TxnCommand::Prewrite(ask) => match txn::prewrite(view, ask.clone()) {
                Ok(PrewriteStep::Ready(effect)) => {
                    let (writes, response) = dated(effect);
                    Ok(Evaluated::Done(writes, response))
                }
                Ok(PrewriteStep::NeedsTimestamp(undated)) => Ok(Evaluated::Undated(undated)),
                Err(failure) => done(Err(failure), prewritten, ResponseCmd::Prewrite),
            },
            TxnCommand::Commit { start_ts, keys, commit_ts } => {
                done(txn::commit(view, *start_ts, keys, *commit_ts), committed, ResponseCmd::Commit)
            }
            TxnCommand::BatchRollback { start_ts, keys } => {
                let answer = |it: Result<(), MvccError>| {
                    let error = it.err().map(key_error);
                    BatchRollbackResponse { error, ..Default::default() }
                };
                let effect = txn::batch_rollback(view, *start_ts, keys);
                done(effect, answer, ResponseCmd::BatchRollback)
            }
            TxnCommand::Cleanup { start_ts, key, current_ts } => {
                done(txn::cleanup(view, *start_ts, key, *current_ts), cleaned, ResponseCmd::Cleanup)
            }
            TxnCommand::HeartBeat { start_ts, primary, ttl_ms } => {
                let effect = txn::heart_beat(view, *start_ts, primary, *ttl_ms);
                done(effect, heart_beaten, ResponseCmd::TxnHeartBeat)
            }
            TxnCommand::CheckStatus(ask) => {
                let Some(effect) = abandoned::check_status(view, ask, may_wait) else {
                    return Ok(Evaluated::Awaits(ask.primary.clone()));
                };
                done(effect, checked_txn_status, ResponseCmd::CheckTxnStatus)
            }
            TxnCommand::CheckSecondaries { start_ts, keys } => {
                let effect = txn::check_secondary_locks(view, *start_ts, keys);
                done(effect, checked_secondary_locks, ResponseCmd::CheckSecondaryLocks)
            }
            TxnCommand::ScanLocks { max_ts, range, limit, max_bytes } => {
                let Some(locks) = txn::collect_locks(view, *max_ts, range, *limit, *max_bytes)?
                else {
                    return Ok(Evaluated::TooLarge(*max_bytes));
                };
                let response = ResponseCmd::ScanLock(Box::new(scanned_locks(locks)));
                Ok(Evaluated::Done(WriteBatch::new(), response))
            }
            TxnCommand::Resolve(outcomes, locked) => {
                let answer = |it: Result<(), MvccError>| {
                    let error = it.err().map(key_error);
                    ResolveLockResponse { error, ..Default::default() }
                };
                let effect = txn::resolve_locks(view, outcomes, &locked.released());
                done(effect, answer, ResponseCmd::ResolveLock)
            }
            TxnCommand::Lock(ask) => {
                let effect = txn::pessimistic_lock(view, ask);
                if may_wait
                    && let Err(TxnFailure::Txn(MvccError::Locked(LockInfo { key, lock }))) = &effect
                {
                    let (waiter, holder) = (ask.start_ts, lock.start_ts);
                    return Ok(Evaluated::Locked(Wait { waiter, holder, key: key.clone() }));
                }
                done(effect, |it| pessimistic_locked(ask, it), ResponseCmd::PessimisticLock)
            }
            TxnCommand::Unlock { start_ts, for_update_ts, locked } => {
                let answer = |it: Result<(), MvccError>| {
                    let errors = it.err().map(key_error).into_iter().collect();
                    PessimisticRollbackResponse { errors, ..Default::default() }
                };
                let (keys, up_to) = (locked.released(), *for_update_ts);
                let effect = txn::pessimistic_rollback(view, *start_ts, &keys, up_to);
                done(effect, answer, ResponseCmd::PessimisticRollback)
            }
            TxnCommand::DeleteRange(range) if txn::is_empty(view.reader, range)? => {
                Ok(Evaluated::Done(WriteBatch::new(), self.nothing()))
            }
            TxnCommand::DeleteRange(range) => Ok(Evaluated::Delete(range.clone(), self.nothing())),
            TxnCommand::Chore(doing) => doing.evaluate(view),
        }
    }

    /// Returns the deadlock response to a pessimistic lock request; `way` is the rest of the cycle.
    pub(super) fn deadlock(&self, wait: Wait, way: Vec<Wait>) -> ResponseCmd {
        let TxnCommand::Lock(ask) = self else { panic!("{self:?} does not wait for locks") };
        let Wait { waiter, holder, key } = wait;
        let error = MvccError::Deadlock { start_ts: waiter, lock_ts: holder, key, way };
        ResponseCmd::PessimisticLock(Box::new(pessimistic_locked(ask, Err(error))))
    }

    /// Returns the success response for a command with nothing left to do.
    pub(super) fn nothing(&self) -> ResponseCmd {
        match self {
            TxnCommand::Prewrite(_) => ResponseCmd::Prewrite(Box::default()),
            TxnCommand::Commit { .. } => ResponseCmd::Commit(Box::default()),
            TxnCommand::BatchRollback { .. } => ResponseCmd::BatchRollback(Box::default()),
            TxnCommand::Cleanup { .. } => ResponseCmd::Cleanup(Box::<CleanupResponse>::default()),
            TxnCommand::HeartBeat { .. } => ResponseCmd::TxnHeartBeat(Box::default()),
            TxnCommand::CheckStatus(_) => ResponseCmd::CheckTxnStatus(Box::default()),
            TxnCommand::CheckSecondaries { .. } => ResponseCmd::CheckSecondaryLocks(Box::default()),
            TxnCommand::ScanLocks { .. } => {
                ResponseCmd::ScanLock(Box::<ScanLockResponse>::default())
            }
            TxnCommand::Resolve(..) => ResponseCmd::ResolveLock(Box::default()),
            TxnCommand::Lock(_) => ResponseCmd::PessimisticLock(Box::default()),
            TxnCommand::Unlock { .. } => ResponseCmd::PessimisticRollback(Box::default()),
            TxnCommand::DeleteRange(_) => {
                ResponseCmd::DeleteRange(Box::<DeleteRangeResponse>::default())
            }
            TxnCommand::Chore(_) => chores::nothing(),
        }
    }
}

/// Returns the writes and the response of a completed prewrite.
pub(super) fn dated(effect: TxnEffect<txn::Prewritten>) -> (WriteBatch, ResponseCmd) {
    let TxnEffect { writes, answer } = effect;
    (writes, ResponseCmd::Prewrite(Box::new(prewritten(Ok(answer)))))
}

fn done<A, R>(
    effect: Result<TxnEffect<A>, TxnFailure>,
    answer: impl FnOnce(Result<A, MvccError>) -> R,
    wrap: impl FnOnce(Box<R>) -> ResponseCmd,
) -> Result<Evaluated, EngineError> {
    let (writes, result) = match effect {
        Ok(TxnEffect { writes, answer }) => (writes, Ok(answer)),
        Err(TxnFailure::Txn(error)) => (WriteBatch::new(), Err(error)),
        Err(TxnFailure::Engine(error)) => return Err(error),
    };
    Ok(Evaluated::Done(writes, wrap(Box::new(answer(result)))))
}
