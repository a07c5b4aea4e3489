//! Administration of the key ranges that starving transactions have reserved on a store
//! (`docs/design/transactions.md#reservations`).

use bytes::Bytes;
use quorate_proto::StoreId;
use quorate_proto::identity::Recipient;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_proto::wire::placement::reservations_client::ReservationsClient;
use quorate_proto::wire::placement::{
    EndReservationsRequest, ListReservationsRequest, ReservationEntry,
};

use super::{PlacementClient, process_call::ProcessCall};
use crate::base::error::Result;

impl PlacementClient {
    /// Returns the reservations of `store` at `address`, or only those that include `key`. Needs the
    /// role `admin`. Not retried.
    ///
    /// # Errors
    /// As [`Self::config`].
    pub async fn reservations(
        &self,
        store: StoreId,
        address: &str,
        key: Option<Bytes>,
    ) -> Result<Vec<ReservationEntry>> {
        let recipient = Some(Recipient::store(self.cluster_id(), store));
        let call = ProcessCall { operation: "reservations", address, recipient, is_change: false };
        let list = |link| async move {
            let mut client =
                ReservationsClient::new(link).max_decoding_message_size(MAX_FRAME_BYTES);
            client.list(ListReservationsRequest { key }).await
        };
        Ok(self.call_process(call, list).await?.reservations)
    }

    /// Makes `store` at `address` drop the reservations `ids` and ignore their renewals. Call it for
    /// every store, because a reservation follows the leaders of its keys. Needs the role `admin`.
    /// Not retried, but idempotent.
    ///
    /// # Errors
    /// As [`Self::change_config`].
    pub async fn end_reservations(&self, store: StoreId, address: &str, ids: &[u64]) -> Result<()> {
        let recipient = Some(Recipient::store(self.cluster_id(), store));
        let call =
            ProcessCall { operation: "end_reservations", address, recipient, is_change: true };
        let request = EndReservationsRequest { ids: ids.to_vec() };
        let end = |link| async move { ReservationsClient::new(link).end(request).await };
        self.call_process(call, end).await.map(drop)
    }
}
