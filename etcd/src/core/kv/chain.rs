//! Commits transactions that have only one key in common, without taking turns
//! (`docs/design/etcd.md#chains`).
//!
//! All of them read and lock their other keys at once. Each then commits by writing the shared key,
//! on the condition that it has the record of the previous one. Those writes are sent together, and
//! share a Raft command. One that arrives out of order, or after another gateway's write, is
//! evaluated and sent again while it keeps its locks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::join_all};
use quorate_client::{
    AtomicOutcome, AtomicWrite, Client, PreparedTxn, Secondary, Timestamp, Versioned,
};

use super::{
    link::{Link, PREVIOUS, RUNS_ALONE, Reads},
    plan::Plan,
    stored::Storage,
    view::View,
    waiter::Waiter,
};
use crate::{
    core::{
        error::{Error, Result},
        layout,
        revision::Revisions,
    },
    pb,
};

/// The most transactions in a chain.
pub(super) const MAX_LINKS: usize = 48;
/// The fewest that are tried together, however few have succeeded before.
pub(super) const MIN_LINKS: usize = 4;
/// The rounds in a row that other writers of the key may win.
const MAX_LOST_ROUNDS: u32 = 12;
/// A larger value is not sent as a condition: the next link waits for its commit.
const MAX_CONDITION_BYTES: usize = 16 << 10;

/// A request whose reads or prewrites take longer leaves the chain. Its region may be unavailable.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// One attempt to serve the first requests in the queue of `key`.
pub(super) struct Chain<'a> {
    pub(super) storage: &'a Arc<Storage>,
    /// It names the client that waits longest.
    pub(super) client: Client,
    pub(super) key: &'a Bytes,
    pub(super) revisions: Revisions,
    /// The requests, until they are served. Those that remain have written nothing.
    pub(super) waiters: Vec<Option<Waiter>>,
}

struct Member {
    /// Its index in [`Chain::waiters`].
    index: usize,
    reads: Reads,
    secondaries: BTreeMap<Bytes, Secondary>,
    txn: PreparedTxn,
}

