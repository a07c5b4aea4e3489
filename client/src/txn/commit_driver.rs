//! Executes the steps that [`Committer`] returns. Rare paths are boxed to keep the commit future
//! small.

use std::{
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, Either, select},
};
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{CommitRequest, Mutation, PrewriteRequest, TxnHeartBeatRequest};
use tracing::{debug, debug_span};

use super::{
    call::{RegionResponse, TxnCall},
    commit::{CommitStep, Committer, with_alignment},
    error::TxnResult,
    lock_set::LockSet,
    pessimistic::TxnStart,
    read_set::ReadSet,
    resolve::LockResolver,
};
use crate::base::{error::Error, trace::traced};
use crate::dispatch::{
    client::Client,
    execute::RetryState,
    parts::{BatchSpec, PART_BYTES, WRITE_ITEMS},
    undetermined::UndeterminedCommit,
};

/// Number of transaction heartbeats within the TTL of a lock.
const HEARTBEATS_PER_TTL: u32 = 3;
/// Maximum renewal intervals by which a lock or a reservation outlasts the usual TTL. It then lasts
/// 20 s by default.
pub(super) const MAX_EXTRA_INTERVALS: u32 = 17;
/// Maximum keys in the request that commits the primary of a validated or aligned transaction.
const PRIMARY_BATCH_KEYS: usize = 64;

/// A transaction that is being committed.
pub(super) struct CommitDriver {
    pub(super) client: Client,
    pub(super) txn_start: TxnStart,
    /// The primary key, which is one of the mutations.
    pub(super) primary: Bytes,
    /// The pessimistic locks, all of which are on keys of the mutations.
    pub(super) locks: LockSet,
    /// The transaction's writes, sorted by key. Never empty.
    pub(super) mutations: Vec<Mutation>,
    /// The reads of a serializable transaction that prewrite does not check.
    pub(super) unchecked_reads: Option<ReadSet>,
    /// A prefetched timestamp to propose as the 1PC commit timestamp, instead of fetching a new
    /// one.
    pub(super) proposed_commit_ts: Option<Tso>,
    /// True if the writes depend on no snapshot, so that 1PC needs no conflict check.
    pub(super) is_blind: bool,
}

/// Ends a commit in the background if it is dropped before it has a result.
struct RunningCommit {
    driver: CommitDriver,
    /// True from the first request that may lock a key until the commit has a result.
    needs_cleanup: AtomicBool,
}

impl Drop for RunningCommit {
    fn drop(&mut self) {
        if *self.needs_cleanup.get_mut() {
            let CommitDriver { client, txn_start, primary, .. } = &self.driver;
            let (start, keys) = (txn_start.start, self.driver.keys());
            let settle = client.for_cleanup().settle_commit(start, primary.clone(), keys);
            client.inner.spawn_cleanup(settle);
        }
    }
}

/// The result of a commit, and whether locks remain to be resolved.
struct CommitResult {
    result: TxnResult<Tso>,
    may_hold_locks: bool,
}

/// Returns the lock TTL in milliseconds, counted from the start of a transaction that began at
/// `at`.
pub(super) fn lock_ttl_ms(client: &Client, at: Instant) -> u64 {
    (client.inner.io.now() - at + client.inner.txn_limits.lock_ttl).as_millis() as u64
}

/// Returns the milliseconds by which the locks of `mutations` outlast others: one renewal interval
/// per MiB, because a heartbeat or a commit waits behind the prewrites in the Raft log.
pub(super) fn extra_ttl_ms(client: &Client, mutations: &[Mutation]) -> u64 {
    let mib = mutations.iter().map(bytes).sum::<usize>() >> 20;
    renewal_interval(client).as_millis() as u64 * (mib as u64).min(MAX_EXTRA_INTERVALS.into())
}

/// Returns the time between a transaction's heartbeats, and between a reservation's renewals.
pub(super) fn renewal_interval(client: &Client) -> Duration {
    client.inner.txn_limits.lock_ttl / HEARTBEATS_PER_TTL
}

/// Extends the TTL of the transaction's primary lock.
pub(super) async fn heartbeat(client: &Client, start: Tso, ttl_ms: u64, primary: &Bytes) {
    let request = TxnHeartBeatRequest {
        primary_lock: primary.clone(),
        start_version: start.0,
        advise_lock_ttl: ttl_ms,
        context: None,
    };
    let mut attempt = client.inner.txn_retry_state("heartbeat");
    // The lock may not be written yet, or may already be gone. The commit detects a lost lock.
    if let Err(error) = client.inner.call_one(&mut attempt, primary, request).await {
        debug!(%error, "transaction heartbeat failed");
    }
}

