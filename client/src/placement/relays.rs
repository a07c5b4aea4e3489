//! Finds the servers that can relay calls to a store or to a placement member.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use quorate_proto::wire::metapb::StoreState;

use super::PlacementClient;
use crate::connection::{grpc::strip_scheme, link::Link};

/// How long the list of stores is cached. An older list is used while placement is unavailable.
const STORE_LIST_TTL: Duration = Duration::from_secs(5);
/// Timeout for fetching the list.
const STORE_LIST_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum timeout of a connection that is attempted only once.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of all stores.
#[derive(Default)]
pub(super) struct StoreList {
    addresses: Vec<String>,
    fetched_at: Option<Instant>,
}

impl PlacementClient {
    /// Connects to the store or placement member at `address`, if necessary through another one.
    /// This is not a stable API.
    ///
    /// # Errors
    /// Returns the failure of the direct path if no path works within the deadline.
    #[doc(hidden)]
    pub async fn link_to(&self, address: &str) -> Result<Link, String> {
        let (mut connector, address) = (self.core.connector(), strip_scheme(address));
        connector.connect_timeout = connector.connect_timeout.max(MIN_CONNECT_TIMEOUT);
        let connecting = connector.connect(address, self.relays_for(address));
        let connected = tokio::time::timeout_at(self.deadline().into(), connecting).await;
        connected.map_err(|_| "no response in time".to_owned())?
    }

    /// Returns the placement members if `address` belongs to one, and otherwise the stores.
    pub(crate) fn relays_for<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let members = self.known_members();
            if members.iter().any(|member| member == address) {
                return members;
            }
            let fetched_at = self.store_list.lock().fetched_at;
            if fetched_at.is_none_or(|at| at.elapsed() >= STORE_LIST_TTL)
                && let Ok(Ok(mut stores)) =
                    tokio::time::timeout(STORE_LIST_TIMEOUT, self.get_all_stores()).await
            {
                stores.retain(|store| store.state() != StoreState::Tombstone);
                let addresses = stores.iter().map(|it| strip_scheme(&it.address).into()).collect();
                *self.store_list.lock() = StoreList { addresses, fetched_at: Some(Instant::now()) };
            }
            self.store_list.lock().addresses.clone()
        })
    }
}