impl Chain<'_> {
    pub(super) async fn run(&mut self) -> Result<()> {
        let (mut members, mut stored) = self.select().await?;
        if members.len() < 2 {
            return Ok(());
        }
        let io = self.storage.context.io();
        let deadline = io.now() + STEP_TIMEOUT;
        let prewrites = Vec::from_iter(
            members
                .iter_mut()
                .map(|it| io.timeout_at(deadline, it.txn.prewrite(&it.secondaries).boxed())),
        );
        let mut results = join_all(prewrites).await.into_iter();
        members.retain(|_| matches!(results.next(), Some(Some(Ok(())))));
        let (mut window, mut lost_rounds) = (MAX_LINKS, 0);
        while !members.is_empty() && lost_rounds < MAX_LOST_ROUNDS {
            let before = members.len();
            self.commit_round(&mut members, window, &mut stored).await?;
            let ended = before - members.len();
            window = (2 * ended).max(window / 2).max(MIN_LINKS);
            lost_rounds = if ended == 0 { lost_rounds + 1 } else { 0 };
        }
        Ok(())
    }

    /// Evaluates all requests at one snapshot, and responds to those that write nothing. Returns
    /// those that can follow each other, and the shared key's version.
    async fn select(&mut self) -> Result<(Vec<Member>, Option<Versioned>)> {
        let (context, stored_key) = (&self.storage.context, layout::data_key(self.key));
        let txns = self.client.begin_prepared(&stored_key, self.waiters.len() as u32).await?;
        let view = Arc::new(self.storage.newest(self.client.clone()).await?);
        let stored = view.get(stored_key).await?;
        let mut state = self.decode(stored.clone())?;
        let deadline = context.io().now() + STEP_TIMEOUT;
        let evaluations = Vec::from_iter((0..self.waiters.len()).map(|index| {
            let reads = Reads::new(self.key.clone(), index as u8, &context.responses);
            let (request, state, source) =
                (self.request(index), state.as_ref(), &*view as &dyn View);
            async move {
                let plan = reads.plan(request, state, Some(source)).boxed();
                let plan = context.io().timeout_at(deadline, plan).await;
                (plan.unwrap_or(Err(RUNS_ALONE)), reads)
            }
            .boxed()
        }));
        let evaluations = join_all(evaluations).await;
        let (mut members, mut used) = (Vec::new(), BTreeSet::new());
        for (index, ((plan, reads), txn)) in evaluations.into_iter().zip(txns).enumerate() {
            match plan {
                Err(error) if error == RUNS_ALONE => {}
                Err(error) => self.take(index).respond(Err(error)),
                Ok(plan) if plan.writes().next().is_none() => {
                    let (waiter, view) = (self.take(index), Arc::clone(&view));
                    let task =
                        async move { waiter.respond(plan.respond(&*view, view.revision).await) };
                    context.io().spawn(task.boxed());
                }
                Ok(_) => {
                    if let Some(link) = reads.link(self.request(index), state.as_ref())
                        && link.secondaries.keys().all(|key| !used.contains(key))
                    {
                        state = link.result(self.key);
                        used.extend(link.secondaries.keys().cloned());
                        members.push(Member { index, reads, secondaries: link.secondaries, txn });
                    }
                }
            }
        }
        Ok((members, stored))
    }

    /// Sends the commits of up to `window` members, and removes those that have ended. `stored`
    /// becomes the newest version in the responses.
    async fn commit_round(
        &mut self,
        members: &mut Vec<Member>,
        window: usize,
        stored: &mut Option<Versioned>,
    ) -> Result<()> {
        let (links, writes) = self.links(&members[..window.min(members.len())], stored.as_ref())?;
        if links.is_empty() {
            members.remove(0);
            return Ok(());
        }
        let commits = Vec::from_iter(members.iter_mut().map(|it| &mut it.txn).zip(writes));
        let outcomes = self.client.commit_prepared(commits).await?;
        let (mut results, mut versions) = (links.into_iter().zip(outcomes), BTreeMap::new());
        let mut has_failed = false;
        members.retain(|member| {
            match results.next() {
                None => return true,
                Some((_, Ok(AtomicOutcome::Mismatch { found, .. }))) => {
                    versions.extend(found.map(|(value, at)| (at, Some(value))));
                    return true;
                }
                Some((link, Ok(AtomicOutcome::Committed { at, .. }))) => {
                    versions.insert(at, link.record.map(|record| record.encode()));
                    self.storage.chained.fetch_add(1, Ordering::Relaxed);
                    self.respond(member.index, link.plan, at);
                }
                Some((_, Err(error))) => {
                    has_failed = true;
                    if error.is_undetermined() {
                        self.take(member.index).respond(Err(error.into()));
                    }
                }
            }
            false
        });
        if has_failed {
            // The key is unavailable, or locked by a transaction that may be waiting for the others.
            members.clear();
        }
        *stored = versions
            .pop_last()
            .and_then(|(commit_ts, it)| Some(Versioned { value: it?, commit_ts }));
        Ok(())
    }

    /// Evaluates members in order, up to one that needs the revision of its predecessor or other
    /// secondaries than it has prewritten. Returns their links and their writes of the shared key.
    fn links(
        &self,
        members: &[Member],
        stored: Option<&Versioned>,
    ) -> Result<(Vec<Link>, Vec<AtomicWrite>)> {
        let (first, key) = (self.decode(stored.cloned())?, layout::data_key(self.key));
        let (mut links, mut writes) = (Vec::<Link>::new(), Vec::new());
        for member in members {
            let request = self.request(member.index);
            let state = links.last().map_or_else(|| first.clone(), |it| it.result(self.key));
            let link = member.reads.link(request, state.as_ref());
            let Some(link) = link.filter(|it| it.secondaries == member.secondaries) else { break };
            let write = match &link.record {
                Some(record) => AtomicWrite::put(key.clone(), record.encode()),
                None => AtomicWrite::delete(key.clone()),
            };
            writes.push(match (links.last(), stored) {
                (None, Some(stored)) => write.if_committed_at(stored.commit_ts),
                (None, None) => write.if_absent(),
                (Some(last), _) => {
                    match first.as_ref().and_then(|it| last.condition_for(request, it)) {
                        Some(it) if it.value.len() <= MAX_CONDITION_BYTES => {
                            write.if_value(it.encode())
                        }
                        Some(_) | None => break,
                    }
                }
            });
            links.push(link);
        }
        Ok((links, writes))
    }

    /// Responds to a committed request, in a task, because its ranges may wait for later links.
    fn respond(&mut self, index: usize, mut plan: Plan, at: Timestamp) {
        let (waiter, revisions, key) =
            (self.take(index), self.revisions, layout::data_key(self.key));
        let before = self.storage.view(
            self.storage.client_of(&waiter.write),
            revisions,
            revisions.revision(at) - 1,
        );
        let response = async move {
            // Another gateway may have written the expected record, so only the store knows when.
            for pair in plan.replaced_pairs() {
                if pair.mod_revision == PREVIOUS {
                    let found =
                        before.get(key.clone()).await?.ok_or_else(Error::overtaken_by_gc)?;
                    pair.mod_revision = revisions.revision(found.commit_ts);
                }
            }
            plan.respond(&before, before.revision).await
        };
        let task = response.map(|result| waiter.respond(result.map_err(Error::after_commit)));
        self.storage.context.io().spawn(task.boxed());
    }

    fn decode(&self, stored: Option<Versioned>) -> Result<Option<pb::KeyValue>> {
        stored.map(|it| self.storage.decode(self.key.clone(), it, self.revisions)).transpose()
    }

    fn request(&self, index: usize) -> &pb::TxnRequest {
        &self.waiters[index].as_ref().expect("the request is not served yet").write.request
    }

    fn take(&mut self, index: usize) -> Waiter {
        self.waiters[index].take().expect("a request is served once")
    }
}
