//! Joining: the store tells placement that it is there, at its start and whenever the stream to
//! placement has to be opened anew. Joining twice is fine.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::PlacementClient;
use quorate_consensus::engine::Engine;
use quorate_consensus::node::security::Security;
use quorate_proto::Region;
use quorate_proto::limits::KNOWN_VERSION;
use quorate_proto::wire::metapb::StoreLabel;
use quorate_proto::wire::placement::{JoinRequest, JoinResponse};

use super::{is_final, wait};
use crate::addresses::AddressBook;
use crate::core::patience::Patience;
use crate::error::StoreError;
use crate::identity::{StoreIdentity, first_regions};

/// Pause between questions while placement waits for more stores.
const WAITING: Duration = Duration::from_millis(300);

/// What this store says when it joins.
#[derive(Clone)]
pub(crate) struct Joiner {
    /// `HOST:PORT` for clients and other stores.
    pub(crate) address: String,
    /// `HOST:PORT` of the status pages; may be empty.
    pub(crate) status_address: String,
    /// Where it stands.
    pub(crate) labels: Vec<(String, String)>,
    /// Drawn at the start of the process.
    pub(crate) incarnation: u64,
    /// The data folder, for messages.
    pub(crate) folder: PathBuf,
    /// Its certificates, and the roles.
    pub(crate) security: Arc<Security>,
    /// The engine.
    pub(crate) engine: Arc<dyn Engine>,
    /// Where the other stores are.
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
            version: quorate_consensus::build_info::version_with_commit(),
            incarnation: self.incarnation,
            data_id: identity.data_id,
            known_version: KNOWN_VERSION,
        }
    }

    /// Asks once and takes over what the answer says; or why placement could not be asked.
    ///
    /// # Errors
    /// Placement refuses this store, or the engine failed.
    pub(crate) async fn ask(
        &self,
        client: &PlacementClient,
        identity: &mut StoreIdentity,
    ) -> Result<Result<JoinResponse, String>, StoreError> {
        let answer = match client.join(self.request(identity)).await {
            Ok(answer) => answer,
            Err(error) if is_final(&error) => return Err(StoreError::Refused(error.to_string())),
            Err(error) => return Ok(Err(format!("cannot join yet: {error}"))),
        };
        identity.confirm(&answer, self.engine.as_ref(), &self.folder)?;
        Ok(self.addresses.known.joined(&answer)?.map(|()| answer))
    }

    /// Joins, and waits until the cluster is bootstrapped. `waiting` is told how many stores are
    /// missing. Returns the regions that this store must have from the cluster's beginning.
    ///
    /// # Errors
    /// Placement refuses this store, or the engine failed.
    pub(crate) async fn join(
        &self,
        client: &PlacementClient,
        identity: &mut StoreIdentity,
        waiting: impl Fn(u32),
    ) -> Result<Vec<Region>, StoreError> {
        let mut patience = Patience::default();
        let mut told = None;
        loop {
            let answer = match self.ask(client, identity).await? {
                Ok(answer) => answer,
                Err(why) => {
                    wait(&mut patience, &why).await;
                    continue;
                }
            };
            patience = Patience::default();
            if let Some(regions) = first_regions(&answer)? {
                return Ok(regions);
            }
            if told != Some(answer.missing_stores) {
                tracing::info!(
                    store = %identity.store,
                    missing_stores = answer.missing_stores,
                    "joined; the cluster starts once the missing stores are there"
                );
                told = Some(answer.missing_stores);
            }
            waiting(answer.missing_stores);
            tokio::time::sleep(WAITING).await;
        }
    }
}
