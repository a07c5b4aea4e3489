//! The pending requests of a batched stream, one slot each.
//!
//! Slots are reused. Each use has a generation, so that a result which arrives after its request
//! timed out is discarded. Once the table has reached its peak size, it no longer allocates.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;

use super::token::SlotId;
use crate::core::request::RequestKind;

/// A request that waits for its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WaitingRequest {
    /// The id that the client assigned.
    pub(super) request_id: u64,
    /// The kind of request.
    pub(super) kind: RequestKind,
    /// The request's region.
    pub(super) region: RegionId,
    /// The time of arrival.
    pub(super) since: Instant,
    /// The caller's revocation count from before the request was authorized.
    pub(super) revocations: u64,
    /// True if the region boundaries in a region error must be rounded, for a raw API V2 client.
    pub(super) is_raw_v2: bool,
}

#[derive(Debug)]
struct RequestSlot {
    generation: u32,
    waiting: Option<WaitingRequest>,
}

/// The slot table of one stream.
#[derive(Debug, Default)]
pub(super) struct Slots {
    slots: Vec<RequestSlot>,
    free: Vec<u32>,
}

impl Slots {
    /// Returns the number of pending requests.
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Adds a request and returns its slot.
    pub(super) fn insert(&mut self, waiting: WaitingRequest) -> SlotId {
        if let Some(slot) = self.free.pop() {
            let entry = &mut self.slots[slot as usize];
            entry.waiting = Some(waiting);
            return SlotId { slot, generation: entry.generation };
        }
        let slot = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
        self.slots.push(RequestSlot { generation: 0, waiting: Some(waiting) });
        SlotId { slot, generation: 0 }
    }

    /// Removes a request. Returns `None` if it has already timed out.
    pub(super) fn remove(&mut self, id: SlotId) -> Option<WaitingRequest> {
        let entry = self.slots.get_mut(id.slot as usize)?;
        if entry.generation != id.generation {
            return None;
        }
        let waiting = entry.waiting.take()?;
        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(id.slot);
        Some(waiting)
    }

    /// Removes and returns the requests that have waited for `timeout` or more.
    pub(super) fn expire(&mut self, now: Instant, timeout: Duration) -> Vec<WaitingRequest> {
        let late: Vec<SlotId> = self
            .slots
            .iter()
            .enumerate()
            .filter(|(_, entry)| {
                entry.waiting.is_some_and(|waiting| now.since(waiting.since) >= timeout)
            })
            .map(|(slot, entry)| SlotId { slot: slot as u32, generation: entry.generation })
            .collect();
        late.into_iter().filter_map(|id| self.remove(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn waiting(request_id: u64, since_ms: u64) -> WaitingRequest {
        let since = Instant::from_millis(since_ms);
        WaitingRequest {
            request_id,
            kind: RequestKind::Put,
            region: RegionId(1),
            since,
            revocations: 0,
            is_raw_v2: false,
        }
    }

    #[test]
    fn late_result_is_discarded_even_if_the_slot_is_reused() {
        let mut slots = Slots::default();
        let first = slots.insert(waiting(1, 0));
        let second = slots.insert(waiting(2, 600));
        assert_eq!(slots.len(), 2);

        let expired = slots.expire(Instant::from_millis(1_000), Duration::from_secs(1));
        assert_eq!(expired, [waiting(1, 0)]);
        let third = slots.insert(waiting(3, 1_000));
        assert_eq!(third.slot, first.slot, "the slot is reused");

        assert_eq!(slots.remove(first), None, "the first request has timed out");
        assert_eq!(slots.remove(third).unwrap().request_id, 3);
        assert_eq!(slots.remove(second).unwrap().request_id, 2);
        assert_eq!(slots.remove(second), None);
        assert_eq!(slots.len(), 0);
    }
}
