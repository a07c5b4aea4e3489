//! Orders the writes of each key, with one task for each busy key.
//!
//! The task guesses the key's state, evaluates the waiting requests against it, and commits their
//! writes on the condition that the guess is right. If it is wrong, the store returns the real state.
//! A response always rests on a commit or a read that began after its request arrived.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    pin::pin,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{
    FutureExt,
    channel::oneshot,
    future::{BoxFuture, Either, join_all, poll_fn, select},
};
use parking_lot::Mutex;
use quorate_client::{MAX_SEQUENCE_VALUES, SequenceOutcome, Timestamp, TxnError, Versioned};

use super::{
    attachments::{Attachments, Outdated},
    cache::{Guess, Guesses, UnknownKeys},
    chain::{Chain, MAX_LINKS, MIN_LINKS},
    list::Paged,
    sequence::{LeaseChanges, OneKey, Sequence, has_put},
    stored::{OPTIMISTIC_ATTEMPTS, Storage, Write},
    waiter::{Use, Waiter, may_stall, shared_client},
};
use crate::{
    core::{
        error::{Error, Result},
        layout,
        revision::Revisions,
    },
    pb,
};

/// A request fails instead of joining another attempt if it has waited for this long, and the key
/// has not been written meanwhile.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// Consecutive races that a key's task may lose to other gateways before it locks the key.
const MAX_LOSSES: u32 = 6;
/// Interval at which a queue checks whether its running transaction has met an unavailable region.
const STALL_INTERVAL: Duration = Duration::from_millis(500);
/// A chain that takes longer is followed by a shorter one, because its locks delay all watches.
const SLOW_CHAIN: Duration = Duration::from_millis(500);
/// The transactions that run alone after a chain has served too few.
const TURNS_AFTER_FAILED_CHAIN: u32 = 8;

/// The queues of all keys.
pub(super) struct Queues {
    storage: Arc<Storage>,
    pub(super) attachments: Arc<Attachments>,
    state: Mutex<State>,
    unknown_keys: UnknownKeys,
}

struct State {
    /// For each stored key that has a task, the requests that it has not yet taken.
    arrivals: BTreeMap<Bytes, Vec<Waiter>>,
    guesses: Guesses,
}

impl Queues {
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        let guesses = Guesses::new(storage.context.limits.cache_bytes);
        let attachments = Attachments::new(Arc::clone(&storage.context));
        Self {
            storage,
            attachments,
            state: Mutex::new(State { arrivals: BTreeMap::new(), guesses }),
            unknown_keys: UnknownKeys::default(),
        }
    }

    /// Updates the guess for a key, unless its task holds it.
    pub(super) fn on_change(&self, stored_key: &[u8], value: Option<&[u8]>, commit_ts: Timestamp) {
        let mut state = self.state.lock();
        if !state.arrivals.contains_key(stored_key) {
            state.guesses.update(stored_key, value, commit_ts);
        }
    }

    /// Serves a checked request that may write `key`.
    pub(super) async fn submit(
        self: &Arc<Self>,
        key: Bytes,
        write: Arc<Write>,
        key_use: Use,
    ) -> Result<Paged<pb::TxnResponse>> {
        let (io, stored_key) = (self.storage.context.io(), layout::data_key(&key));
        let (caller, result) = oneshot::channel();
        let waiter = Waiter { key_use, write, deadline: io.now() + MAX_WAIT, caller };
        let is_first = match self.state.lock().arrivals.entry(stored_key.clone()) {
            Entry::Occupied(entry) => {
                entry.into_mut().push(waiter);
                false
            }
            Entry::Vacant(entry) => {
                entry.insert(vec![waiter]);
                true
            }
        };
        if is_first {
            let guess = self.state.lock().guesses.take(&stored_key);
            let (queues, waiting) = (Arc::clone(self), VecDeque::new());
            let (is_stale, losses, announced, unused) = Default::default();
            let task = KeyTask {
                queues,
                key,
                stored_key,
                waiting,
                is_unknown: guess.is_none(),
                guess,
                uses_value: false,
                is_stale,
                losses,
                announced,
                unused,
                max_leases: MAX_SEQUENCE_VALUES,
                max_links: MAX_LINKS,
                turns_alone: 0,
                written_at: None,
            };
            io.spawn(task.run().boxed());
        }
        result.await.map_err(|_| Error::Stopped.after_commit())?
    }
}

