//! The commit protocol, as a state machine without IO: it takes responses and returns the next
//! step.
//!
//! - If all keys fit in one request, it uses **one-phase commit** (1PC): the prewrite commits them.
//! - For a few small keys in several regions, it uses **async commit**: the transaction is
//!   committed once all its locks exist, and the locks are resolved in the background.
//! - Otherwise it uses **two-phase commit** (2PC): it prewrites all keys, then commits the primary,
//!   which is the commit point.
//!
//! A transaction whose reads need validation must commit at a timestamp for which they were
//! validated. It therefore never uses async commit, and uses 1PC only at the timestamp that it
//! proposes, or if the leader validates them. If the store can do neither, it locks the keys for 2PC.
//!
//! With 1PC and async commit, any prewrite whose response is lost may have committed the
//! transaction. With 2PC, this is true only of the request that commits the primary. In those cases
//! the client checks the primary's status, which rolls the transaction back unless it has committed
//! ([`CommitStep::DetermineOutcome`]). Any error other than `Undetermined` therefore means that the
//! transaction will never commit.
//!
//! A store refuses a prewrite if a range deletion may have removed the records of an earlier attempt.
//! If no such attempt can have committed, the client says so and sends the prewrite again.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::alignment::Alignment;
use quorate_proto::wire::kvrpcpb::prewrite_request::PessimisticAction;
use quorate_proto::wire::kvrpcpb::{
    Assertion, AssertionLevel, CommitResponse, KeyError, LockInfo, Mutation, Op, PrewriteRequest,
    PrewriteResponse, ValidatedRead,
};

use super::{
    error::{TxnError, blocked_by, from_key_error},
    lock::{TxnOutcome, is_pessimistic},
};
use crate::base::error::Error;

/// Maximum total bytes of the keys in an async commit.
const ASYNC_BYTES: usize = 4 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitProtocol {
    OnePhase,
    Async,
    TwoPhases,
}

/// The next step of a commit.
#[derive(Debug)]
pub(super) enum CommitStep {
    /// Get a commit timestamp, validate any reads at it, commit the primary, and pass the result to
    /// [`Committer::on_primary_result`]. Pass an earlier failure to [`Committer::abandon`].
    CommitPrimary,
    /// Determine the transaction's outcome, and pass it to [`Committer::on_outcome`].
    DetermineOutcome,
    /// The transaction is committed.
    Committed {
        at: Tso,
        /// True if its locks remain to be resolved.
        locked: bool,
    },
    /// The transaction will never commit, unless the error is `Undetermined`.
    Failed(TxnError),
}

/// The state machine of one transaction's commit.
#[derive(Debug)]
pub(super) struct Committer {
    start: Tso,
    primary: Bytes,
    /// Keys that were locked pessimistically, at the start timestamp.
    pessimistic_keys: BTreeSet<Bytes>,
    /// True if any key may have a pessimistic lock, even one that was never reported as granted.
    is_pessimistic: bool,
    keys: usize,
    protocol: CommitProtocol,
    /// The earliest commit timestamp that the transaction's locks allow.
    min_commit_ts: Tso,
    /// The commit timestamp that the client proposes for 1PC (see
    /// [`Committer::propose_commit_ts`]).
    proposed_commit_ts: Option<Tso>,
    commit_ts: Option<Tso>,
    /// True if the transaction's reads must be validated for its commit timestamp.
    validates_reads: bool,
    /// The reads that the leader must validate before it commits in one phase.
    delegated_reads: Vec<ValidatedRead>,
    /// True if a 1PC prewrite got no response, and its keys were then prewritten in several parts.
    /// Those parts also succeed if the transaction has committed.
    lost_1pc_before_split: bool,
    /// True if a request that may have committed the transaction got no response.
    maybe_applied: bool,
    /// The end of the newest history gap that is known to hide no attempt.
    known_gap_ts: u64,
    /// True if some of the transaction's keys may be locked.
    may_hold_locks: bool,
    /// Start timestamps of the transactions whose locks this commit has already encountered.
    seen_txns: BTreeSet<u64>,
    failure: Option<TxnError>,
}

