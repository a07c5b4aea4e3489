//! Carries out what [`Committer`] decides. What is rare is boxed: every commit would copy its state.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::{
    Tso,
    wire::kvrpcpb::{
        BatchRollbackRequest, CommitRequest, Mutation, PrewriteRequest, TxnHeartBeatRequest,
    },
};
use tracing::debug;

use super::{
    call::TxnCall,
    commit::{CommitStep, Committer},
    error::TxnResult,
    hold::Beginning,
    resolve::LockResolver,
};
use crate::{
    Client,
    execute::RetryState,
    parts::{PART_BYTES, PartShape, WRITE_ITEMS},
};

/// How long locks outlive the last sign of their client. As TiKV's clients have it.
const LIFE: Duration = Duration::from_secs(3);
/// How often such a sign is given.
pub(super) const SIGN: Duration = Duration::from_secs(1);

/// A transaction that is being committed.
pub(super) struct Finish {
    pub(super) client: Client,
    pub(super) beginning: Beginning,
    /// The key that decides. It is among the mutations.
    pub(super) primary: Bytes,
    /// Keys that it has locked before, or has tried to.
    pub(super) held: BTreeSet<Bytes>,
    /// At least one, in the order of their keys.
    pub(super) mutations: Vec<Mutation>,
    /// A timestamp of its own that is offered instead of a fresh one.
    pub(super) offer: Option<Tso>,
}

/// How it ended, and whether locks are left that have to follow.
struct CommitEnd {
    result: TxnResult<Tso>,
    locked: bool,
}

/// Milliseconds from the start of a transaction to the end of its locks, if it began `at`.
pub(super) fn life(at: Instant) -> u64 {
    (at.elapsed() + LIFE).as_millis() as u64
}

/// Tells the primary of a transaction that its client is there.
pub(super) async fn heartbeat(client: &Client, start: Tso, at: Instant, primary: &Bytes) {
    let request = TxnHeartBeatRequest {
        primary_lock: primary.clone(),
        start_version: start.0,
        advise_lock_ttl: life(at),
        context: None,
    };
    let mut attempt = client.inner.transactional("heartbeat");
    // There is no lock yet, or no more. The commit will notice.
    if let Err(error) = client.inner.call_one(&mut attempt, primary, request).await {
        debug!(%error, "no heartbeat of a transaction");
    }
}

fn key(mutation: &Mutation) -> &Bytes {
    &mutation.key
}

fn bytes(mutation: &Mutation) -> usize {
    mutation.key.len() + mutation.value.len() + 16
}

