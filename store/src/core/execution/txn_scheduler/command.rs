//! Transactional commands: each calls its [MVCC](crate::core::mvcc) operation and builds its
//! response.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{EngineError, Reader, WriteBatch};
use quorate_proto::wire::kvrpcpb::{
    BatchRollbackResponse, CleanupResponse, DeleteRangeResponse, PessimisticRollbackResponse,
    ResolveLockResponse, ScanLockResponse,
};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Tso};

use super::batch::BlindBatch;
use super::key_deletion::KeyDeletion;
use super::maintenance::{self, RunningMaintenance};
use super::reservations::Reserve;
use super::scheduler::LatchScope;
use crate::core::mvcc::wire::{
    check_secondary_locks_response, check_txn_status_response, cleanup_response, commit_response,
    heart_beat_response, key_error, pessimistic_lock_response, prewrite_response,
    scan_lock_response,
};
use crate::core::mvcc::{
    self, BlindPlan, CheckTxnStatus, Key, LockInfo, MutationKind, MvccError, MvccReader,
    PendingPrewrite, PessimisticLock, Prewrite, PrewriteStep, ReadTimestamps, TxnEffect,
    TxnFailure, WaitFor,
};

/// Maximum number of locks in one page of a command that releases all locks of a range.
const LOCK_PAGE_SIZE: usize = 256;

/// A transactional command and its arguments.
#[derive(Clone, Debug)]
pub(in crate::core) enum TxnCommand {
    Prewrite(Prewrite),
    /// One-phase commits that depend on no snapshot.
    Blind(BlindBatch),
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
    Reserve(Reserve),
    Resolve(BTreeMap<Tso, Option<Tso>>, LockSelection),
    Lock(PessimisticLock),
    /// TiKV's `PessimisticRollback`.
    Unlock {
        start_ts: Tso,
        for_update_ts: Tso,
        locked: LockSelection,
    },
    DeleteRange(KeyRange),
    /// A `DeleteRange` that keeps old versions.
    DeleteKeys(KeyDeletion),
    /// An internal task of the store.
    Maintenance(RunningMaintenance),
}

/// The locks that a command releases.
#[derive(Clone, Debug)]
pub(in crate::core) enum LockSelection {
    Keys(Vec<Key>),
    /// All locks in a range, page by page.
    Range {
        rest: Option<KeyRange>,
        page: Vec<Key>,
        /// If set, only locks in these ranges of user keys are released.
        only: Option<Vec<KeyRange>>,
    },
}

impl LockSelection {
    /// Selects all locks in the region.
    pub(in crate::core) fn all() -> Self {
        LockSelection::Range { rest: Some(KeyRange::default()), page: Vec::new(), only: None }
    }

    /// Restricts the selection to the ranges of user keys in `to`.
    pub(super) fn restrict_to(&mut self, to: &[KeyRange]) {
        match self {
            LockSelection::Keys(keys) => keys.retain(|key| is_within(key, to)),
            LockSelection::Range { only, .. } => *only = Some(to.to_vec()),
        }
    }

    fn released(&self) -> Cow<'_, [Key]> {
        let LockSelection::Range { page, only: Some(only), .. } = self else {
            return self.keys().into();
        };
        page.iter().filter(|key| is_within(key, only)).cloned().collect()
    }

    fn keys(&self) -> &[Key] {
        match self {
            LockSelection::Keys(keys) | LockSelection::Range { page: keys, .. } => keys,
        }
    }
}

fn is_within(key: &Key, ranges: &[KeyRange]) -> bool {
    let user_key = key.user_key();
    ranges.iter().any(|range| range.contains(&user_key))
}

/// The result of evaluating a command.
#[derive(Debug)]
pub(super) enum Evaluation {
    /// Replicate the batch, unless it is empty, then respond.
    Done(WriteBatch, ResponseCmd),
    /// Delete this range, then respond.
    Delete(KeyRange, ResponseCmd),
    /// Fetch a timestamp, and continue as a [`KeyDeletion`] of this range.
    DeleteKeys(KeyRange),
    /// Raise the region's safe point, then respond.
    RaiseSafePoint(Tso, ResponseCmd),
    /// Fetch a timestamp, make it the end timestamp of the region's open history gaps, then
    /// respond. A `HistoryGap` is a key range that was changed outside MVCC, such as by a range
    /// deletion, which change feeds cannot report. It is open until it has an end timestamp.
    CloseHistoryGaps,
    /// A 1PC or async-commit prewrite needs a timestamp.
    NeedsTimestamp(PendingPrewrite),
    /// A batch of blind commits needs a timestamp for each.
    NeedsTimestamps(BlindPlan),
    /// Another transaction holds a lock that the command needs.
    Locked(WaitFor),
    /// These locks must be resolved through their primaries first.
    NeedsResolution(Vec<LockInfo>),
    /// The response would exceed this many bytes.
    TooLarge(usize),
}

