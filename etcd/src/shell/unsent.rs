//! The memory of responses that wait for their sockets, and how connections share it.
//!
//! Memory is *scarce* once half of it is in use. A connection may then hold a quarter of what is
//! still free, so whatever some connections fail to read, smaller messages of others pass. A large
//! event that goes to many watchers is held once.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::core::limits::{Budget, Reservation};

/// The memory that a queued message takes in addition to its bytes.
const MESSAGE_BYTES: usize = 256;
/// What a connection may always hold. This much for every connection is a quarter of the budget.
const GUARANTEED_BYTES: usize = 16 << 10;
/// The number of recent messages among which [`Broadcasts`] finds an equal one.
const BROADCASTS: usize = 64;

/// The messages of a connection that have not been written to its socket.
pub(super) struct Unsent(Budget);

/// An encoded message, which is charged to the gateway until it is dropped.
pub(super) struct Encoded {
    bytes: Vec<u8>,
    memory: Reservation,
}

/// A message in the queue of one connection.
struct Queued {
    message: Arc<Encoded>,
    _held: Reservation,
}

/// The most recent large messages of streams, by a hash of their content.
#[derive(Default)]
pub(super) struct Broadcasts(Mutex<VecDeque<(blake3::Hash, Weak<Encoded>)>>);

impl Unsent {
    pub(super) fn new() -> Self {
        Self(Budget::new(usize::MAX))
    }

    /// Charges a message to the connection and to the gateway's `memory`, until it is dropped.
    pub(super) fn charge(&self, bytes: Vec<u8>, memory: &Budget) -> Bytes {
        self.hold(Encoded::new(bytes, memory))
    }

    /// Charges a message to the connection, until the result is dropped.
    pub(super) fn hold(&self, message: Arc<Encoded>) -> Bytes {
        let mut held = self.0.reservation();
        held.set(message.memory.amount());
        Bytes::from_owner(Queued { message, _held: held })
    }

    /// Returns true if one of the connection's streams may add a message of this size.
    pub(super) fn has_room(&self, bytes: usize, memory: &Budget) -> bool {
        let (held, used, capacity) = (self.0.used(), memory.used(), memory.capacity());
        // A message of any size must pass eventually.
        let wanted = if held == 0 { used } else { used + bytes };
        wanted <= capacity / 2
            || held + bytes <= GUARANTEED_BYTES.max(capacity.saturating_sub(used) / 4)
    }

    /// Returns true if the connection holds more than it always may.
    pub(super) fn has_excess(&self) -> bool {
        self.0.used() > GUARANTEED_BYTES
    }

    /// Returns true if the connection may start a call, whose response will be charged whatever its
    /// size. Calls continue for longer than streams, which can catch up.
    pub(super) fn may_call(&self, memory: &Budget) -> bool {
        memory.used() <= memory.capacity() / 4 * 3 || self.has_room(0, memory)
    }
}

/// Returns true if responses have used half of `memory`.
pub(super) fn is_scarce(memory: &Budget) -> bool {
    memory.used() > memory.capacity() / 2
}

impl Encoded {
    pub(super) fn new(bytes: Vec<u8>, budget: &Budget) -> Arc<Self> {
        let mut memory = budget.reservation();
        memory.set(MESSAGE_BYTES + bytes.capacity());
        Arc::new(Self { bytes, memory })
    }
}

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.message.bytes
    }
}

impl Broadcasts {
    /// Returns the message with this hash, if a connection still holds it.
    pub(super) fn find(&self, hash: blake3::Hash) -> Option<Arc<Encoded>> {
        self.0.lock().iter().filter(|(it, _)| *it == hash).find_map(|(_, it)| it.upgrade())
    }

    pub(super) fn insert(&self, hash: blake3::Hash, message: &Arc<Encoded>) {
        let mut recent = self.0.lock();
        recent.retain(|(_, it)| it.strong_count() > 0);
        recent.truncate(BROADCASTS - 1);
        recent.push_front((hash, Arc::downgrade(message)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets each connection add messages of one size for as long as it may.
    fn fill(connections: &[Unsent], bytes: usize, memory: &Budget) -> Vec<Bytes> {
        let running = (0..300).flat_map(|_| connections).filter(|it| it.has_room(bytes, memory));
        running.map(|it| it.charge(vec![0; bytes], memory)).collect()
    }

    #[test]
    fn only_a_stalled_connection_is_paused_and_only_if_memory_is_scarce() {
        let (memory, stalled, busy) = (Budget::tiered(8 << 20), Unsent::new(), Unsent::new());
        let old = stalled.charge(vec![0; 1 << 20], &memory);
        assert!(!is_scarce(&memory) && stalled.has_room(1 << 20, &memory));
        let large = stalled.charge(vec![0; 4 << 20], &memory);
        assert!(!stalled.has_room(0, &memory) && stalled.may_call(&memory));
        assert!(is_scarce(&memory) && stalled.has_excess());

        let overdraft = stalled.charge(vec![0; 9 << 20], &memory);
        let recent = busy.charge(vec![0; 100], &memory);
        assert!(!stalled.may_call(&memory) && busy.may_call(&memory));
        assert!(busy.has_room(1 << 10, &memory) && !busy.has_room(1 << 20, &memory));
        assert!(!busy.has_excess());
        drop((old, large, overdraft, recent));
        assert_eq!(memory.used(), 0);
        assert!(busy.has_room(2 * memory.capacity(), &memory));
    }

    #[test]
    fn many_stalled_connections_do_not_pause_the_smaller_messages_of_another() {
        for bytes in [1 << 10, 100 << 10, 1 << 20, 3 << 20] {
            let memory = Budget::tiered(16 << 20);
            let stalled = Vec::from_iter((0..200).map(|_| Unsent::new()));
            let _messages = fill(&stalled, bytes, &memory);
            assert!(stalled.iter().all(|it| !it.has_room(bytes, &memory)));
            assert!(memory.used() <= memory.capacity());
            assert!(Unsent::new().has_room(bytes / 2, &memory), "{bytes}");
        }
    }

    #[test]
    fn a_broadcast_is_charged_once_and_until_its_last_connection_has_sent_it() {
        let (memory, broadcasts) = (Budget::tiered(8 << 20), Broadcasts::default());
        let (hash, message) = (blake3::hash(b"a"), Encoded::new(vec![7; 1 << 20], &memory));
        broadcasts.insert(hash, &message);
        let first = Unsent::new().hold(message);
        let second = Unsent::new().hold(broadcasts.find(hash).unwrap());
        assert!(first == second && broadcasts.find(blake3::hash(b"b")).is_none());
        drop(first);
        assert_eq!(memory.used(), MESSAGE_BYTES + (1 << 20));
        drop(second);
        assert!(memory.used() == 0 && broadcasts.find(hash).is_none());
    }
}
