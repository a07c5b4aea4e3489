//! How a transaction commits: a plain value that is told every answer and says what comes next.
//!
//! - All keys in one part: **one phase**. The request that brings them commits them.
//! - A few small keys in several regions: **async commit**. The transaction is committed once all of its
//!   locks exist; they are made commits behind the caller's back.
//! - Everything else: **two phases**. First all locks, then the commit of the primary, which decides.
//!
//! In the first two ways a request that is lost may have committed the transaction, in the third only
//! the last one may. Then the primary is asked what became of it, which ends it if nothing did
//! ([`CommitStep::Settle`]), so that a failure is a failure for good.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::{
    Tso,
    wire::kvrpcpb::{
        Assertion, AssertionLevel, CommitResponse, KeyError, LockInfo, Mutation, Op,
        PrewriteRequest, PrewriteResponse, prewrite_request::PessimisticAction,
    },
};

use super::{
    error::{TxnError, blocked, refused},
    lock::{TxnOutcome, is_pessimistic},
};
use crate::Error;

/// Most keys of an async commit: the lock of the primary lists them all.
const ASYNC_KEYS: usize = 256;
/// Most bytes of those keys.
const ASYNC_BYTES: usize = 4 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitProtocol {
    OnePhase,
    Async,
    TwoPhases,
}

/// What comes next.
#[derive(Debug)]
pub(super) enum CommitStep {
    /// Take a timestamp, commit the primary at it, and tell [`Committer::primary`].
    CommitPrimary,
    /// Find out what became of the transaction, and tell [`Committer::settled`].
    Settle,
    /// It is committed.
    Committed {
        at: Tso,
        /// Its locks are still there.
        locked: bool,
    },
    /// It is not, and never will be, unless the error says that nobody knows.
    Failed(TxnError),
}

/// See the module.
#[derive(Debug)]
pub(super) struct Committer {
    start: Tso,
    primary: Bytes,
    /// Keys that were locked before, as of the start.
    held: BTreeSet<Bytes>,
    keys: usize,
    way: CommitProtocol,
    /// The earliest that its locks let it commit at.
    least: Tso,
    /// See [`Committer::offer`].
    offered: Option<Tso>,
    committed: Option<Tso>,
    /// A request that may have committed it was lost.
    open: bool,
    /// Some of its keys may be locked.
    locked: bool,
    /// Transactions whose locks it has met before.
    met: BTreeSet<u64>,
    failure: Option<TxnError>,
}

impl Committer {
    /// Of a transaction whose keys lie in so many parts. The first one decides.
    pub(super) fn new(start: Tso, mutations: &[Mutation], parts: usize) -> Self {
        let bytes: usize = mutations.iter().map(|mutation| mutation.key.len()).sum();
        let way = match parts {
            1 => CommitProtocol::OnePhase,
            _ if mutations.len() <= ASYNC_KEYS && bytes <= ASYNC_BYTES => CommitProtocol::Async,
            _ => CommitProtocol::TwoPhases,
        };
        Self {
            start,
            primary: mutations[0].key.clone(),
            held: BTreeSet::new(),
            keys: mutations.len(),
            way,
            least: start.next(),
            offered: None,
            committed: None,
            open: false,
            locked: false,
            met: BTreeSet::new(),
            failure: None,
        }
    }

    /// Of one that has locked these keys before. `primary` is what it named then.
    pub(super) fn after(self, primary: Bytes, held: BTreeSet<Bytes>) -> Self {
        Self { primary, locked: !held.is_empty(), held, ..self }
    }

    /// True where a store may take a timestamp of the client's.
    pub(super) fn wants_offer(&self) -> bool {
        self.way == CommitProtocol::OnePhase && self.held.is_empty()
    }

    /// It commits at this timestamp, unless its keys were read later: then the store asks for another.
    /// Here the question is shared with all that begin; at the store it would be a round trip of its own.
    pub(super) fn offer(&mut self, at: Tso) {
        self.offered = Some(at);
    }

    /// The request that locks some of its keys, in the way the transaction goes.
    pub(super) fn prewrite(&self, mutations: &[Mutation], all: &[Mutation]) -> PrewriteRequest {
        let primary = &self.primary;
        // The list is kept with the lock of the primary.
        let lists =
            self.way == CommitProtocol::Async && mutations.iter().any(|one| one.key == *primary);
        let secondaries = all.iter().filter(|one| lists && one.key != *primary);
        let mut mutations = mutations.to_vec();
        for one in mutations.iter_mut().filter(|one| self.held.contains(&one.key)) {
            // Of a key that is locked, a store only checks what is claimed.
            if one.op() == Op::Insert {
                one.set_assertion(Assertion::NotExist);
            }
        }
        let level = match mutations.iter().any(|one| one.assertion != 0) {
            true => AssertionLevel::Strict,
            false => AssertionLevel::Off,
        };
        let action = |one: &Mutation| match self.held.contains(&one.key) {
            true => PessimisticAction::DoPessimisticCheck.into(),
            false => PessimisticAction::DoConstraintCheck.into(),
        };
        let has_held = !self.held.is_empty();
        PrewriteRequest {
            pessimistic_actions: mutations.iter().filter(|_| has_held).map(action).collect(),
            for_update_ts: if has_held { self.start.0 } else { 0 },
            primary_lock: primary.clone(),
            start_version: self.start.0,
            txn_size: all.len() as u64,
            min_commit_ts: self.offered.unwrap_or(self.start.next()).0,
            use_async_commit: self.way == CommitProtocol::Async,
            secondaries: secondaries.map(|one| one.key.clone()).collect(),
            // Its region may have been split since.
            try_one_pc: self.way == CommitProtocol::OnePhase && mutations.len() == all.len(),
            assertion_level: level.into(),
            mutations,
            ..PrewriteRequest::default()
        }
    }

