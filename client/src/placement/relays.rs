//! Finds the servers that can relay calls to a store or to a placement member.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use quorate_proto::identity::Recipient;
use quorate_proto::wire::metapb::StoreState;

use super::PlacementClient;
use crate::connection::{
    grpc::strip_scheme,
    link::{Connector, Gateways, Link},
    path::HEAD_START,
};

/// How long the list of stores is cached. An older list is used while placement is unavailable.
const STORE_LIST_TTL: Duration = Duration::from_secs(5);
/// Timeout for fetching the list.
const STORE_LIST_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum timeout of a connection that is attempted only once.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of all stores, and how this client reaches them.
#[derive(Default)]
pub(super) struct StoreList {
    addresses: Vec<String>,
    fetched_at: Option<Instant>,
    reach: StoreReach,
}

/// The best kind of path on which this client has reached any store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum StoreReach {
    #[default]
    Unknown,
    /// Only through placement.
    Gateway,
    /// Directly, or through another store.
    Network,
}

impl StoreReach {
    /// Returns how long a connection to a store waits before it tries the gateway. Returns `None`
    /// for a client in the stores' network, so that a failed store causes no load on placement.
    fn gateway_delay(self, reaches_members: bool) -> Option<Duration> {
        match self {
            Self::Network => None,
            // The other stores, which are tried after one head start, are the better relays.
            Self::Unknown if reaches_members => Some(2 * HEAD_START),
            Self::Unknown | Self::Gateway => Some(Duration::ZERO),
        }
    }
}

impl PlacementClient {
    /// Connects to the store or placement member at `address`, if necessary through another one.
    /// Its calls name `recipient`. This is not a stable API.
    ///
    /// # Errors
    /// Returns the failure of the direct path if no path works within the deadline.
    #[doc(hidden)]
    pub async fn link_to_recipient(
        &self,
        address: &str,
        recipient: Option<Recipient>,
    ) -> Result<Link, String> {
        let (mut connector, address) =
            (Connector { recipient, ..self.core.connector() }, strip_scheme(address));
        connector.connect_timeout = connector.connect_timeout.max(MIN_CONNECT_TIMEOUT);
        let connecting = self.open_link(connector, address);
        let connected = tokio::time::timeout_at(self.deadline().into(), connecting).await;
        connected.map_err(|_| "no response in time".to_owned())?
    }

    /// Connects to a member or a store, with the relays of its kind. A store's gateway is the
    /// address at which this client reaches placement's leader.
    pub(crate) async fn open_link(
        &self,
        connector: Connector,
        address: &str,
    ) -> Result<Link, String> {
        let connector = Connector { alarm: self.core.alarm.clone(), ..connector };
        let members = self.known_members();
        if members.iter().any(|member| member == address) {
            return connector.connect(address, Box::pin(std::future::ready(members))).await;
        }
        let connector =
            Connector { gateways: self.store_gateway(&members).unwrap_or_default(), ..connector };
        let link = connector.connect(address, self.store_addresses()).await?;
        let is_gateway =
            connector.gateways.addresses.iter().any(|it| link.relay() == Some(it.as_str()));
        let reach = if is_gateway { StoreReach::Gateway } else { StoreReach::Network };
        let mut list = self.store_list.lock();
        list.reach = list.reach.max(reach);
        Ok(link)
    }

    fn store_gateway(&self, members: &[String]) -> Option<Gateways> {
        let leader = self.core.link.borrow().clone().ok()?;
        let address = leader.relay().unwrap_or(leader.target()).to_owned();
        let delay = self.store_list.lock().reach.gateway_delay(members.contains(&address))?;
        Some(Gateways { addresses: vec![address], delay })
    }

    fn store_addresses(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let fetched_at = self.store_list.lock().fetched_at;
            if fetched_at.is_none_or(|at| at.elapsed() >= STORE_LIST_TTL)
                && let Ok(Ok(mut stores)) =
                    tokio::time::timeout(STORE_LIST_TIMEOUT, self.get_all_stores()).await
            {
                stores.retain(|store| store.state() != StoreState::Tombstone);
                let addresses = stores.iter().map(|it| strip_scheme(&it.address).into()).collect();
                let mut list = self.store_list.lock();
                (list.addresses, list.fetched_at) = (addresses, Some(Instant::now()));
            }
            self.store_list.lock().addresses.clone()
        })
    }
}
