//! Linearizable reads by batched ReadIndex rounds.
//!
//! Every round has a unique context (term, id of this process run, sequence number): raft-rs
//! ignores duplicate contexts, and reusing one in a retry caused stale reads in etcd (#20418).
//! raft-rs silently drops a round if there is no leader or the leader has not committed an entry in
//! its term, so a round that times out is followed by another. A late response still confirms its
//! round. Otherwise reads would never finish on a network whose round trip exceeds the timeout.

use std::collections::VecDeque;
use std::time::Duration;

use crate::time::Instant;

/// Time after which an unconfirmed round is followed by another one with a new context.
const ROUND_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of rounds in flight. Later reads wait for the next round.
const MAX_ROUNDS: usize = 2;
/// Maximum number of rounds whose responses are accepted. The reads of an evicted round join the
/// round after it.
const MAX_REMEMBERED_ROUNDS: usize = 16;

#[derive(Debug)]
struct WaitingRead<T> {
    token: T,
    since: Instant,
}

#[derive(Debug)]
struct ReadIndexRound<T> {
    sequence: u64,
    sent: Instant,
    readers: Vec<WaitingRead<T>>,
}

#[derive(Debug)]
pub(crate) struct ReadQueue<T> {
    incarnation: u64,
    sequence: u64,
    waiting: Vec<WaitingRead<T>>,
    /// Whether a round is wanted even without reads, to renew the lease.
    needs_renewal: bool,
    rounds: VecDeque<ReadIndexRound<T>>,
    /// Confirmed reads, each batch with the index that must be applied before it is served.
    confirmed: VecDeque<(u64, Vec<WaitingRead<T>>)>,
    pending: usize,
}

impl<T> ReadQueue<T> {
    pub(crate) fn new(incarnation: u64) -> Self {
        Self {
            incarnation,
            sequence: 0,
            waiting: Vec::new(),
            needs_renewal: false,
            rounds: VecDeque::new(),
            confirmed: VecDeque::new(),
            pending: 0,
        }
    }

    /// Returns the number of pending reads.
    pub(crate) fn len(&self) -> usize {
        self.pending
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending == 0 && !self.needs_renewal && self.rounds.is_empty()
    }

    pub(crate) fn push(&mut self, token: T, now: Instant) {
        self.pending += 1;
        self.waiting.push(WaitingRead { token, since: now });
    }

    /// Requests a round even without reads, to renew the lease.
    pub(crate) fn request_renewal(&mut self) {
        self.needs_renewal = true;
    }

    /// Starts a round if one is due, and returns its context.
    pub(crate) fn begin_round(&mut self, term: u64, now: Instant) -> Option<Vec<u8>> {
        let is_late = |round: &ReadIndexRound<T>| now.since(round.sent) >= ROUND_TIMEOUT;
        if self.rounds.iter().all(|round| round.readers.is_empty() && is_late(round)) {
            self.rounds.clear();
        }
        let in_flight = self.rounds.iter().filter(|round| !is_late(round)).count();
        let wanted = !self.waiting.is_empty() || self.needs_renewal;
        let lost = in_flight == 0 && !self.rounds.is_empty();
        if (!wanted && !lost) || in_flight >= MAX_ROUNDS {
            return None;
        }
        if self.rounds.len() >= MAX_REMEMBERED_ROUNDS
            && let Some(oldest) = self.rounds.pop_front()
            && let Some(next) = self.rounds.front_mut()
        {
            next.readers.extend(oldest.readers);
        }
        self.needs_renewal = false;
        self.sequence += 1;
        let readers = std::mem::take(&mut self.waiting);
        self.rounds.push_back(ReadIndexRound { sequence: self.sequence, sent: now, readers });
        let mut context = Vec::with_capacity(24);
        context.extend_from_slice(&term.to_be_bytes());
        context.extend_from_slice(&self.incarnation.to_be_bytes());
        context.extend_from_slice(&self.sequence.to_be_bytes());
        Some(context)
    }

    /// Confirms the waiting reads without a round, under a valid lease. They are served once the
    /// commit index `index` is applied.
    pub(crate) fn confirm_waiting(&mut self, index: u64) {
        if !self.waiting.is_empty() {
            self.confirmed.push_back((index, std::mem::take(&mut self.waiting)));
        }
    }

    /// Records that raft-rs confirmed a round, whose reads are served once `index` is applied.
    /// Returns the round's send time, or `None` if the round is unknown.
    pub(crate) fn confirm(&mut self, context: &[u8], index: u64) -> Option<Instant> {
        let incarnation = context.get(8..16)?.try_into().map(u64::from_be_bytes).ok()?;
        let sequence = context.get(16..24)?.try_into().map(u64::from_be_bytes).ok()?;
        if incarnation != self.incarnation {
            return None;
        }
        let at = self.rounds.iter().position(|round| round.sequence == sequence)?;
        let mut sent = None;
        // A later round also confirms those before it.
        for round in self.rounds.drain(..=at) {
            sent = Some(round.sent);
            if !round.readers.is_empty() {
                self.confirmed.push_back((index, round.readers));
            }
        }
        sent
    }

    /// Passes to `serve` the confirmed reads whose index is at most `applied`.
    pub(crate) fn serve_ready(&mut self, applied: u64, mut serve: impl FnMut(T)) {
        while self.confirmed.front().is_some_and(|(index, _)| *index <= applied)
            && let Some((_, readers)) = self.confirmed.pop_front()
        {
            for reader in readers {
                self.pending -= 1;
                serve(reader.token);
            }
        }
    }

    /// Fails the reads that were queued before `oldest`.
    pub(crate) fn expire(&mut self, oldest: Instant, mut refuse: impl FnMut(T)) {
        if self.pending == 0 {
            return;
        }
        let lists = std::iter::once(&mut self.waiting)
            .chain(self.rounds.iter_mut().map(|round| &mut round.readers))
            .chain(self.confirmed.iter_mut().map(|(_, readers)| readers));
        for list in lists {
            for reader in list.extract_if(.., |reader| reader.since < oldest) {
                self.pending -= 1;
                refuse(reader.token);
            }
        }
        self.confirmed.retain(|(_, readers)| !readers.is_empty());
    }

    /// Fails all reads.
    pub(crate) fn drain(&mut self, mut refuse: impl FnMut(T)) {
        let rounds = self.rounds.drain(..).flat_map(|round| round.readers);
        let confirmed = self.confirmed.drain(..).flat_map(|(_, readers)| readers);
        for reader in self.waiting.drain(..).chain(rounds).chain(confirmed) {
            refuse(reader.token);
        }
        self.pending = 0;
        self.needs_renewal = false;
    }
}

#[cfg(test)]
#[path = "reads_tests.rs"]
mod tests;
