//! Assigns the long polls of change feeds to connections.
//!
//! A long poll holds an HTTP/2 stream for seconds, and a store limits the streams of a connection.
//! Polls take at most half of them, so that reads and health checks never wait for a poll.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_proto::StoreId;

/// The default of `limits.streams_per_connection`. It applies until a store has reported its limit.
const DEFAULT_MAX_STREAMS: u64 = 1_024;
/// Maximum connections with polls to one store. Further feeds read periodically.
const MAX_CONNECTIONS: usize = 128;

/// The running long polls of a client.
#[derive(Default)]
pub(super) struct LongPolls(Mutex<BTreeMap<StoreId, StorePolls>>);

#[derive(Default)]
struct StorePolls {
    max_streams: Option<u64>,
    /// The number of polls on each connection.
    running: Vec<u64>,
}

/// The right to one stream, until it is dropped.
pub(super) struct PollSlot<'a> {
    polls: &'a LongPolls,
    store: StoreId,
    pub(super) connection: usize,
}

impl LongPolls {
    pub(super) fn set_max_streams(&self, store: StoreId, max_streams: Option<u64>) {
        self.0.lock().entry(store).or_default().max_streams = max_streams;
    }

    /// Returns a slot on the first connection to `store` that has room, if any.
    pub(super) fn acquire(&self, store: StoreId) -> Option<PollSlot<'_>> {
        let mut stores = self.0.lock();
        let StorePolls { max_streams, running } = stores.entry(store).or_default();
        let limit = max_streams.unwrap_or(DEFAULT_MAX_STREAMS) / 2;
        let connection = (0..MAX_CONNECTIONS).find(|at| *running.get(*at).unwrap_or(&0) < limit)?;
        running.resize(running.len().max(connection + 1), 0);
        running[connection] += 1;
        Some(PollSlot { polls: self, store, connection })
    }

    pub(super) fn count(&self) -> u64 {
        self.0.lock().values().flat_map(|store| &store.running).sum()
    }
}

impl Drop for PollSlot<'_> {
    fn drop(&mut self) {
        if let Some(store) = self.polls.0.lock().get_mut(&self.store) {
            store.running[self.connection] -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_take_half_of_each_connection_and_reuse_free_slots() {
        let (polls, store) = (LongPolls::default(), StoreId(1));
        polls.set_max_streams(store, Some(5));
        let mut slots: Vec<_> = std::iter::from_fn(|| polls.acquire(store)).collect();
        assert_eq!(polls.count(), 2 * MAX_CONNECTIONS as u64);
        assert_eq!(slots.remove(3).connection, 1);
        assert_eq!(polls.acquire(store).unwrap().connection, 1);
        slots.clear();
        polls.set_max_streams(store, Some(1));
        assert!(polls.acquire(store).is_none());
    }
}