struct KeyTask {
    queues: Arc<Queues>,
    key: Bytes,
    stored_key: Bytes,
    waiting: VecDeque<Waiter>,
    /// The presumed newest version, or `None` if the key is presumed absent.
    guess: Option<Guess>,
    /// True while the key is presumed absent only because the gateway does not remember it.
    is_unknown: bool,
    /// Whether a request has depended on the key's value, as the next ones then probably will.
    uses_value: bool,
    /// True if the guess is probably wrong, so that a read is cheaper than an attempt.
    is_stale: bool,
    losses: u32,
    /// The leases to which the next commit may attach the key, and their fences.
    announced: BTreeMap<i64, Timestamp>,
    /// The leases of the last announcement, until a fenced commit attaches the key.
    unused: Vec<i64>,
    /// The limits of the next announcement and the next chain, which shrink if work is wasted.
    max_leases: usize,
    max_links: usize,
    /// The transactions that must run alone before the next chain.
    turns_alone: u32,
    written_at: Option<Instant>,
}

impl KeyTask {
    async fn run(mut self) {
        while self.take_arrivals() {
            let now = self.queues.storage.context.io().now();
            let is_stuck = self.written_at.is_none_or(|at| at + MAX_WAIT <= now);
            self.respond_if(|waiter| {
                let is_over = waiter.caller.is_canceled() || (is_stuck && waiter.deadline <= now);
                is_over.then(|| Err(Error::Timeout("the key's queue did not advance".to_owned())))
            });
            self.release_stalling();
            if !self.waiting.is_empty()
                && let Err(error) = self.advance().await
            {
                self.guess = None;
                self.respond_if(|_| Some(Err(error.clone())));
            }
        }
        self.replace_unused(Vec::new());
    }

    /// Gives up the entry of an unused announcement, which would tie its lease to the key's region.
    fn replace_unused(&mut self, next: Vec<i64>) {
        for lease in std::mem::replace(&mut self.unused, next) {
            if !self.unused.contains(&lease) {
                self.queues.attachments.on_outdated(lease, &self.key, Outdated::Unused);
            }
        }
    }

    /// Returns false, and gives up the key, if no request is left.
    fn take_arrivals(&mut self) -> bool {
        let mut state = self.queues.state.lock();
        if let Some(arrivals) = state.arrivals.get_mut(&self.stored_key) {
            self.waiting.extend(arrivals.drain(..));
        }
        if self.waiting.is_empty() {
            state.arrivals.remove(&self.stored_key);
            if let Some(guess) = self.guess.take() {
                state.guesses.insert(&self.stored_key, &guess, self.uses_value);
            }
        }
        !self.waiting.is_empty()
    }

    /// Makes one attempt. After an error, none of the requests that still wait has written.
    async fn advance(&mut self) -> Result<()> {
        let revisions = self.queues.storage.context.revisions()?;
        let state = self.guessed_state(revisions)?;
        let announced = Vec::from_iter(self.announced.keys().copied());
        let evaluate = |changes| {
            state.clone().sequence(self.waiting.iter().map_while(Waiter::one_key_request), changes)
        };
        let sequence = evaluate(LeaseChanges::Allowed { announced: &announced });
        let may_announce = sequence.requests == 0 && self.losses < MAX_LOSSES;
        let wanted = if may_announce { evaluate(LeaseChanges::Any).attached } else { Vec::new() };
        let needs_state = self.waiting.front().is_some_and(|it| it.key_use == Use::OnlyKey);
        self.uses_value |= sequence.uses_value;
        let lacks_value =
            sequence.uses_value && self.guess.as_ref().is_some_and(|it| it.lacks_value);
        if (self.is_stale && needs_state)
            || lacks_value
            || (sequence.requests > 0 && sequence.values.is_empty())
        {
            self.read(revisions).boxed().await
        } else if !wanted.is_empty() {
            self.announce(wanted).boxed().await;
            Ok(())
        } else if !needs_state && self.waiting.len() > 1 && self.turns_alone == 0 {
            self.chain(revisions).boxed().await
        } else if sequence.requests == 0 || self.losses >= MAX_LOSSES {
            self.transact_first().await;
            Ok(())
        } else {
            self.commit(sequence, state, revisions).await
        }
    }

    async fn read(&mut self, revisions: Revisions) -> Result<()> {
        let storage = &self.queues.storage;
        let view = storage.newest(storage.client_of(&self.waiting[0].write)).await?;
        let (found, revision) = (view.get(self.stored_key.clone()).await?, view.revision);
        self.on_read(found, revision, revisions)
    }

    /// Adopts the key's state at a fresh revision, and responds to all requests that would leave it
    /// unchanged. The waiting requests are concurrent, so these may overtake the others.
    fn on_read(&mut self, found: Option<Versioned>, at: i64, revisions: Revisions) -> Result<()> {
        self.guess = found.map(Guess::from);
        self.is_stale = false;
        self.is_unknown = false;
        let state = self.guessed_state(revisions)?;
        self.respond_if(|waiter| state.read(waiter.one_key_request()?, at));
        Ok(())
    }