fn key(mutation: &Mutation) -> &Bytes {
    &mutation.key
}

fn bytes(mutation: &Mutation) -> usize {
    mutation.key.len() + mutation.value.len() + 16
}

/// Describes how to divide a prewrite into requests.
pub(super) fn prewrite_spec<M>(primary: &Bytes, make_request: M) -> BatchSpec<Mutation, M> {
    // Each lock stores a copy of the primary key, so a long one allows fewer keys per request.
    let max_items = WRITE_ITEMS.min(PART_BYTES / primary.len().max(1));
    BatchSpec { key, bytes, max_items, make_request }
}

impl CommitDriver {
    /// Commits the transaction and returns its commit timestamp.
    pub(super) fn run(self) -> BoxFuture<'static, TxnResult<Tso>> {
        let needs_cleanup = AtomicBool::new(!self.locks.is_empty());
        let (start_ts, keys) = (self.txn_start.start.0, self.mutations.len());
        let running = RunningCommit { driver: self, needs_cleanup };
        let commit = Box::pin(async move {
            let RunningCommit { driver, needs_cleanup } = &running;
            // Without heartbeats, the locks would expire after a few seconds.
            let (steps, heartbeats) = (driver.run_steps(needs_cleanup), driver.keep_alive());
            let commit_result = match select(pin!(steps), pin!(heartbeats)).await {
                Either::Left((commit_result, _)) => commit_result,
                Either::Right(_) => unreachable!("the heartbeat loop never returns"),
            };
            needs_cleanup.store(false, Ordering::Relaxed);
            let result = commit_result.result.as_ref().map(|at| Some(*at));
            driver.client.track_result(driver.txn_start.start, result);
            if commit_result.may_hold_locks {
                let inner = &driver.client.inner;
                // The locks must be released even if the caller's time is up.
                let client = match inner.end {
                    Some(_) => driver.client.until(None),
                    None => driver.client.clone(),
                };
                let (done, released) = oneshot::channel::<()>();
                let at = commit_result.result.as_ref().ok().copied();
                let release = client.finish_keys(driver.txn_start.start, driver.keys(), at);
                // A task of its own finishes the release even if the caller stops waiting.
                inner.spawn_cleanup(release.map(|()| drop(done)));
                if inner.awaits_lock_release {
                    // The outcome of the commit does not depend on the release.
                    let _ = released.await;
                }
            }
            commit_result.result
        });
        traced(debug_span!("commit", start_ts, keys), commit)
    }

    fn keys(&self) -> Vec<Bytes> {
        self.mutations.iter().map(key).cloned().collect()
    }

    fn retry_state(&self) -> RetryState {
        self.client.inner.txn_retry_state("commit")
    }

    /// Runs the protocol. Sets `has_prewritten` before it sends a prewrite.
    async fn run_steps(&self, has_prewritten: &AtomicBool) -> CommitResult {
        let mut commit = match self.prewrite(has_prewritten).await {
            Ok(commit) => commit,
            Err(error) => {
                debug!(%error, "commit failed");
                return CommitResult { result: Err(error), may_hold_locks: !self.locks.is_empty() };
            }
        };
        let mut step = commit.next();
        loop {
            step = match step {
                CommitStep::CommitPrimary => Box::pin(self.commit_primary(&mut commit)).await,
                CommitStep::DetermineOutcome => {
                    debug!("determining the outcome");
                    let (start, others) =
                        (self.txn_start.start, commit.deciding_secondaries(&self.mutations));
                    let gap_ts = commit.known_gap_ts();
                    let outcome =
                        self.client.determine_outcome(start, &self.primary, &others, gap_ts);
                    commit.on_outcome(Box::pin(outcome).await)
                }
                CommitStep::Committed { at, locked } => {
                    debug!(protocol = commit.protocol_name(), commit_ts = at.0, "committed");
                    return CommitResult { result: Ok(at), may_hold_locks: locked };
                }
                CommitStep::Failed(error) => {
                    debug!(protocol = commit.protocol_name(), %error, "commit failed");
                    if error.is_undetermined() {
                        let record = self.record(&commit);
                        self.client.inner.undetermined.insert(self.txn_start.start, record);
                    }
                    // If the outcome is unknown, the transaction may have committed, so do not roll
                    // back its locks.
                    let locked = commit.has_locked() && !error.is_undetermined();
                    return CommitResult { result: Err(error), may_hold_locks: locked };
                }
            };
        }
    }

    /// Returns what is needed to settle the commit later.
    fn record(&self, commit: &Committer) -> UndeterminedCommit {
        let secondaries = commit.deciding_secondaries(&self.mutations);
        UndeterminedCommit::new(&self.primary, &secondaries, commit.known_gap_ts())
    }

    async fn fresh_commit_ts(&self) -> Result<Tso, Error> {
        let (inner, alignment) = (&self.client.inner, self.client.inner.alignment);
        if !alignment.is_required() {
            return inner.io.timestamp().await;
        }
        let first = inner
            .io
            .commit_timestamps(alignment.block(), alignment, inner.options.deadline)
            .await?;
        Ok(alignment.round_up(first))
    }

    async fn commit_primary(&self, commit: &mut Committer) -> CommitStep {
        let at = match self.fresh_commit_ts().await {
            Ok(at) => at,
            Err(error) => return commit.abandon(error.into()),
        };
        if let Some(reads) = &self.unchecked_reads
            && let Err(error) = self.client.validate(reads, at, Some(self.txn_start.start)).await
        {
            return commit.abandon(error);
        }
        let primary = &self.primary;
        let request = |region_end: &Bytes| CommitRequest {
            start_version: self.txn_start.start.0,
            keys: self.primary_batch(region_end),
            commit_version: at.0,
            context: None,
        };
        let mut attempt = self.retry_state();
        let response = self.client.inner.call(&mut attempt, primary, request).await;
        let response = response.and_then(|response| match response {
            RegionResponse::Response(response, _) => Ok(response),
            RegionResponse::TooLarge(reason) => Err(Error::Refused { operation: "commit", reason }),
        });
        commit.on_primary_result(at, attempt.maybe_applied, response)
    }

    /// Returns the keys to commit first. Readers wait for the locks of a validated transaction, and
    /// readers of commit timestamps for those of an aligned one. So the keys that follow its primary
    /// in the same region are released in the same write.
    fn primary_batch(&self, region_end: &Bytes) -> Vec<Bytes> {
        let delays_readers =
            self.unchecked_reads.is_some() || self.client.inner.alignment.is_required();
        let limit = if delays_readers { PRIMARY_BATCH_KEYS } else { 1 };
        let after = self.mutations.partition_point(|mutation| mutation.key <= self.primary);
        let following = self.mutations[after..].iter().map(key);
        let neighbours = following.take_while(|key| region_end.is_empty() || *key < region_end);
        std::iter::once(&self.primary).chain(neighbours).take(limit).cloned().collect()
    }

    /// Prewrites all keys, resolving conflicting locks, and returns the committer with the results.
    async fn prewrite(&self, has_prewritten: &AtomicBool) -> TxnResult<Committer> {
        let inner = &self.client.inner;
        let mut attempt = self.retry_state();
        let spec = prewrite_spec(&self.primary, ());
        let is_aligned = inner.alignment.is_required();
        let (mut parts, mut to_prewrite, mut secondaries) = (1, self.mutations.clone(), Vec::new());
        if self.mutations.len() > 1 {
            let (mut partitions, failed) =
                inner.partition(&attempt, self.mutations.clone(), &spec).await;
            failed.map(|part| part.result).transpose()?;
            parts = partitions.len();
            // A lock without its primary cannot be pushed, and would delay change feeds.
            let has_primary = |part: &Vec<Mutation>| part.iter().any(|it| it.key == self.primary);
            if is_aligned && let Some(index) = partitions.iter().position(has_primary) {
                to_prewrite = partitions.remove(index);
                secondaries = partitions.concat();
            }
        }
        let start = self.txn_start.start;
        // The timestamp of an async commit is derived from its locks, and may not be unique.
        let async_keys = if is_aligned { 0 } else { inner.txn_limits.async_keys };
        let mut commit = Committer::new(start, &self.mutations, parts, async_keys);
        if !self.locks.is_empty() {
            commit =
                commit.with_pessimistic_locks(self.primary.clone(), self.locks.granted.clone());
        }
        if self.unchecked_reads.is_some() {
            commit.require_validation();
        }
        if commit.can_propose_commit_ts() {
            self.propose_commit_ts(&mut commit, &attempt).await?;
            if self.unchecked_reads.is_some() {
                // Like the reads that it repeats, a validation can take many deadlines.
                attempt = self.retry_state();
            }
        }
        has_prewritten.store(true, Ordering::Relaxed);
        let extra_ttl_ms = extra_ttl_ms(&self.client, &self.mutations);
        while !to_prewrite.is_empty() {
            if let Err(error) = self.client.track_prewrite(start, || self.record(&commit)) {
                commit.fail(error);
                break;
            }
            let sent_at = inner.io.now();
            let parts = {
                let make = |mutations: &[Mutation], context| {
                    let lock_ttl = lock_ttl_ms(&self.client, self.txn_start.instant) + extra_ttl_ms;
                    let request = commit.prewrite(mutations, &self.mutations);
                    let blind = self.is_blind && request.try_one_pc;
                    let request = PrewriteRequest {
                        context: self.txn_start.context(),
                        lock_ttl,
                        blind,
                        ..request
                    };
                    with_alignment(request, inner.alignment).command(context)
                };
                let spec = prewrite_spec(&self.primary, make);
                inner.run_parts(&attempt, std::mem::take(&mut to_prewrite), &spec).await
            };
            // The time for which a gateway's prewrite has waited in a busy store does not count.
            if inner.io.now() - sent_at > inner.options.read_attempt
                && inner.on_behalf.waits_at(inner.io.now())
            {
                attempt = self.retry_state();
            }
            let mut locks = Vec::new();
            for part in parts {
                let response = part.result;
                let response = response
                    .and_then(|response| PrewriteRequest::extract_response(&attempt, response));
                if response.as_ref().is_ok_and(|it| commit.passes_gap(part.maybe_applied, it)) {
                    to_prewrite.extend(part.items);
                    continue;
                }
                let conflicts =
                    commit.on_prewrite_result(part.items.len(), part.maybe_applied, response);
                if !conflicts.is_empty() {
                    to_prewrite.extend(part.items);
                    locks.extend(conflicts);
                }
            }
            commit.on_conflicting_locks(&locks);
            if commit.has_failed() {
                break;
            }
            if to_prewrite.is_empty() {
                to_prewrite = std::mem::take(&mut secondaries);
            }
            to_prewrite.sort_unstable_by(|a, b| a.key.cmp(&b.key));
            if !locks.is_empty()
                && let Err(error) =
                    Box::pin(self.client.resolve_locks(&mut attempt, locks, LockResolver::Writer))
                        .await
            {
                commit.fail(error);
                break;
            }
        }
        Ok(commit)
    }

    /// Chooses the timestamp to propose for 1PC. Validates any reads for it, unless the leader can.
    async fn propose_commit_ts(
        &self,
        commit: &mut Committer,
        attempt: &RetryState,
    ) -> TxnResult<()> {
        let (client, inner) = (&self.client, &self.client.inner);
        let (alignment, deadline) = (inner.alignment, inner.options.deadline);
        let at = match (&self.unchecked_reads, self.proposed_commit_ts) {
            (None, Some(offer)) if !alignment.is_required() => offer,
            (None, _) => {
                let count = alignment.block();
                alignment.round_up(inner.io.commit_timestamps(count, alignment, deadline).await?)
            }
            (Some(reads), _) => {
                // The store accepts only a timestamp above all reads, including these. No other
                // transaction can commit at either of two consecutive timestamps.
                let first =
                    inner.io.commit_timestamps(1 + alignment.block(), alignment, deadline).await?;
                let at = alignment.round_up(first.next());
                match client.reads_for_leader(attempt, reads, &self.primary).await? {
                    Some(reads) => commit.delegate_validation(reads),
                    None => client.validate(reads, at.prev(), None).await?,
                }
                at
            }
        };
        commit.propose_commit_ts(at);
        Ok(())
    }

    async fn keep_alive(&self) {
        let TxnStart { start, instant: at, .. } = self.txn_start;
        loop {
            self.client.inner.io.sleep(renewal_interval(&self.client)).await;
            let ttl_ms =
                lock_ttl_ms(&self.client, at) + extra_ttl_ms(&self.client, &self.mutations);
            Box::pin(heartbeat(&self.client, start, ttl_ms, &self.primary)).await;
        }
    }
}
