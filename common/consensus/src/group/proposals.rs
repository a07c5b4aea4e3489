//! Batches proposed commands into log entries and tracks their outcomes.
//!
//! Commands are queued until the Raft worker collects the group's effects, and small ones then
//! share an entry. Each command has a *token*, which identifies its request. The tokens of an entry
//! wait for its index to be applied. If the entry committed at that index has another term, another
//! leader overwrote it and the commands definitely failed. If the index is not applied in time and
//! this peer is no longer the leader, the outcome is unknown.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use raft::eraftpb::Entry;

use crate::time::Instant;

struct Queued<T> {
    command: Bytes,
    token: T,
    suspends_lease: bool,
}

/// The commands of one entry that this peer proposed and that is not applied yet.
struct Proposed<T> {
    index: u64,
    term: u64,
    since: Instant,
    tokens: Vec<T>,
}

pub(crate) struct Proposals<T> {
    queue: Vec<Queued<T>>,
    queued_bytes: usize,
    proposed: VecDeque<Proposed<T>>,
    /// Total number of tokens in `proposed`.
    proposed_tokens: usize,
}

/// Entries to propose together, and the tokens of each.
pub(crate) struct ProposalBatch<T> {
    pub(crate) entries: Vec<Entry>,
    pub(crate) tokens: Vec<Vec<T>>,
    pub(crate) suspends_lease: bool,
}

impl<T> Proposals<T> {
    pub(crate) fn new() -> Self {
        Self { queue: Vec::new(), queued_bytes: 0, proposed: VecDeque::new(), proposed_tokens: 0 }
    }

    /// Returns the number of commands without an outcome.
    pub(crate) fn len(&self) -> usize {
        self.queue.len() + self.proposed_tokens
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.proposed.is_empty()
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the size in bytes of the commands that are not proposed yet.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub(crate) fn push(&mut self, command: Bytes, token: T, suspends_lease: bool) {
        self.queued_bytes += command.len();
        self.queue.push(Queued { command, token, suspends_lease });
    }

    /// Returns the index, term and tokens of each appended entry whose outcome is pending.
    pub(crate) fn appended(&self) -> impl Iterator<Item = (u64, u64, &[T])> {
        self.proposed.iter().map(|entry| (entry.index, entry.term, &entry.tokens[..]))
    }

    /// Drains the queue into entries. Commands share an entry up to a size of `entry_bytes`.
    pub(crate) fn take_batch(&mut self, entry_bytes: usize) -> ProposalBatch<T> {
        let suspends_lease = self.queue.iter().any(|queued| queued.suspends_lease);
        // Usually there is one entry, and a growing vector would allocate four.
        let (mut entries, mut tokens) = (Vec::with_capacity(1), Vec::with_capacity(1));
        self.queued_bytes = 0;
        let mut rest = self.queue.drain(..);
        while !rest.as_slice().is_empty() {
            let mut size = 0;
            let fitting = rest.as_slice().iter().take_while(|queued| {
                size += queued.command.len();
                size <= entry_bytes
            });
            let count = fitting.count().max(1);
            entries.push(Entry { data: join(&rest.as_slice()[..count]), ..Entry::default() });
            tokens.push(rest.by_ref().take(count).map(|queued| queued.token).collect());
        }
        ProposalBatch { entries, tokens, suspends_lease }
    }

    /// Records that a batch was appended to the log, starting at index `first`.
    pub(crate) fn on_proposed(
        &mut self,
        first: u64,
        term: u64,
        since: Instant,
        tokens: Vec<Vec<T>>,
    ) {
        for (index, tokens) in (first..).zip(tokens) {
            self.proposed_tokens += tokens.len();
            self.proposed.push_back(Proposed { index, term, since, tokens });
        }
    }

    /// Returns the tokens of the entry committed at `index`, if this peer proposed it. Passes the
    /// tokens of overwritten entries to `refuse`.
    pub(crate) fn take_committed(
        &mut self,
        index: u64,
        term: u64,
        mut refuse: impl FnMut(T),
    ) -> Vec<T> {
        while self.proposed.front().is_some_and(|proposed| proposed.index <= index)
            && let Some(proposed) = self.proposed.pop_front()
        {
            self.proposed_tokens -= proposed.tokens.len();
            if proposed.index == index && proposed.term == term {
                return proposed.tokens;
            }
            proposed.tokens.into_iter().for_each(&mut refuse);
        }
        Vec::new()
    }

    /// Removes the proposals of earlier terms that are no longer in the log. Call it on
    /// re-election, because new proposals may have lower indexes.
    ///
    /// Their outcome is unknown: a peer that still has such an entry can become leader and commit
    /// it (Figure 8 of the Raft paper).
    pub(crate) fn drain_overwritten(
        &mut self,
        is_logged: impl Fn(u64, u64) -> bool,
        mut refuse: impl FnMut(T),
    ) {
        let waiting = &mut self.proposed_tokens;
        self.proposed.retain_mut(|proposed| {
            let is_in_log = is_logged(proposed.index, proposed.term);
            if !is_in_log {
                *waiting -= proposed.tokens.len();
                proposed.tokens.drain(..).for_each(&mut refuse);
            }
            is_in_log
        });
        // Out-of-order proposals would give a write the outcome of another one.
        let in_order = self.proposed.iter().is_sorted_by(|one, next| one.index < next.index);
        assert!(in_order, "pending proposals are not in log order");
    }

    /// Fails the entries proposed before `oldest`.
    pub(crate) fn expire(&mut self, oldest: Instant, mut refuse: impl FnMut(T)) {
        while self.proposed.front().is_some_and(|proposed| proposed.since < oldest)
            && let Some(proposed) = self.proposed.pop_front()
        {
            self.proposed_tokens -= proposed.tokens.len();
            proposed.tokens.into_iter().for_each(&mut refuse);
        }
    }

    /// Fails the commands that are not proposed yet.
    pub(crate) fn drain_queued(&mut self, refuse: impl FnMut(T)) {
        self.queued_bytes = 0;
        self.queue.drain(..).map(|queued| queued.token).for_each(refuse);
    }

    /// Fails the commands that are proposed.
    pub(crate) fn drain_proposed(&mut self, refuse: impl FnMut(T)) {
        self.proposed_tokens = 0;
        self.proposed.drain(..).flat_map(|proposed| proposed.tokens).for_each(refuse);
    }

    /// Releases unused memory.
    pub(crate) fn shrink(&mut self) {
        self.queue.shrink_to_fit();
        self.proposed.shrink_to_fit();
    }
}

/// Concatenates commands. A single one is not copied.
fn join<T>(parts: &[Queued<T>]) -> Bytes {
    if let [only] = parts {
        return only.command.clone();
    }
    let mut joined = BytesMut::with_capacity(parts.iter().map(|part| part.command.len()).sum());
    for part in parts {
        joined.extend_from_slice(&part.command);
    }
    joined.freeze()
}

#[cfg(test)]
#[path = "proposals_tests.rs"]
mod tests;
