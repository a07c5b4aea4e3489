//! The order in which waiting writes start: self-clocked fair queueing by bytes.
//!
//! Each *flow* is served in FIFO order. Its next write has a *tag*: the virtual time at which it
//! became the next, plus its size. The lowest tag starts first and becomes the virtual time. Flows
//! therefore get equal bytes, and a small write of an idle flow precedes all larger ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most that a write's size adds to its tag. The rest delays the flow's next write, so that a
/// large write does not wait until every other flow has written as much.
const MAX_TAG_BYTES: usize = 32 << 10;
/// Maximum number of flows whose places are kept.
const MAX_KEPT_PLACES: usize = 1_024;

/// The small or the large writes of one client. They are separate, because one connection may carry
/// the writes of many users.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowId {
    pub(super) client: Arc<str>,
    pub(super) is_small: bool,
}

/// Orders writes, which are identified by numbers that grow with their arrival.
#[derive(Debug, Default)]
pub(super) struct FairOrder {
    /// The flows that have writes.
    flows: BTreeMap<FlowId, Flow>,
    /// The tag and the number of each flow's next write.
    heads: BTreeSet<(u64, u64)>,
    virtual_time: u64,
    /// The `served_at` of flows whose only write was refused.
    kept_places: BTreeMap<FlowId, u64>,
}

#[derive(Debug, Default)]
struct Flow {
    /// The size of each write, by its number.
    writes: BTreeMap<u64, usize>,
    bytes: usize,
    /// The virtual time at which the flow appeared, plus the bytes that it has started since.
    served_at: u64,
}

impl FairOrder {
    pub(super) fn insert(&mut self, id: &FlowId, number: u64, bytes: usize) {
        let earliest = self.virtual_time.saturating_sub(MAX_TAG_BYTES as u64);
        let place = self.kept_places.remove(id).filter(|_| !self.contains(id));
        self.update(id, |flow| {
            flow.served_at = place.map_or(flow.served_at, |place| place.max(earliest));
            flow.writes.insert(number, bytes);
            flow.bytes += bytes;
        });
    }

    /// Lets a flow whose only write is about to be refused return to its place. Otherwise a client
    /// whose attempts are shorter than a round of all flows would never have its turn.
    pub(super) fn keep_place(&mut self, id: &FlowId) {
        let Some(flow) = self.flows.get(id).filter(|flow| flow.writes.len() == 1) else { return };
        if self.kept_places.len() >= MAX_KEPT_PLACES {
            self.kept_places.clear();
        }
        self.kept_places.insert(id.clone(), flow.served_at.min(self.virtual_time));
    }

    /// Removes a write, if present, without charging its flow.
    pub(super) fn remove(&mut self, id: &FlowId, number: u64) {
        self.update(id, |flow| flow.bytes -= flow.writes.remove(&number).unwrap_or(0));
    }

    /// Returns the write whose turn it is.
    pub(super) fn first(&self) -> Option<u64> {
        self.heads.first().map(|(_, number)| *number)
    }

    /// Charges a flow for its next write, which the caller then removes.
    pub(super) fn charge(&mut self, id: &FlowId) {
        let Some((tag, number)) = self.flows.get(id).and_then(Flow::head) else { return };
        self.virtual_time = self.virtual_time.max(tag);
        self.update(id, |flow| flow.served_at += flow.writes[&number] as u64);
    }

    pub(super) fn contains(&self, id: &FlowId) -> bool {
        self.flows.contains_key(id)
    }

    /// Returns the writes of the flow with the most bytes, newest first.
    pub(super) fn heaviest(&self) -> impl Iterator<Item = u64> {
        let flow = self.flows.values().max_by_key(|flow| flow.bytes);
        flow.into_iter().flat_map(|flow| flow.writes.keys().rev().copied())
    }

    fn update(&mut self, id: &FlowId, change: impl FnOnce(&mut Flow)) {
        let new = Flow { served_at: self.virtual_time, ..Flow::default() };
        let flow = self.flows.entry(id.clone()).or_insert(new);
        if let Some(head) = flow.head() {
            self.heads.remove(&head);
        }
        change(flow);
        self.heads.extend(flow.head());
        if flow.writes.is_empty() {
            self.flows.remove(id);
        }
    }
}

impl Flow {
    fn head(&self) -> Option<(u64, u64)> {
        let (number, bytes) = self.writes.first_key_value()?;
        Some((self.served_at + MAX_TAG_BYTES.min(*bytes) as u64, *number))
    }
}
