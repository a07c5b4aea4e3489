//! Latches: short in-memory locks that serialize commands on the same keys.
//!
//! A command's writes are applied some time after it has read its keys, and until then no other
//! command may evaluate those keys. So commands queue in arrival order: each gets its latches once
//! all earlier commands on any of its keys, or on an overlapping range, are done. Latches are FIFO
//! and deadlock-free.
//!
//! There is one instance per region and term. It is dropped with all its entries if leadership is
//! lost or the region is split, merged or replaced.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::KeyRange;

use super::key::Key;

/// Identifies a request in the latch queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// The latch queue of a region. It grows with the number of requests, which the owner must bound.
#[derive(Debug, Default)]
pub struct Latches {
    next: u64,
    requests: BTreeMap<Ticket, LatchRequest>,
    /// For each key, the last request that queued for it individually.
    last: BTreeMap<Key, Ticket>,
    /// The requests that queued for a range. There are few, and each key is checked against all.
    ranged: BTreeSet<Ticket>,
}

#[derive(Debug)]
struct LatchRequest {
    keys: Vec<Key>,
    range: Option<KeyRange>,
    /// The number of earlier requests that it waits for.
    waits_for: usize,
    /// The later requests that wait for it.
    successors: Vec<Ticket>,
}

impl Latches {
    /// Queues a request for `keys`. Returns its ticket and whether it holds the latches already.
    pub fn acquire(&mut self, keys: Vec<Key>) -> (Ticket, bool) {
        let mut predecessors = BTreeSet::new();
        for key in &keys {
            predecessors.extend(self.last.get(key));
            let contains_key = |range: &KeyRange| range.contains(key.encoded());
            predecessors
                .extend(self.ranges().filter(|(_, range)| contains_key(range)).map(|(it, _)| it));
        }
        let ticket = self.queue(predecessors, keys, None);
        let keys = &self.requests[&ticket.0].keys;
        self.last.extend(keys.iter().map(|key| (key.clone(), ticket.0)));
        ticket
    }

    /// Queues a request for a memcomparable range, like [`Self::acquire`].
    pub fn acquire_range(&mut self, range: KeyRange) -> (Ticket, bool) {
        let inside = self.last.iter().filter(|(key, _)| range.contains(key.encoded()));
        let mut predecessors: BTreeSet<Ticket> = inside.map(|(_, ticket)| *ticket).collect();
        predecessors
            .extend(self.ranges().filter(|(_, other)| other.overlaps(&range)).map(|(it, _)| it));
        self.queue(predecessors, Vec::new(), Some(range))
    }

    /// Releases a request's latches once its writes are applied or never will be. Returns the
    /// requests that now hold theirs, oldest first.
    ///
    /// # Panics
    /// Panics if the request does not hold its latches. A cancelled request must stay queued until
    /// it holds them.
    pub fn release(&mut self, ticket: Ticket) -> Vec<Ticket> {
        let request = self.requests.remove(&ticket).expect("latch ticket was already released");
        assert!(request.waits_for == 0, "only a holder may release latches");
        self.ranged.remove(&ticket);
        for key in &request.keys {
            if self.last.get(key) == Some(&ticket) {
                self.last.remove(key);
            }
        }
        let mut ready = Vec::new();
        for next in request.successors {
            let request = self.requests.get_mut(&next).expect("latch waiter is not in the queue");
            request.waits_for -= 1;
            if request.waits_for == 0 {
                ready.push(next);
            }
        }
        assert!(!self.is_empty() || self.last.is_empty(), "a latch leaked: no request is queued");
        ready
    }

    /// Merges into `holder` each request for keys that waits only for it and that `accept` selects,
    /// oldest first. `holder` takes over its latches and its waiters, which may be merged in turn.
    ///
    /// # Panics
    /// Panics if `holder` does not hold its latches.
    pub fn merge_waiters(&mut self, holder: Ticket, mut accept: impl FnMut(Ticket) -> bool) {
        let holding = self.request(holder);
        assert!(holding.waits_for == 0, "only a holder may take over latches");
        let mut waiters: BTreeSet<Ticket> = holding.successors.drain(..).collect();
        // A request's successors are younger than it, so none of them has been visited yet.
        while let Some(ticket) = waiters.pop_first() {
            let waiter = self.request(ticket);
            if waiter.waits_for > 1 || waiter.range.is_some() || !accept(ticket) {
                self.request(holder).successors.push(ticket);
                continue;
            }
            let merged = self.requests.remove(&ticket).expect("latch waiter is not in the queue");
            for next in merged.successors {
                if !waiters.insert(next) {
                    self.request(next).waits_for -= 1;
                }
            }
            for key in &merged.keys {
                if let Some(last) = self.last.get_mut(key).filter(|last| **last == ticket) {
                    *last = holder;
                }
            }
            self.request(holder).keys.extend(merged.keys);
        }
    }

    /// Returns the requests that would hold their latches if `holder` released its own.
    pub fn next_in_line(&self, holder: Ticket) -> impl Iterator<Item = Ticket> {
        let waiters = self.requests.get(&holder).into_iter().flat_map(|it| &it.successors);
        waiters.copied().filter(|ticket| self.requests[ticket].waits_for == 1)
    }

    /// Returns the keys and the range, if any, that a request has queued for.
    pub fn scope(&self, ticket: Ticket) -> (&[Key], Option<&KeyRange>) {
        let request = self.requests.get(&ticket);
        request.map_or((&[], None), |request| (&request.keys, request.range.as_ref()))
    }

    /// Returns the number of requests that hold or wait for latches.
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Returns true if no request holds or waits for latches.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    fn request(&mut self, ticket: Ticket) -> &mut LatchRequest {
        self.requests.get_mut(&ticket).expect("latch ticket is not in the queue")
    }

    fn ranges(&self) -> impl Iterator<Item = (Ticket, &KeyRange)> {
        self.ranged
            .iter()
            .filter_map(|ticket| Some((*ticket, self.requests[ticket].range.as_ref()?)))
    }

    fn queue(
        &mut self,
        predecessors: BTreeSet<Ticket>,
        keys: Vec<Key>,
        range: Option<KeyRange>,
    ) -> (Ticket, bool) {
        let ticket = Ticket(self.next);
        self.next += 1;
        for other in &predecessors {
            let request = self.requests.get_mut(other).expect("predecessor is not in the queue");
            request.successors.push(ticket);
        }
        self.ranged.extend(range.is_some().then_some(ticket));
        let waits_for = predecessors.len();
        self.requests
            .insert(ticket, LatchRequest { keys, range, waits_for, successors: Vec::new() });
        (ticket, waits_for == 0)
    }
}