impl TxnCommand {
    /// Returns true if the command may scan a whole region, which is too slow for a network thread.
    pub(super) fn may_scan_region(&self) -> bool {
        matches!(
            self,
            TxnCommand::Maintenance(_)
                | TxnCommand::ScanLocks { .. }
                | TxnCommand::Reserve(_)
                | TxnCommand::DeleteKeys(_)
        )
    }

    /// Returns the approximate memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        let mutation_bytes = |mutation: &mvcc::Mutation| match &mutation.kind {
            MutationKind::Put(value) | MutationKind::Insert(value) => {
                mutation.key.len() + value.len()
            }
            MutationKind::Delete | MutationKind::Lock | MutationKind::CheckNotExists => {
                mutation.key.len()
            }
        };
        if let TxnCommand::Prewrite(req) = self {
            let reads = req.reads.iter().map(|read| read.key.len() + read.value_hash.len());
            return req.mutations.iter().map(mutation_bytes).chain(reads).sum();
        }
        if let TxnCommand::Blind(batch) = self {
            return batch.own().bytes();
        }
        if let TxnCommand::Reserve(request) = self {
            return request.bytes();
        }
        self.keys().iter().map(|key| key.encoded().len()).sum()
    }

    /// Returns the keys that the command names, which must all be in the region.
    pub(super) fn keys(&self) -> Vec<Key> {
        let all = |keys: &[Bytes]| keys.iter().map(|key| Key::new(key)).collect();
        match self {
            TxnCommand::Prewrite(req) => req.mutations.iter().map(|it| Key::new(&it.key)).collect(),
            TxnCommand::Blind(batch) => batch.writes().map(|it| it.key.clone()).collect(),
            TxnCommand::Commit { keys, .. }
            | TxnCommand::BatchRollback { keys, .. }
            | TxnCommand::CheckSecondaries { keys, .. } => all(keys),
            TxnCommand::Cleanup { key, .. } | TxnCommand::HeartBeat { primary: key, .. } => {
                vec![Key::new(key)]
            }
            TxnCommand::CheckStatus(req) => vec![Key::new(&req.primary)],
            TxnCommand::Resolve(_, locked) | TxnCommand::Unlock { locked, .. } => {
                locked.keys().to_vec()
            }
            TxnCommand::Lock(req) => req.keys.iter().map(|(key, _)| Key::new(key)).collect(),
            TxnCommand::ScanLocks { .. }
            | TxnCommand::DeleteRange(_)
            | TxnCommand::DeleteKeys(_)
            | TxnCommand::Reserve(_)
            | TxnCommand::Maintenance(_) => Vec::new(),
        }
    }

    /// Records read timestamps for commands that reveal a key's value or existence but may leave no
    /// record on it.
    pub(super) fn record_reads(&self, reads: &ReadTimestamps) {
        if let TxnCommand::Prewrite(req) = self {
            let at = req.for_update_ts.unwrap_or_default().max(req.start_ts);
            req.mutations.iter().for_each(|mutation| reads.record_key(&mutation.key, at));
        } else if let TxnCommand::Lock(req) = self {
            req.keys.iter().for_each(|(key, _)| reads.record_key(key, req.for_update_ts));
        } else if let TxnCommand::Blind(batch) = self {
            for commit in &batch.commits {
                let compared = commit.writes.iter().filter(|write| write.condition.is_some());
                compared.for_each(|write| reads.record_key(&write.user_key, commit.start_ts));
            }
        }
    }

    /// Returns the keys or range to latch, or `None` if nothing is left to do. `region` is the
    /// region's memcomparable range, and `named` is the result of [`Self::keys`].
    pub(super) fn scope(
        &mut self,
        reader: &dyn Reader,
        region: &KeyRange,
        named: Vec<Key>,
    ) -> Result<Option<LatchScope>, EngineError> {
        let view = MvccReader::new(reader, Tso::ZERO);
        // A deletion depends on the number of history gaps in the whole region.
        let latches_region = matches!(self, TxnCommand::DeleteRange(_));
        match self {
            TxnCommand::ScanLocks { range, .. } | TxnCommand::DeleteRange(range) => {
                *range = mvcc::wire::clip_to_region(std::mem::take(range), region);
                let is_empty = !range.end.is_empty() && range.start >= range.end;
                let latched = if latches_region { region } else { &*range };
                return Ok((!is_empty).then(|| LatchScope::Range(latched.clone())));
            }
            TxnCommand::Blind(batch) => {
                let commit = Arc::clone(batch.own());
                return Ok((!named.is_empty()).then_some(LatchScope::Joinable(named, commit)));
            }
            TxnCommand::Reserve(it) => return Ok(it.scope(region).map(LatchScope::Range)),
            TxnCommand::DeleteKeys(it) => return Ok(Some(LatchScope::Range(it.rest.clone()))),
            TxnCommand::Maintenance(task) => return Ok(Some(task.scope(region))),
            TxnCommand::Resolve(outcomes, LockSelection::Range { rest, page, .. }) => {
                let outcomes = &*outcomes;
                fill_page(&view, region, rest, page, |lock_ts| outcomes.contains_key(&lock_ts))?;
            }
            TxnCommand::Unlock {
                start_ts,
                locked: LockSelection::Range { rest, page, .. },
                ..
            } => {
                let start_ts = *start_ts;
                fill_page(&view, region, rest, page, |lock_ts| lock_ts == start_ts)?;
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
        // A command on all locks of a range names no keys, so use the page that was just filled.
        let keys = if named.is_empty() { self.keys() } else { named };
        Ok((!keys.is_empty()).then_some(LatchScope::Keys(keys)))
    }

    /// Advances to the next page, given the response for the current one. Returns true if that page
    /// succeeded and more may follow.
    pub(super) fn next_page(&mut self, response: &ResponseCmd) -> bool {
        let (locked, page_succeeded) = match (self, response) {
            (TxnCommand::Maintenance(task), _) => return task.next_page(),
            (TxnCommand::DeleteKeys(deletion), _) => return deletion.next_page(),
            (TxnCommand::Resolve(_, locked), ResponseCmd::ResolveLock(response)) => {
                (locked, response.error.is_none())
            }
            (TxnCommand::Unlock { locked, .. }, ResponseCmd::PessimisticRollback(response)) => {
                (locked, response.errors.is_empty())
            }
            _ => return false,
        };
        match locked {
            LockSelection::Range { rest, page, .. } if page_succeeded => {
                page.clear();
                rest.is_some()
            }
            LockSelection::Range { .. } | LockSelection::Keys(_) => false,
        }
    }

    /// Evaluates the command. The caller must hold the latches of all its keys. `may_wait`
    /// allows [`Evaluation::Locked`], and `may_resolve` allows [`Evaluation::NeedsResolution`].
    pub(super) fn evaluate(
        &mut self,
        view: &MvccReader<'_>,
        may_wait: bool,
        may_resolve: bool,
    ) -> Result<Evaluation, EngineError> {
        match self {
            TxnCommand::Prewrite(req) => match mvcc::prewrite(view, req.clone()) {
                Ok(PrewriteStep::Ready(effect)) => {
                    let (writes, response) = prewrite_result(effect);
                    Ok(Evaluation::Done(writes, response))
                }
                Ok(PrewriteStep::NeedsTimestamp(pending)) => {
                    Ok(Evaluation::NeedsTimestamp(pending))
                }
                Err(failure) => {
                    to_evaluation(Err(failure), prewrite_response, ResponseCmd::Prewrite)
                }
            },
            TxnCommand::Blind(batch) => {
                let plan = mvcc::plan_blind_commits(view, &batch.commits)?;
                if plan.commit_count() > 0 {
                    return Ok(Evaluation::NeedsTimestamps(plan));
                }
                let (writes, response) = batch.finish_at(plan, &[]);
                Ok(Evaluation::Done(writes, response))
            }
            TxnCommand::Commit { start_ts, keys, commit_ts } => to_evaluation(
                mvcc::commit(view, *start_ts, keys, *commit_ts),
                commit_response,
                ResponseCmd::Commit,
            ),
            TxnCommand::BatchRollback { start_ts, keys } => {
                let gap_ts = keys.iter().map(|key| view.gap_ts(&Key::new(key)).0).max();
                let reply = |it: Result<(), MvccError>| {
                    let (error, gap_ts) = (it.err().map(key_error), gap_ts.unwrap_or_default());
                    BatchRollbackResponse { error, gap_ts, ..Default::default() }
                };
                let effect = mvcc::batch_rollback(view, *start_ts, keys);
                to_evaluation(effect, reply, ResponseCmd::BatchRollback)
            }
            TxnCommand::Cleanup { start_ts, key, current_ts } => to_evaluation(
                mvcc::cleanup(view, *start_ts, key, *current_ts),
                cleanup_response,
                ResponseCmd::Cleanup,
            ),
            TxnCommand::HeartBeat { start_ts, primary, ttl_ms } => {
                let effect = mvcc::heart_beat(view, *start_ts, primary, *ttl_ms);
                to_evaluation(effect, heart_beat_response, ResponseCmd::TxnHeartBeat)
            }
            TxnCommand::CheckStatus(req) => {
                let effect = mvcc::check_txn_status(view, req);
                to_evaluation(effect, check_txn_status_response, ResponseCmd::CheckTxnStatus)
            }
            TxnCommand::CheckSecondaries { start_ts, keys } => {
                let effect = mvcc::check_secondary_locks(view, *start_ts, keys);
                to_evaluation(
                    effect,
                    check_secondary_locks_response,
                    ResponseCmd::CheckSecondaryLocks,
                )
            }
            TxnCommand::ScanLocks { max_ts, range, limit, max_bytes } => {
                let Some(locks) = mvcc::collect_locks(view, *max_ts, range, *limit, *max_bytes)?
                else {
                    return Ok(Evaluation::TooLarge(*max_bytes));
                };
                let response = ResponseCmd::ScanLock(Box::new(scan_lock_response(locks)));
                Ok(Evaluation::Done(WriteBatch::new(), response))
            }
            TxnCommand::Reserve(request) => {
                let response = Box::new(scan_lock_response(request.locks(view)?));
                Ok(Evaluation::Done(WriteBatch::new(), ResponseCmd::ScanLock(response)))
            }
            TxnCommand::Resolve(outcomes, locked) => {
                let reply = |it: Result<(), MvccError>| {
                    let error = it.err().map(key_error);
                    ResolveLockResponse { error, ..Default::default() }
                };
                let mut keys = locked.released();
                if matches!(*locked, LockSelection::Range { .. }) {
                    let (safe, unverified) =
                        mvcc::split_unverified_rollbacks(view, outcomes, &keys)?;
                    if may_resolve && !unverified.is_empty() {
                        return Ok(Evaluation::NeedsResolution(unverified));
                    }
                    // A lock whose primary was unreachable stays for the client's next attempt.
                    keys = safe.into();
                }
                let effect = mvcc::resolve_locks(view, outcomes, &keys);
                to_evaluation(effect, reply, ResponseCmd::ResolveLock)
            }
            TxnCommand::Lock(req) => {
                let effect = mvcc::pessimistic_lock(view, req);
                if may_wait
                    && let Err(TxnFailure::Txn(MvccError::Locked(LockInfo { key, lock }))) = &effect
                {
                    let (waiter, holder) = (req.start_ts, lock.start_ts);
                    return Ok(Evaluation::Locked(WaitFor { waiter, holder, key: key.clone() }));
                }
                to_evaluation(
                    effect,
                    |it| pessimistic_lock_response(req, it),
                    ResponseCmd::PessimisticLock,
                )
            }
            TxnCommand::Unlock { start_ts, for_update_ts, locked } => {
                let reply = |it: Result<(), MvccError>| {
                    let errors = it.err().map(key_error).into_iter().collect();
                    PessimisticRollbackResponse { errors, ..Default::default() }
                };
                let (keys, up_to) = (locked.released(), *for_update_ts);
                let effect = mvcc::pessimistic_rollback(view, *start_ts, &keys, up_to);
                to_evaluation(effect, reply, ResponseCmd::PessimisticRollback)
            }
            TxnCommand::DeleteRange(range) if mvcc::is_empty(view.reader, range)? => {
                Ok(Evaluation::Done(WriteBatch::new(), self.empty_response()))
            }
            TxnCommand::DeleteRange(range) => {
                Ok(Evaluation::Delete(range.clone(), self.empty_response()))
            }
            TxnCommand::DeleteKeys(deletion) => deletion.evaluate(view),
            TxnCommand::Maintenance(task) => task.evaluate(view),
        }
    }

    /// Returns the deadlock response to a pessimistic lock request. `wait_chain` is the rest of the
    /// wait-for cycle.
    pub(super) fn deadlock(&self, wait: WaitFor, wait_chain: Vec<WaitFor>) -> ResponseCmd {
        let TxnCommand::Lock(req) = self else { panic!("{self:?} does not wait for locks") };
        let WaitFor { waiter, holder, key } = wait;
        let error = MvccError::Deadlock { start_ts: waiter, lock_ts: holder, key, wait_chain };
        ResponseCmd::PessimisticLock(Box::new(pessimistic_lock_response(req, Err(error))))
    }

    /// Returns the success response for a command with nothing left to do.
    pub(super) fn empty_response(&self) -> ResponseCmd {
        match self {
            TxnCommand::Prewrite(_) | TxnCommand::Blind(_) => ResponseCmd::Prewrite(Box::default()),
            TxnCommand::Commit { .. } => ResponseCmd::Commit(Box::default()),
            TxnCommand::BatchRollback { .. } => ResponseCmd::BatchRollback(Box::default()),
            TxnCommand::Cleanup { .. } => ResponseCmd::Cleanup(Box::<CleanupResponse>::default()),
            TxnCommand::HeartBeat { .. } => ResponseCmd::TxnHeartBeat(Box::default()),
            TxnCommand::CheckStatus(_) => ResponseCmd::CheckTxnStatus(Box::default()),
            TxnCommand::CheckSecondaries { .. } => ResponseCmd::CheckSecondaryLocks(Box::default()),
            TxnCommand::ScanLocks { .. } | TxnCommand::Reserve(_) => {
                ResponseCmd::ScanLock(Box::<ScanLockResponse>::default())
            }
            TxnCommand::Resolve(..) => ResponseCmd::ResolveLock(Box::default()),
            TxnCommand::Lock(_) => ResponseCmd::PessimisticLock(Box::default()),
            TxnCommand::Unlock { .. } => ResponseCmd::PessimisticRollback(Box::default()),
            TxnCommand::DeleteRange(_) | TxnCommand::DeleteKeys(_) => {
                ResponseCmd::DeleteRange(Box::<DeleteRangeResponse>::default())
            }
            TxnCommand::Maintenance(_) => maintenance::empty_response(),
        }
    }
}

/// Returns the writes and the response of a completed prewrite.
pub(super) fn prewrite_result(
    effect: TxnEffect<mvcc::PrewriteOutcome>,
) -> (WriteBatch, ResponseCmd) {
    let TxnEffect { writes, output: response } = effect;
    (writes, ResponseCmd::Prewrite(Box::new(prewrite_response(Ok(response)))))
}

fn to_evaluation<A, R>(
    effect: Result<TxnEffect<A>, TxnFailure>,
    response: impl FnOnce(Result<A, MvccError>) -> R,
    wrap: impl FnOnce(Box<R>) -> ResponseCmd,
) -> Result<Evaluation, EngineError> {
    let (writes, result) = match effect {
        Ok(TxnEffect { writes, output: response }) => (writes, Ok(response)),
        Err(TxnFailure::Txn(error)) => (WriteBatch::new(), Err(error)),
        Err(TxnFailure::Engine(error)) => return Err(error),
    };
    Ok(Evaluation::Done(writes, wrap(Box::new(response(result)))))
}

/// Fills an empty `page` with the next locked keys whose lock's start timestamp satisfies `wanted`.
fn fill_page(
    view: &MvccReader<'_>,
    region: &KeyRange,
    rest: &mut Option<KeyRange>,
    page: &mut Vec<Key>,
    wanted: impl Fn(Tso) -> bool,
) -> Result<(), EngineError> {
    while page.is_empty()
        && let Some(range) = rest.clone()
    {
        let range = mvcc::wire::clip_to_region(range, region);
        let found = mvcc::scan_locks(view, &range, LOCK_PAGE_SIZE, &wanted)?;
        page.extend(found.locks.into_iter().map(|(key, _)| key));
        *rest = found.rest;
    }
    Ok(())
}