impl Finish {
    /// Commits; when.
    pub(super) fn run(self) -> BoxFuture<'static, TxnResult<Tso>> {
        Box::pin(async move {
            // Locks only outlive their first seconds where somebody says that they shall.
            let ended = tokio::select! {
                biased;
                ended = self.steps() => ended,
                () = self.stay_alive() => unreachable!("it goes on for ever"),
            };
            if ended.locked {
                self.release(ended.result.as_ref().ok().copied());
            }
            ended.result
        })
    }

    fn attempt(&self) -> RetryState {
        self.client.inner.transactional("commit")
    }

    async fn steps(&self) -> CommitEnd {
        let mut commit = match self.prewrite().await {
            Ok(commit) => commit,
            Err(error) => return CommitEnd { result: Err(error), locked: !self.held.is_empty() },
        };
        let mut step = commit.next();
        loop {
            step = match step {
                CommitStep::CommitPrimary => Box::pin(self.commit_primary(&mut commit)).await,
                CommitStep::Settle => {
                    let fate =
                        Box::pin(self.client.settle(self.beginning.start, &self.primary)).await;
                    commit.settled(fate)
                }
                CommitStep::Committed { at, locked } => {
                    return CommitEnd { result: Ok(at), locked };
                }
                CommitStep::Failed(error) => {
                    // Where nobody knows, the locks may be those of a committed transaction.
                    let locked = commit.has_locked() && !error.is_undetermined();
                    return CommitEnd { result: Err(error), locked };
                }
            };
        }
    }

    async fn commit_primary(&self, commit: &mut Committer) -> CommitStep {
        let at = match self.client.placement().timestamp().await {
            Ok(at) => Tso(at.as_u64()),
            Err(error) => return CommitStep::Failed(error.into()),
        };
        let primary = &self.primary;
        let request = CommitRequest {
            start_version: self.beginning.start.0,
            keys: vec![primary.clone()],
            commit_version: at.0,
            context: None,
        };
        let mut attempt = self.attempt();
        let answer = self.client.inner.call_one(&mut attempt, primary, request).await;
        commit.primary(at, attempt.open, answer)
    }

    /// Locks all keys, or whatever the first phase comes to.
    async fn prewrite(&self) -> TxnResult<Committer> {
        let inner = &self.client.inner;
        // Each lock has a copy of the primary.
        let most_items = WRITE_ITEMS.min(PART_BYTES / self.primary.len().max(1));
        let mut attempt = self.attempt();
        let shape = PartShape { key, bytes, most_items, make: () };
        let mut parts = 1;
        if self.mutations.len() > 1 {
            let (cut, failed) = inner.cut(&attempt, self.mutations.clone(), &shape).await;
            failed.map(|part| part.result).transpose()?;
            parts = cut.len();
        }
        let (start, held) = (self.beginning.start, self.held.clone());
        let mut commit =
            Committer::new(start, &self.mutations, parts).after(self.primary.clone(), held);
        if commit.wants_offer() {
            commit.offer(match self.offer {
                Some(offer) => offer,
                None => Tso(inner.placement.timestamps(1, inner.options.deadline).await?.as_u64()),
            });
        }
        let mut left = self.mutations.clone();
        while !left.is_empty() {
            let parts = {
                let make = |mutations: &[Mutation], context| {
                    let lock_ttl = life(self.beginning.at);
                    let request = commit.prewrite(mutations, &self.mutations);
                    PrewriteRequest { lock_ttl, ..request }.command(context)
                };
                let shape = PartShape { key, bytes, most_items, make };
                inner.run_parts(&attempt, std::mem::take(&mut left), &shape).await
            };
            let mut locks = Vec::new();
            for part in parts {
                let answer = part.result;
                let answer = answer.and_then(|answer| PrewriteRequest::answer(&attempt, answer));
                let met = commit.prewritten(part.items.len(), part.open, answer);
                if !met.is_empty() {
                    left.extend(part.items);
                    locks.extend(met);
                }
            }
            commit.meet(&locks);
            if commit.has_failed() {
                break;
            }
            left.sort_unstable_by(|a, b| a.key.cmp(&b.key));
            if !locks.is_empty()
                && let Err(error) =
                    Box::pin(self.client.clear(&mut attempt, locks, LockResolver::Writer)).await
            {
                commit.fail(error);
                break;
            }
        }
        Ok(commit)
    }

    async fn stay_alive(&self) {
        let Beginning { start, at, .. } = self.beginning;
        loop {
            tokio::time::sleep(SIGN).await;
            Box::pin(heartbeat(&self.client, start, at, &self.primary)).await;
        }
    }

    /// Makes commits of the locks, or removes them, behind the caller's back. Whoever meets one that is
    /// left does the same.
    fn release(self, at: Option<Tso>) {
        let runtime = self.client.inner.stores.directory().runtime().clone();
        runtime.spawn(async move {
            let make = |mutations: &[Mutation], context| {
                let keys = mutations.iter().map(|mutation| mutation.key.clone()).collect();
                let start_version = self.beginning.start.0;
                match at {
                    Some(at) => {
                        let commit_version = at.0;
                        CommitRequest { start_version, keys, commit_version, context: None }
                            .command(context)
                    }
                    None => {
                        BatchRollbackRequest { start_version, keys, context: None }.command(context)
                    }
                }
            };
            let shape =
                PartShape { key, bytes: |one| one.key.len(), most_items: WRITE_ITEMS, make };
            let attempt = self.attempt();
            for part in self.client.inner.run_parts(&attempt, self.mutations, &shape).await {
                if let Err(error) = part.result {
                    debug!(%error, "locks of a transaction are left");
                }
            }
        });
    }
}
