//! Whose turn it is to change a key.
//!
//! A request looks at its keys, and what it decides is applied some time later. Until then nobody else
//! may decide about them. So requests stand in line for keys, in the order of their arrival: each has
//! its turn once all who came before it for one of its keys, or for a range around one, are done.
//! Nobody is overtaken, and nobody waits for somebody who waits for him.
//!
//! One value for each region and term of leadership. Whoever loses leadership, or whose region is
//! split, merged or replaced, drops it with everybody in it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::KeyRange;

use super::key::Key;

/// A place in the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// See the module. As large as there are requests in it, which its owner bounds.
#[derive(Debug, Default)]
pub struct Latches {
    next: u64,
    requests: BTreeMap<Ticket, LatchRequest>,
    /// Per key, the last one who stands there for it alone.
    last: BTreeMap<Key, Ticket>,
    /// Those who stand there for a range: few, and asked about for each key.
    ranged: BTreeSet<Ticket>,
}

#[derive(Debug)]
struct LatchRequest {
    keys: Vec<Key>,
    range: Option<KeyRange>,
    /// How many others it waits for.
    waits_for: usize,
    /// Who waits for it.
    behind: Vec<Ticket>,
}

impl Latches {
    /// Takes a place for some keys. Says whether it is the request's turn at once.
    pub fn enter(&mut self, keys: Vec<Key>) -> (Ticket, bool) {
        let mut before = BTreeSet::new();
        for key in &keys {
            before.extend(self.last.get(key));
            let around = |range: &KeyRange| range.contains(key.encoded());
            before.extend(self.ranges().filter(|(_, range)| around(range)).map(|(at, _)| at));
        }
        let ticket = self.queue(before, keys, None);
        let keys = &self.requests[&ticket.0].keys;
        self.last.extend(keys.iter().map(|key| (key.clone(), ticket.0)));
        ticket
    }

    /// Takes a place for all keys of a memcomparable range.
    pub fn enter_range(&mut self, range: KeyRange) -> (Ticket, bool) {
        let inside = self.last.iter().filter(|(key, _)| range.contains(key.encoded()));
        let mut before: BTreeSet<Ticket> = inside.map(|(_, ticket)| *ticket).collect();
        before.extend(self.ranges().filter(|(_, other)| other.overlaps(&range)).map(|(at, _)| at));
        self.queue(before, Vec::new(), Some(range))
    }

    /// The request is done: what it decided is applied, or never will be. Returns those whose turn it
    /// is now, the oldest first.
    ///
    /// # Panics
    /// It was not its turn yet. Who gives up waiting stays in line until then.
    pub fn leave(&mut self, ticket: Ticket) -> Vec<Ticket> {
        let request = self.requests.remove(&ticket).expect("a ticket is used once");
        assert!(request.waits_for == 0, "a request leaves the line when it has had its turn");
        self.ranged.remove(&ticket);
        for key in &request.keys {
            if self.last.get(key) == Some(&ticket) {
                self.last.remove(key);
            }
        }
        let mut ready = Vec::new();
        for next in request.behind {
            let request = self.requests.get_mut(&next).expect("nobody leaves ahead of his turn");
            request.waits_for -= 1;
            if request.waits_for == 0 {
                ready.push(next);
            }
        }
        assert!(!self.is_empty() || self.last.is_empty(), "a latch outlives its request");
        ready
    }

    /// What a request has its place for: keys, and perhaps a range.
    pub fn scope(&self, ticket: Ticket) -> (&[Key], Option<&KeyRange>) {
        let request = self.requests.get(&ticket);
        request.map_or((&[], None), |request| (&request.keys, request.range.as_ref()))
    }

    /// Requests that have a place.
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// True without any.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    fn ranges(&self) -> impl Iterator<Item = (Ticket, &KeyRange)> {
        self.ranged
            .iter()
            .filter_map(|ticket| Some((*ticket, self.requests[ticket].range.as_ref()?)))
    }

    fn queue(
        &mut self,
        before: BTreeSet<Ticket>,
        keys: Vec<Key>,
        range: Option<KeyRange>,
    ) -> (Ticket, bool) {
        let ticket = Ticket(self.next);
        self.next += 1;
        for other in &before {
            let request = self.requests.get_mut(other).expect("who is waited for stands in line");
            request.behind.push(ticket);
        }
        self.ranged.extend(range.is_some().then_some(ticket));
        let waits_for = before.len();
        self.requests.insert(ticket, LatchRequest { keys, range, waits_for, behind: Vec::new() });
        (ticket, waits_for == 0)
    }
}
