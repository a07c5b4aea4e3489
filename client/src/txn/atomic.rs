//! Atomic writes: comparisons and additions that the leader evaluates on one transactional key.
//!
//! An atomic write is a one-phase commit. Stores recognize a repeated request by its start
//! timestamp. If a response was lost and the last one reports no commit, the lost request may still
//! arrive, so the client rolls the transaction back before it reports that nothing was written.
//! If a range deletion may have removed the commit record, the outcome is undetermined.

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::atomic_write::{Condition, Update};
use quorate_proto::wire::kvrpcpb::{self, AtomicMismatch, KeyError, PrewriteRequest};

use super::{
    DEADLINE_MARGIN,
    commit::with_alignment,
    error::{TxnError, TxnResult, blocked_by, erased, from_key_error},
    lock::TxnOutcome,
    resolve::LockResolver,
};
use crate::{
    base::{
        bytes::IntoBytes,
        error::Error,
        limits::{check_key, check_pair},
    },
    dispatch::{client::Client, execute::RetryState, undetermined::UndeterminedCommit},
    placement::Timestamp,
};

const OPERATION: &str = "atomic write";

/// A change of one transactional key for [`Client::write_atomic`]. It can have one condition. A
/// write with several is refused.
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct AtomicWrite {
    pub(super) key: Bytes,
    update: Update,
    conditions: Vec<Condition>,
    max_lock_waits: u32,
}

/// The result of [`Client::write_atomic`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the condition may have been false"]
pub enum AtomicOutcome {
    /// The write is committed.
    #[non_exhaustive]
    Committed {
        /// The commit timestamp.
        at: Timestamp,
        /// The key's new value after an [`AtomicWrite::increment`].
        sum: Option<i64>,
    },
    /// The condition was false, and nothing was written.
    #[non_exhaustive]
    Mismatch {
        /// The key's value and its commit timestamp, or `None` if the key was absent.
        found: Option<(Bytes, Timestamp)>,
    },
}

/// The first start timestamp of an atomic write, and the first commit timestamp that it proposes.
#[derive(Clone, Copy)]
pub(super) struct AtomicTimestamps {
    pub(super) start: Tso,
    pub(super) offer: Tso,
}

impl AtomicWrite {
    /// Sets `key` to `value`.
    pub fn put<K, V>(key: impl IntoBytes<K>, value: impl IntoBytes<V>) -> Self {
        Self::new(key.into_owned_bytes(), Update::Put(value.into_owned_bytes()))
    }

    /// Deletes `key`.
    pub fn delete<K>(key: impl IntoBytes<K>) -> Self {
        Self::new(key.into_owned_bytes(), Update::Delete(true))
    }

    /// Adds `by` to the decimal integer stored at `key`. An absent key counts as 0.
    pub fn increment<K>(key: impl IntoBytes<K>, by: i64) -> Self {
        Self::new(key.into_owned_bytes(), Update::Add(by))
    }

    /// Writes only if the key has the value `expected`.
    pub fn if_value<V>(self, expected: impl IntoBytes<V>) -> Self {
        self.with_condition(Condition::Value(expected.into_owned_bytes()))
    }

    /// Writes only if the key has no value.
    pub fn if_absent(self) -> Self {
        self.with_condition(Condition::Absent(true))
    }

    /// Writes only if the key's current value was committed at `at`. Unlike [`Self::if_value`], this
    /// detects a value that was changed and then changed back.
    pub fn if_committed_at(self, at: Timestamp) -> Self {
        self.with_condition(Condition::CommitTs(at.as_u64()))
    }

    pub(super) fn with_fence(self, value: Option<Timestamp>, since: Timestamp) -> Self {
        let (commit_ts, since) = (value.map_or(0, Timestamp::as_u64), since.as_u64());
        self.with_condition(Condition::Fence(kvrpcpb::Fence { commit_ts, since }))
    }