    /// Prepares the requests that would attach the key to `leases`. The first needs the first lease.
    async fn announce(&mut self, mut leases: Vec<i64>) {
        leases.truncate(self.max_leases);
        self.replace_unused(leases.clone());
        let (storage, first) = (&self.queues.storage, &self.waiting[0].write);
        let announced = async {
            // The entry of a write that cannot succeed would keep the lease from ending.
            if storage.context.is_unavailable(&self.stored_key) {
                storage
                    .newest(storage.client_of(first))
                    .await?
                    .get(self.stored_key.clone())
                    .await?;
            }
            let announce =
                |lease: &i64| self.queues.attachments.announce(*lease, &self.key, &first.client);
            let announcements = Vec::from_iter(leases.iter().map(announce));
            Ok(join_all(announcements).await)
        };
        let mut fences = announced.await.unwrap_or_else(|error: Error| vec![Err(error)]);
        self.announced = leases
            .iter()
            .zip(&fences)
            .map_while(|(lease, fence)| Some((*lease, fence.clone().ok()??)))
            .collect();
        self.max_leases = match self.announced.len() {
            all if all == leases.len() => self.max_leases.max(2 * all),
            some => some + 1,
        };
        match fences.swap_remove(0) {
            Ok(Some(_)) => {}
            // Only the key's real state shows whether the request needs the lease.
            Ok(None) => self.transact_first().await,
            Err(error) => {
                self.waiting.pop_front().into_iter().for_each(|it| it.respond(Err(error.clone())))
            }
        }
    }

    async fn chain(&mut self, revisions: Revisions) -> Result<()> {
        let (storage, count) = (&self.queues.storage, self.max_links.min(self.waiting.len()));
        let clients = self.waiting.range(..count).map(|it| &it.write.client);
        let client = storage.context.writer().on_behalf_of(shared_client(clients));
        let waiters = self.waiting.drain(..count).map(Some).collect();
        let mut chain = Chain { storage, client, key: &self.key, revisions, waiters };
        let started = storage.context.io().now();
        let result = chain.run().await;
        let served = chain.waiters.iter().filter(|it| it.is_none()).count();
        self.written_at = self.written_at.max((served > 0).then(|| storage.context.io().now()));
        self.turns_alone = match served {
            ..2 => TURNS_AFTER_FAILED_CHAIN,
            // The others must not overtake the first request for ever.
            2.. => chain.waiters[0].is_some().into(),
        };
        let is_slow = storage.context.io().now() - started > SLOW_CHAIN;
        let links = match (is_slow, served == count) {
            (true, _) => count / 2,
            (false, true) => 2 * self.max_links,
            (false, false) => 2 * served,
        };
        self.max_links = links.clamp(MIN_LINKS, MAX_LINKS);
        chain.waiters.into_iter().flatten().rev().for_each(|it| self.waiting.push_front(it));
        self.forget_state();
        result
    }

    async fn transact_first(&mut self) {
        let Some(waiter) = self.waiting.pop_front() else { return };
        let optimistic_attempts = if self.losses >= MAX_LOSSES { 0 } else { OPTIMISTIC_ATTEMPTS };
        let (context, write) = (&self.queues.storage.context, Arc::clone(&waiter.write));
        let (io, mut running) = (context.io(), self.transact(waiter, optimistic_attempts));
        loop {
            if let Some(is_served) = io.timeout_at(io.now() + STALL_INTERVAL, &mut running).await {
                self.written_at = self.written_at.max(is_served.then(|| io.now()));
                break;
            }
            if may_stall(&write.request, context) {
                io.spawn(running.map(drop));
                break;
            }
        }
        self.turns_alone = self.turns_alone.saturating_sub(1);
        self.forget_state();
    }

