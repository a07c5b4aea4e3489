//! The registry of the stores' heartbeat streams, used to push orders (operator steps) to a store
//! without waiting for its next heartbeat.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_proto::StoreId;
use quorate_proto::wire::placement as wire;
use tokio::sync::mpsc;
use tonic::Status;

/// The bounded sender of a stream's responses.
pub(crate) type OrderSender = mpsc::Sender<Result<wire::StoreOrders, Status>>;

/// Keeps one stream per store: the one with the highest stream id (`number`), regardless of
/// registration order.
#[derive(Default)]
pub(crate) struct Streams(Mutex<BTreeMap<StoreId, (u64, OrderSender)>>);

impl Streams {
    /// Registers a stream, unless the store already has a newer one.
    pub(crate) fn open(&self, store: StoreId, number: u64, orders: OrderSender) {
        let mut streams = self.0.lock();
        if streams.get(&store).is_none_or(|(known, _)| *known < number) {
            streams.insert(store, (number, orders));
        }
    }

    /// Unregisters a stream, unless it was already replaced.
    pub(crate) fn close(&self, store: StoreId, number: u64) {
        let mut streams = self.0.lock();
        if streams.get(&store).is_some_and(|(known, _)| *known == number) {
            streams.remove(&store);
        }
    }

    /// Unregisters all streams.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Sends orders to a store. Returns false if the stream is full or closed. Operator steps are
    /// then resent later. An order to destroy a replica is dropped; the store learns of the removal
    /// by querying placement, or when it next lists that replica in a report.
    pub(crate) fn push(&self, store: StoreId, orders: wire::StoreOrders) -> bool {
        let streams = self.0.lock();
        streams.get(&store).is_some_and(|(_, sender)| sender.try_send(Ok(orders)).is_ok())
    }

    /// Returns the number of streams.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_go_to_the_newest_stream() {
        let (streams, store) = (Streams::default(), StoreId(1));
        let [(older, mut older_receiver), (newer, mut newer_receiver)] =
            [mpsc::channel(1), mpsc::channel(1)];
        streams.open(store, 2, newer);
        streams.open(store, 1, older);
        assert!(streams.push(store, wire::StoreOrders::default()));
        assert!(older_receiver.try_recv().is_err());
        newer_receiver.try_recv().unwrap().unwrap();
        streams.close(store, 1);
        assert_eq!(streams.count(), 1);
        streams.close(store, 2);
        assert!(!streams.push(store, wire::StoreOrders::default()));
    }
}