    fn with_condition(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Returns the condition to send. Fails if there are several, because a request holds only one.
    fn condition(&self) -> Result<Condition, Error> {
        match &self.conditions[..] {
            [] => Ok(Condition::Always(true)),
            [condition] => Ok(condition.clone()),
            several => Err(Error::InvalidArgument(format!(
                "an atomic write can have one condition, not {}; use a transaction to check several",
                several.len()
            ))),
        }
    }

    pub(super) fn new(key: Bytes, update: Update) -> Self {
        Self { key, update, conditions: Vec::new(), max_lock_waits: u32::MAX }
    }

    pub(super) fn with_max_lock_waits(self, max_lock_waits: u32) -> Self {
        Self { max_lock_waits, ..self }
    }

    fn check(&self) -> Result<(), Error> {
        if let Update::Put(value) = &self.update {
            check_pair(&self.key, value)?;
        }
        if let Condition::Value(expected) = self.condition()? {
            check_pair(&self.key, &expected)?;
        }
        check_key(&self.key)
    }
}

impl Client {
    /// Commits `write` as a strictly serializable transaction of its own, exactly once even if
    /// responses are lost. The region's leader evaluates it against the key's newest value, so
    /// concurrent atomic writes never conflict, and share their Raft round trips.
    ///
    /// ```no_run
    /// # async fn example(client: &quorate_client::Client) -> quorate_client::TxnResult<()> {
    /// use quorate_client::{AtomicOutcome, AtomicWrite};
    ///
    /// // A write without a condition has no mismatch.
    /// let _ = client.write_atomic(AtomicWrite::increment("visits", 1)).await?;
    /// let claim = AtomicWrite::put("owner", "Ada").if_absent();
    /// if let AtomicOutcome::Mismatch { found, .. } = client.write_atomic(claim).await? {
    ///     println!("already owned: {found:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`TxnError::Blocked`] if another transaction holds the key's lock until the deadline.
    /// [`Error::InvalidArgument`] if the write has more than one condition.
    /// [`Error::Refused`] if an increment's value or sum is not an `i64`. Nothing is written
    /// unless the error is [`TxnError::Undetermined`].
    pub async fn write_atomic(&self, write: AtomicWrite) -> TxnResult<AtomicOutcome> {
        write.check()?;
        self.run_atomic(self.allocate_atomic(1).await?, write).await
    }

    /// Like [`Self::write_atomic`], but reports a write as undetermined if it is still running after
    /// about one operation deadline. This is not a stable API.
    #[doc(hidden)]
    pub async fn write_atomic_within_deadline(
        &self,
        write: AtomicWrite,
    ) -> TxnResult<AtomicOutcome> {
        let end = self.inner.txn_retry_state(OPERATION).deadline + DEADLINE_MARGIN;
        self.inner.io.timeout_at(end, self.write_atomic(write)).await.unwrap_or_else(|| {
            let cause = "no result within the deadline".to_owned();
            Err(Error::Undetermined { operation: OPERATION, cause }.into())
        })
    }

    /// Allocates a start and a commit timestamp for each of `versions`.
    pub(super) async fn allocate_atomic(&self, versions: u32) -> TxnResult<AtomicTimestamps> {
        let deadline = self.inner.options.deadline;
        if self.inner.expects_mismatch {
            let start = self.inner.io.timestamps(versions, deadline).await?;
            return Ok(AtomicTimestamps { start, offer: Tso::ZERO });
        }
        let alignment = self.inner.alignment;
        // Stores ignore a proposal of `start + 1`, so one timestamp stays unused.
        let before_commits = versions + 1;
        let count = before_commits + versions * alignment.block();
        let start = self.inner.io.commit_timestamps(count, alignment, deadline).await?;
        let offer = alignment.round_up(Tso(start.0 + u64::from(before_commits)));
        Ok(AtomicTimestamps { start, offer })
    }