impl Committer {
    /// Creates a committer for mutations that span `parts` requests. The first key is the primary.
    pub(super) fn new(start: Tso, mutations: &[Mutation], parts: usize, async_keys: usize) -> Self {
        let bytes: usize = mutations.iter().map(|mutation| mutation.key.len()).sum();
        let protocol = match parts {
            1 => CommitProtocol::OnePhase,
            _ if mutations.len() <= async_keys && bytes <= ASYNC_BYTES => CommitProtocol::Async,
            _ => CommitProtocol::TwoPhases,
        };
        Self {
            start,
            primary: mutations[0].key.clone(),
            pessimistic_keys: BTreeSet::new(),
            is_pessimistic: false,
            keys: mutations.len(),
            protocol,
            min_commit_ts: start.next(),
            proposed_commit_ts: None,
            commit_ts: None,
            validates_reads: false,
            delegated_reads: Vec::new(),
            lost_1pc_before_split: false,
            maybe_applied: false,
            known_gap_ts: 0,
            may_hold_locks: false,
            seen_txns: BTreeSet::new(),
            failure: None,
        }
    }

    /// Makes the commit pessimistic, with the granted locks and the primary that they name.
    pub(super) fn with_pessimistic_locks(
        self,
        primary: Bytes,
        pessimistic_keys: BTreeSet<Bytes>,
    ) -> Self {
        Self { primary, may_hold_locks: true, is_pessimistic: true, pessimistic_keys, ..self }
    }

    /// Restricts the commit to timestamps that the client chooses, so that it can validate them.
    pub(super) fn require_validation(&mut self) {
        self.validates_reads = true;
        if !self.can_propose_commit_ts() {
            self.protocol = CommitProtocol::TwoPhases;
        }
    }

    /// Makes a 1PC prewrite carry `reads`, which the client has not validated.
    pub(super) fn delegate_validation(&mut self, reads: Vec<ValidatedRead>) {
        self.delegated_reads = reads;
    }

    /// Returns true if the store can use a commit timestamp that the client proposes.
    pub(super) fn can_propose_commit_ts(&self) -> bool {
        self.protocol == CommitProtocol::OnePhase && !self.is_pessimistic
    }

    /// Proposes a commit timestamp for 1PC. The store fetches its own only if the keys were read at
    /// a later timestamp. This moves a TSO request from the store to the client, which batches it
    /// with its other TSO requests.
    pub(super) fn propose_commit_ts(&mut self, at: Tso) {
        self.proposed_commit_ts = Some(at);
    }

    /// Builds the prewrite request for `mutations`, a subset of `all`, under the current protocol.
    pub(super) fn prewrite(&self, mutations: &[Mutation], all: &[Mutation]) -> PrewriteRequest {
        let primary = &self.primary;
        // Only the primary lock lists the secondaries.
        let lists_secondaries = self.protocol == CommitProtocol::Async
            && mutations.iter().any(|mutation| mutation.key == *primary);
        let secondaries =
            all.iter().filter(|mutation| lists_secondaries && mutation.key != *primary);
        let mut mutations = mutations.to_vec();
        for mutation in
            mutations.iter_mut().filter(|mutation| self.pessimistic_keys.contains(&mutation.key))
        {
            // For a pessimistically locked key, the store checks only explicit assertions.
            if mutation.op() == Op::Insert {
                mutation.set_assertion(Assertion::NotExist);
            }
        }
        let level = match mutations.iter().any(|mutation| mutation.assertion != 0) {
            true => AssertionLevel::Strict,
            false => AssertionLevel::Off,
        };
        let action = |mutation: &Mutation| match self.pessimistic_keys.contains(&mutation.key) {
            true => PessimisticAction::DoPessimisticCheck.into(),
            false => PessimisticAction::DoConstraintCheck.into(),
        };
        // The region may have split since the protocol was chosen.
        let try_one_pc = self.protocol == CommitProtocol::OnePhase && mutations.len() == all.len();
        let earliest = self.proposed_commit_ts.unwrap_or(self.start.next()).0;
        let (min_commit_ts, max_commit_ts) = match (self.validates_reads, try_one_pc) {
            (false, _) => (earliest, 0),
            (true, true) => (earliest, earliest),
            // Without a minimum, readers wait instead of pushing, which would void the validation.
            (true, false) => (0, 0),
        };
        PrewriteRequest {
            pessimistic_actions: mutations
                .iter()
                .filter(|_| self.is_pessimistic)
                .map(action)
                .collect(),
            for_update_ts: if self.is_pessimistic { self.start.0 } else { 0 },
            primary_lock: primary.clone(),
            start_version: self.start.0,
            txn_size: all.len() as u64,
            min_commit_ts,
            max_commit_ts,
            use_async_commit: self.protocol == CommitProtocol::Async,
            secondaries: secondaries.map(|mutation| mutation.key.clone()).collect(),
            try_one_pc,
            reads: if try_one_pc { self.delegated_reads.clone() } else { Vec::new() },
            assertion_level: level.into(),
            known_gap_ts: self.known_gap_ts,
            mutations,
            ..PrewriteRequest::default()
        }
    }

