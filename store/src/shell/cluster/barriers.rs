//! Sends read barriers. Before a follower serves a transactional read, it sends the leader a scan
//! of the same keys as a barrier, so that the leader records the read timestamp and waits for
//! commits in flight, which only the leader knows about.
//!
//! A barrier is addressed to one replica and is never retried here, so it does not use the SDK.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::shell::AddressResolver as _;
use quorate_proto::wire::kvrpcpb::{ScanRequest, ScanResponse};
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_proto::{StoreId, tls};
use tonic::transport::Channel;

use super::addresses::AddressBook;

/// Timeout of a barrier. After it, the client tries another replica.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Sends read barriers, over one cached connection per store.
pub(super) struct BarrierSender {
    addresses: Arc<AddressBook>,
    channels: Mutex<BTreeMap<StoreId, Channel>>,
}

impl BarrierSender {
    pub(super) fn new(addresses: Arc<AddressBook>) -> Self {
        Self { addresses, channels: Mutex::default() }
    }

    /// Returns the store's response, or `None` if there is none in time.
    pub(super) async fn send(&self, to: StoreId, barrier: ScanRequest) -> Option<ScanResponse> {
        let mut client = TikvClient::new(self.channel(to)?);
        let barrier = self.addresses.recipient(to).request(barrier);
        match tokio::time::timeout(TIMEOUT, client.kv_scan(barrier)).await {
            Ok(Ok(response)) => Some(response.into_inner()),
            failure => {
                tracing::debug!(store = %to, ?failure, "read barrier failed");
                // The connection may be dead, or the store may have moved.
                self.channels.lock().remove(&to);
                None
            }
        }
    }

    fn channel(&self, store: StoreId) -> Option<Channel> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&store) {
            return Some(channel.clone());
        }
        let address = self.addresses.cluster.client_address(store.into())?;
        let endpoint = tls::endpoint(&address).ok()?.connect_timeout(TIMEOUT);
        let channel = self.addresses.dialer().connect_lazy(&endpoint);
        Some(channels.entry(store).or_insert(channel).clone())
    }
}