    /// The answer to a prewrite of so many keys. Returns the locks of others that were in the way: once
    /// they are gone the same keys have to be prewritten again.
    pub(super) fn prewritten(
        &mut self,
        keys: usize,
        open: bool,
        answer: Result<PrewriteResponse, Error>,
    ) -> Vec<LockInfo> {
        // In two phases it can only have locked.
        self.open |= open && self.way != CommitProtocol::TwoPhases;
        self.locked |= open;
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                self.fail(error.into());
                return Vec::new();
            }
        };
        self.locked |= answer.errors.is_empty();
        let mut locks = Vec::new();
        for error in answer.errors {
            match error.locked {
                Some(lock) => locks.push(lock),
                None => self.fail(refused("commit", error)),
            }
        }
        if self.failure.is_some() || !locks.is_empty() {
            return locks;
        }
        let whole = keys == self.keys;
        self.least = self.least.max(Tso(answer.min_commit_ts));
        match self.way {
            CommitProtocol::OnePhase if whole && answer.one_pc_commit_ts > 0 => {
                self.committed = Some(Tso(answer.one_pc_commit_ts));
            }
            CommitProtocol::Async if answer.min_commit_ts > 0 => {}
            // These locks are for two phases, so the others do not commit the transaction either.
            CommitProtocol::OnePhase | CommitProtocol::Async | CommitProtocol::TwoPhases => {
                self.way = CommitProtocol::TwoPhases
            }
        }
        Vec::new()
    }

    /// These locks were in the way of a round of prewrites. No detector sees such waits, so whoever holds
    /// keys waits only for older commits; for others once, which ends them if their client is gone.
    pub(super) fn meet(&mut self, locks: &[LockInfo]) {
        let may_wait_for_us = |lock: &&LockInfo| {
            self.locked
                && self.met.contains(&lock.lock_version)
                && (lock.lock_version > self.start.0 || is_pessimistic(lock))
        };
        if let Some(lock) = locks.iter().find(may_wait_for_us) {
            self.fail(blocked(lock));
        }
        self.met.extend(locks.iter().map(|lock| lock.lock_version));
    }

    /// Gives up. The first reason counts.
    pub(super) fn fail(&mut self, reason: TxnError) {
        self.failure.get_or_insert(reason);
    }

    /// True once nothing more is to be prewritten.
    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Whether a transaction that failed may have left locks.
    pub(super) fn has_locked(&self) -> bool {
        self.locked
    }

    /// After the last answer to a prewrite.
    pub(super) fn next(&mut self) -> CommitStep {
        if let Some(at) = self.committed {
            return CommitStep::Committed { at, locked: false };
        }
        match (self.failure.take(), self.way) {
            (Some(reason), _) if !self.open => CommitStep::Failed(reason),
            (Some(reason), _) => {
                self.failure = Some(reason);
                CommitStep::Settle
            }
            (None, CommitProtocol::Async) => CommitStep::Committed { at: self.least, locked: true },
            (None, CommitProtocol::OnePhase | CommitProtocol::TwoPhases) => {
                // Repeated prewrites were answered: no lost one matters any more.
                self.open = false;
                CommitStep::CommitPrimary
            }
        }
    }

    /// The answer to the commit of the primary at `at`.
    pub(super) fn primary(
        &mut self,
        at: Tso,
        open: bool,
        answer: Result<CommitResponse, Error>,
    ) -> CommitStep {
        self.open = open && answer.is_err();
        match answer {
            Ok(CommitResponse { error: None, commit_version, .. }) => {
                // An earlier attempt may have done it, at another time.
                let at = if commit_version > 0 { Tso(commit_version) } else { at };
                CommitStep::Committed { at, locked: true }
            }
            // Somebody has read its keys at a later time.
            Ok(CommitResponse {
                error: Some(KeyError { commit_ts_expired: Some(_), .. }), ..
            }) => CommitStep::CommitPrimary,
            // Too old for the store to know: the attempt that was lost may have committed it.
            Ok(CommitResponse { error: Some(error), .. }) if open && !error.abort.is_empty() => {
                self.fail(refused("commit", error));
                CommitStep::Settle
            }
            Ok(CommitResponse { error: Some(error), .. }) => {
                CommitStep::Failed(refused("commit", error))
            }
            Err(error) if self.open => {
                self.fail(error.into());
                CommitStep::Settle
            }
            Err(error) => CommitStep::Failed(error.into()),
        }
    }

    /// What became of it, where that could be found out in time.
    pub(super) fn settled(&mut self, fate: Result<TxnOutcome, TxnError>) -> CommitStep {
        let cause = match (fate, self.failure.take()) {
            (Ok(TxnOutcome::Committed(at)), _) => {
                return CommitStep::Committed { at, locked: true };
            }
            (
                Ok(TxnOutcome::RolledBack),
                Some(TxnError::Failed(Error::Undetermined { cause, .. })),
            ) => {
                return CommitStep::Failed(TxnError::RolledBack { reason: cause });
            }
            (Ok(TxnOutcome::RolledBack), Some(reason)) => return CommitStep::Failed(reason),
            (Ok(TxnOutcome::RolledBack), None) => {
                let reason = "its outcome was lost".to_owned();
                return CommitStep::Failed(TxnError::RolledBack { reason });
            }
            (Ok(TxnOutcome::Alive { .. }), _) => "its locks are still there".to_owned(),
            (Err(error), _) => error.to_string(),
        };
        let start = crate::Timestamp::from_u64(self.start.0);
        CommitStep::Failed(TxnError::Undetermined { start, cause })
    }
}

#[cfg(test)]
#[path = "commit_tests.rs"]
mod tests;