    /// Returns true if a prewrite was refused for a history gap that hides no attempt. Its keys
    /// must then be prewritten again, and its result is not passed to [`Self::on_prewrite_result`].
    pub(super) fn passes_gap(&mut self, maybe_applied: bool, response: &PrewriteResponse) -> bool {
        let passes = response.gap_ts > 0 && !maybe_applied && !self.maybe_applied;
        if passes {
            self.known_gap_ts = self.known_gap_ts.max(response.gap_ts);
        }
        passes
    }

    /// Returns the end of the newest history gap that is known to hide no attempt.
    pub(super) fn known_gap_ts(&self) -> u64 {
        self.known_gap_ts
    }

    /// Returns the keys besides the primary whose records decide the outcome.
    pub(super) fn deciding_secondaries(&self, all: &[Mutation]) -> Vec<Bytes> {
        let keys = all.iter().map(|mutation| &mutation.key);
        let decides =
            |key: &&Bytes| self.protocol == CommitProtocol::Async && **key != self.primary;
        keys.filter(decides).cloned().collect()
    }

    /// Handles the result of prewriting `keys` keys. Returns the conflicting locks of other
    /// transactions. After those are resolved, the same keys must be prewritten again.
    pub(super) fn on_prewrite_result(
        &mut self,
        keys: usize,
        maybe_applied: bool,
        response: Result<PrewriteResponse, Error>,
    ) -> Vec<LockInfo> {
        // With 2PC, a lost prewrite can leave locks but cannot commit.
        self.maybe_applied |= maybe_applied && self.protocol != CommitProtocol::TwoPhases;
        self.may_hold_locks |= maybe_applied;
        self.lost_1pc_before_split |=
            self.maybe_applied && self.protocol == CommitProtocol::OnePhase && keys < self.keys;
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                self.fail(error.into());
                return Vec::new();
            }
        };
        self.may_hold_locks |= response.errors.is_empty();
        let mut locks = Vec::new();
        for error in response.errors {
            match error.locked {
                Some(lock) => locks.push(lock),
                None => self.fail(from_key_error("commit", error)),
            }
        }
        if self.failure.is_some() || !locks.is_empty() {
            return locks;
        }
        let has_all_keys = keys == self.keys;
        self.min_commit_ts = self.min_commit_ts.max(Tso(response.min_commit_ts));
        match self.protocol {
            CommitProtocol::OnePhase if has_all_keys && response.one_pc_commit_ts > 0 => {
                self.commit_ts = Some(Tso(response.one_pc_commit_ts));
            }
            CommitProtocol::Async if response.min_commit_ts > 0 => {}
            // The store fell back to 2PC for these locks, so the whole transaction must use 2PC.
            CommitProtocol::OnePhase | CommitProtocol::Async | CommitProtocol::TwoPhases => {
                self.protocol = CommitProtocol::TwoPhases
            }
        }
        Vec::new()
    }

    /// Handles the conflicting locks of a round of prewrites, and fails the commit if waiting could
    /// deadlock. The deadlock detector does not see these waits, so a transaction that holds locks
    /// keeps waiting only for older transactions that are committing. For any other lock it makes
    /// one attempt at resolution, which rolls back the lock's owner if its client has died, and
    /// fails if the lock is still there.
    pub(super) fn on_conflicting_locks(&mut self, locks: &[LockInfo]) {
        let may_wait_for_this_txn = |lock: &&LockInfo| {
            self.may_hold_locks
                && self.seen_txns.contains(&lock.lock_version)
                && (lock.lock_version > self.start.0 || is_pessimistic(lock))
        };
        if let Some(lock) = locks.iter().find(may_wait_for_this_txn) {
            self.fail(blocked_by(lock));
        }
        self.seen_txns.extend(locks.iter().map(|lock| lock.lock_version));
    }

    /// Marks the commit as failed. Only the first reason is kept.
    pub(super) fn fail(&mut self, reason: TxnError) {
        self.failure.get_or_insert(reason);
    }

    /// Returns true if the commit has failed, so that prewriting must stop.
    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Returns the name of the current protocol, which a store may have changed to 2PC.
    pub(super) fn protocol_name(&self) -> &'static str {
        match self.protocol {
            CommitProtocol::OnePhase => "1pc",
            CommitProtocol::Async => "async",
            CommitProtocol::TwoPhases => "2pc",
        }
    }

    /// Returns true if the transaction may have left locks.
    pub(super) fn has_locked(&self) -> bool {
        self.may_hold_locks
    }

    /// Returns the step that follows the last prewrite response.
    pub(super) fn next(&mut self) -> CommitStep {
        if let Some(at) = self.commit_ts {
            return CommitStep::Committed { at, locked: false };
        }
        match (self.failure.take(), self.protocol) {
            (Some(reason), _) if !self.maybe_applied => CommitStep::Failed(reason),
            (Some(reason), _) => {
                self.failure = Some(reason);
                CommitStep::DetermineOutcome
            }
            (None, CommitProtocol::Async) => {
                CommitStep::Committed { at: self.min_commit_ts, locked: true }
            }
            (None, CommitProtocol::OnePhase | CommitProtocol::TwoPhases) => {
                // All retried prewrites succeeded, so the lost responses no longer matter.
                self.maybe_applied = false;
                CommitStep::CommitPrimary
            }
        }
    }

    /// Handles a failure of [`CommitStep::CommitPrimary`] that left the primary unchanged.
    pub(super) fn abandon(&mut self, reason: TxnError) -> CommitStep {
        if !self.lost_1pc_before_split {
            return CommitStep::Failed(reason);
        }
        self.fail(reason);
        CommitStep::DetermineOutcome
    }

    /// Handles the result of committing the primary at `at`.
    pub(super) fn on_primary_result(
        &mut self,
        at: Tso,
        maybe_applied: bool,
        response: Result<CommitResponse, Error>,
    ) -> CommitStep {
        self.maybe_applied = maybe_applied && response.is_err();
        match response {
            Ok(CommitResponse { error: None, commit_version, .. }) => {
                // An earlier attempt may have committed it at another timestamp.
                let at = if commit_version > 0 { Tso(commit_version) } else { at };
                CommitStep::Committed { at, locked: true }
            }
            // A reader has pushed the lock's `min_commit_ts` past this timestamp.
            Ok(CommitResponse {
                error: Some(KeyError { commit_ts_expired: Some(_), .. }), ..
            }) => CommitStep::CommitPrimary,
            // The lost attempt may have committed, and GC or a range deletion removed its record.
            Ok(CommitResponse { error: Some(error), .. }) if maybe_applied => {
                self.fail(from_key_error("commit", error));
                CommitStep::DetermineOutcome
            }
            Ok(CommitResponse { error: Some(error), .. }) => {
                self.abandon(from_key_error("commit", error))
            }
            Err(error) if self.maybe_applied => {
                self.fail(error.into());
                CommitStep::DetermineOutcome
            }
            Err(error) => self.abandon(error.into()),
        }
    }

    /// Handles the transaction's outcome, or the failure to determine it in time.
    pub(super) fn on_outcome(&mut self, outcome: Result<TxnOutcome, TxnError>) -> CommitStep {
        let cause = match (outcome, self.failure.take()) {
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
                let reason = "the response to its commit was lost".to_owned();
                return CommitStep::Failed(TxnError::RolledBack { reason });
            }
            (Ok(TxnOutcome::Alive { .. }), _) => "the transaction still holds its locks".to_owned(),
            (Err(error), _) => error.to_string(),
        };
        let start = crate::placement::Timestamp::from_u64(self.start.0);
        CommitStep::Failed(TxnError::Undetermined { start, cause })
    }
}

/// Makes a 1PC prewrite ask for an aligned timestamp.
pub(super) fn with_alignment(
    mut request: PrewriteRequest,
    alignment: Alignment,
) -> PrewriteRequest {
    if request.try_one_pc && alignment.is_required() {
        (request.try_one_pc, request.aligned_one_pc) = (false, alignment.shift());
    }
    request
}

#[cfg(test)]
#[path = "commit_tests.rs"]
mod tests;
