//! Registers the store with placement, at startup and whenever the heartbeat stream is reopened.
//! Joining is idempotent.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::PlacementClient;
use quorate_engine::Engine;
use quorate_proto::Region;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::metapb::StoreLabel;
use quorate_proto::wire::placement::{JoinRequest, JoinResponse};
use quorate_server::security::Security;

use super::addresses::AddressBook;
use super::{is_permanent, wait};
use crate::core::background::backoff::RetryState;
use crate::error::StoreError;
use crate::shell::process::identity::{StoreIdentity, bootstrap_regions};

/// Interval between join attempts while placement waits for more stores.
const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The information and components that the store needs to join the cluster.
#[derive(Clone)]
pub(crate) struct Joiner {
    /// `HOST:PORT` for clients and other stores.
    pub(crate) address: String,
    /// `HOST:PORT` of the status pages; may be empty.
    pub(crate) status_address: String,
    /// The store's location labels.
    pub(crate) labels: Vec<(String, String)>,
    /// A random id of this run of the process.
    pub(crate) incarnation: u64,
    /// The data directory.
    pub(crate) dir: PathBuf,
    /// The store's certificates and access rules.
    pub(crate) security: Arc<Security>,
    /// The storage engine.
    pub(crate) engine: Arc<dyn Engine>,
    /// The addresses of the other stores.
    pub(crate) addresses: Arc<AddressBook>,
}

impl Joiner {
    fn request(&self, identity: &StoreIdentity) -> JoinRequest {
        let label =
            |(key, value): &(String, String)| StoreLabel { key: key.clone(), value: value.clone() };
        JoinRequest {
            cluster_id: identity.cluster_id,
            store_id: identity.store.0,
            address: self.address.clone(),
            status_address: self.status_address.clone(),
            labels: self.labels.iter().map(label).collect(),
            version: quorate_server::build_info::version_with_commit(),
            incarnation: self.incarnation,
            data_id: identity.data_id,
            known_version: KNOWN_VERSION,
        }
    }

    /// Sends one join request and records the response. The inner error is a retryable failure.
    ///
    /// # Errors
    /// Fails if placement rejects this store, or if the engine fails.
    pub(crate) async fn try_join(
        &self,
        client: &PlacementClient,
        identity: &mut StoreIdentity,
    ) -> Result<Result<JoinResponse, String>, StoreError> {
        let response = match client.join(self.request(identity)).await {
            Ok(response) => response,
            Err(error) if is_permanent(&error) => {
                return Err(StoreError::Refused(error.to_string()));
            }
            Err(error) => return Ok(Err(format!("cannot join yet: {error}"))),
        };
        identity.confirm(&response, self.engine.as_ref(), &self.dir)?;
        self.addresses.identify(identity);
        Ok(self.addresses.cluster.on_joined(&response)?.map(|()| response))
    }

    /// Joins, and waits until the cluster is bootstrapped. Meanwhile calls `waiting` with the
    /// number of missing stores. Returns this store's bootstrap regions.
    ///
    /// # Errors
    /// Fails if placement rejects this store, or if the engine fails.
    pub(crate) async fn join(
        &self,
        client: &PlacementClient,
        identity: &mut StoreIdentity,
        waiting: impl Fn(u32),
    ) -> Result<Vec<Region>, StoreError> {
        let mut backoff = RetryState::default();
        let mut last_logged = None;
        loop {
            let response = match self.try_join(client, identity).await? {
                Ok(response) => response,
                Err(reason) => {
                    wait(&mut backoff, &reason).await;
                    continue;
                }
            };
            backoff = RetryState::default();
            if let Some(regions) = bootstrap_regions(&response)? {
                return Ok(regions);
            }
            if last_logged != Some(response.missing_stores) {
                tracing::info!(
                    store = %identity.store,
                    missing_stores = response.missing_stores,
                    "joined; the cluster starts once the missing stores have joined"
                );
                last_logged = Some(response.missing_stores);
            }
            waiting(response.missing_stores);
            tokio::time::sleep(BOOTSTRAP_POLL_INTERVAL).await;
        }
    }
}