    /// Serves a request as a transaction, and returns true if that has succeeded.
    fn transact(&self, waiter: Waiter, optimistic_attempts: u32) -> BoxFuture<'static, bool> {
        let (storage, Waiter { write, caller, .. }) = (Arc::clone(&self.queues.storage), waiter);
        Box::pin(async move {
            let result = storage.transact(write, optimistic_attempts).await;
            let is_served = result.is_ok();
            let _ = caller.send(result);
            is_served
        })
    }

    /// Runs the transactions that need an unavailable region outside the queue, and optimistically,
    /// so that they do not stop the key's other writers.
    fn release_stalling(&mut self) {
        let context = &self.queues.storage.context;
        if context.unavailable().all.is_empty() {
            return;
        }
        for waiter in std::mem::take(&mut self.waiting) {
            if waiter.key_use == Use::BusiestKey && may_stall(&waiter.write.request, context) {
                context.io().spawn(self.transact(waiter, u32::MAX).map(drop));
            } else {
                self.waiting.push_back(waiter);
            }
        }
    }

    fn forget_state(&mut self) {
        (self.guess, self.is_stale, self.losses) = (None, true, 0);
        self.announced.clear();
    }

    async fn commit(
        &mut self,
        sequence: Sequence,
        state: OneKey,
        revisions: Revisions,
    ) -> Result<()> {
        let Sequence { requests, values, attached, left_leases, .. } = sequence;
        let (context, announced) =
            (&self.queues.storage.context, std::mem::take(&mut self.announced));
        let fence = attached.iter().map(|lease| announced[lease]).min();
        let expected = self.guess.take().map(|guess| guess.version.commit_ts);
        let has_values = values.iter().any(Option::is_some);
        let last_value = values.last().cloned().flatten();
        let revision = |at: Timestamp| revisions.revision(at);
        let key = self.stored_key.clone();
        let clients = self.waiting.range(..requests).map(|it| &it.write.client);
        let mut client = context.writer().on_behalf_of(shared_client(clients));
        let is_unknown = std::mem::take(&mut self.is_unknown);
        if is_unknown && self.queues.unknown_keys.may_exist() {
            client = client.expecting_mismatch();
        }
        let written = pin!(client.write_fenced_sequence(key, expected, fence, values));
        // A sequence takes no lock, so it can leave a store's queue when nobody waits for it.
        let abandoned = poll_fn(|cx| {
            let mut callers = self.waiting.range_mut(..requests).map(|it| &mut it.caller);
            let is_abandoned = callers.all(|caller| caller.poll_canceled(cx).is_ready());
            if is_abandoned { Poll::Ready(()) } else { Poll::Pending }
        });
        let Either::Left((result, _)) = select(written, abandoned).await else { return Ok(()) };
        if is_unknown && let Ok(outcome) = &result {
            self.queues.unknown_keys.record(matches!(outcome, SequenceOutcome::Mismatch { .. }));
        }
        match result {
            Ok(SequenceOutcome::Committed(commits)) => {
                for (lease, at) in left_leases.into_iter().zip(commits.last().into_iter().cycle()) {
                    self.queues.attachments.on_outdated(lease, &self.key, Outdated::Detached(*at));
                }
                self.unused.retain(|lease| !attached.contains(lease));
                let last = last_value.zip(commits.last().copied());
                self.guess = last.map(|(value, commit_ts)| Versioned { value, commit_ts }.into());
                (self.losses, self.written_at) = (0, Some(context.io().now()));
                let mut replay = state.replay(commits.into_iter().map(revision).collect());
                for waiter in self.waiting.drain(..requests) {
                    let response = replay(&waiter.write.request);
                    waiter.respond(response);
                }
            }
            Ok(SequenceOutcome::Mismatch { found, start }) => {
                self.losses += 1;
                // If only the guess was wrong, the fence may still hold.
                if found.as_ref().map(|it| it.commit_ts) != expected {
                    self.announced = announced;
                }
                // An absence comes without a timestamp, so it is only the next guess.
                if let Some(found) = found {
                    let at = context.revision_at(revisions, start).max(revision(found.commit_ts));
                    self.on_read(Some(found), at, revisions)?;
                }
            }
            // The response was lost, and the SDK has ensured that nothing is written.
            Err(TxnError::RolledBack { .. }) => self.is_stale = true,
            Err(error) => {
                let error = Error::from(error);
                let mut failed = Vec::from_iter(self.waiting.drain(..requests));
                if matches!(error, Error::NoSpace(_)) && has_values {
                    // Deletions need no space, so they get another turn without the puts.
                    let others = failed.extract_if(.., |it| !has_put(&it.write.request));
                    Vec::from_iter(others)
                        .into_iter()
                        .rev()
                        .for_each(|it| self.waiting.push_front(it));
                }
                failed.into_iter().for_each(|it| it.respond(Err(error.clone())));
            }
        }
        Ok(())
    }

    fn guessed_state(&self, revisions: Revisions) -> Result<OneKey> {
        let decode =
            |it: Guess| self.queues.storage.decode(self.key.clone(), it.version, revisions);
        self.guess.clone().map(decode).transpose().map(OneKey)
    }

    fn respond_if(&mut self, response: impl Fn(&Waiter) -> Option<Result<Paged<pb::TxnResponse>>>) {
        for _ in 0..self.waiting.len() {
            let Some(waiter) = self.waiting.pop_front() else { return };
            match response(&waiter) {
                Some(result) => waiter.respond(result),
                None => self.waiting.push_back(waiter),
            }
        }
    }
}