    pub(super) fn run_atomic(
        &self,
        timestamps: AtomicTimestamps,
        write: AtomicWrite,
    ) -> BoxFuture<'_, TxnResult<AtomicOutcome>> {
        let start = timestamps.start;
        let run = async move {
            let mut attempt = self.inner.txn_retry_state(OPERATION);
            let mut known_gap_ts = 0;
            let result =
                self.send_atomic(&mut attempt, &mut known_gap_ts, timestamps, &write).await;
            if !attempt.maybe_applied || matches!(result, Ok(AtomicOutcome::Committed { .. })) {
                return result;
            }
            match (Box::pin(self.settle_atomic(start, known_gap_ts, &write)).await, result) {
                (Ok(Some(committed)), _) => Ok(committed),
                (Ok(None), Err(TxnError::Failed(Error::Undetermined { cause, .. }))) => {
                    Err(TxnError::RolledBack { reason: cause })
                }
                (Ok(None), result) => result,
                (Err(error), _) => {
                    let record = UndeterminedCommit::new(&write.key, &[], known_gap_ts);
                    self.inner.undetermined.insert(start, record);
                    let (start, cause) = (Timestamp::from_u64(start.0), error.to_string());
                    Err(TxnError::Undetermined { start, cause })
                }
            }
        };
        Box::pin(run.inspect(move |result| {
            let commit_ts = result.as_ref().map(|outcome| match outcome {
                AtomicOutcome::Committed { at, .. } => Some(Tso(at.as_u64())),
                AtomicOutcome::Mismatch { .. } => None,
            });
            self.track_result(start, commit_ts);
        }))
    }

    /// Sends the write until no lock blocks it.
    async fn send_atomic(
        &self,
        attempt: &mut RetryState,
        known_gap_ts: &mut u64,
        AtomicTimestamps { start, offer }: AtomicTimestamps,
        write: &AtomicWrite,
    ) -> TxnResult<AtomicOutcome> {
        let key = &write.key;
        let update = Some(write.update.clone());
        let condition = Some(write.condition()?);
        let request = PrewriteRequest {
            primary_lock: key.clone(),
            start_version: start.0,
            min_commit_ts: offer.0,
            try_one_pc: true,
            atomic: Some(kvrpcpb::AtomicWrite { update, condition }),
            ..PrewriteRequest::default()
        };
        let mut request = with_alignment(request, self.inner.alignment);
        let mut waits_left = write.max_lock_waits;
        let response = loop {
            self.track_prewrite(start, || UndeterminedCommit::new(key, &[], *known_gap_ts))?;
            let mut response = self.inner.call_one(attempt, key, request.clone()).await?;
            match response.errors.pop() {
                None => break response,
                // Every attempt so far was refused, so the gap hides none.
                Some(_) if response.gap_ts > request.known_gap_ts && !attempt.maybe_applied => {
                    request.known_gap_ts = response.gap_ts;
                    *known_gap_ts = response.gap_ts;
                }
                Some(KeyError { locked: Some(lock), .. }) => {
                    waits_left = waits_left.checked_sub(1).ok_or_else(|| blocked_by(&lock))?;
                    self.resolve_locks(attempt, vec![lock], LockResolver::Writer).await?;
                }
                Some(error) => return Err(from_key_error(OPERATION, error)),
            }
        };
        if let Some(AtomicMismatch { value, commit_ts }) = response.mismatch {
            let found = (commit_ts > 0).then(|| (value, Timestamp::from_u64(commit_ts)));
            return Ok(AtomicOutcome::Mismatch { found });
        }
        let at = Timestamp::from_u64(response.one_pc_commit_ts);
        Ok(AtomicOutcome::Committed { at, sum: response.sum })
    }

    /// Returns the write's outcome if it has committed, and otherwise ensures that it never will.
    async fn settle_atomic(
        &self,
        start: Tso,
        known_gap_ts: u64,
        write: &AtomicWrite,
    ) -> TxnResult<Option<AtomicOutcome>> {
        // The transaction takes no lock, so it is never reported as alive.
        let TxnOutcome::Committed(at) =
            self.determine_outcome(start, &write.key, &[], known_gap_ts).await?
        else {
            return Ok(None);
        };
        let (at, mut sum) = (Timestamp::from_u64(at.0), None);
        if let Update::Add(_) = write.update {
            let value = self.snapshot(at).get(write.key.clone()).await?;
            let stored = value.and_then(|value| str::from_utf8(&value).ok()?.parse().ok());
            sum = Some(stored.ok_or_else(|| erased(OPERATION))?);
        }
        Ok(Some(AtomicOutcome::Committed { at, sum }))
    }
}
