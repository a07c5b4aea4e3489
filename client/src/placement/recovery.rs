//! Calls for unsafe recovery after a lost quorum, to placement and to individual servers.

use std::time::Instant;

use quorate_proto::wire::recovery::{
    self as wire, placement_recovery_client::PlacementRecoveryClient,
    store_recovery_client::StoreRecoveryClient,
};
use quorate_proto::{limits::MAX_RECOVERY_BYTES, tls::Dialer};
use tonic::{Code, Response, Status, transport::Channel};

use super::{PlacementClient, PlacementOptions, discovery::get_members};
use crate::{
    base::error::{Error, Result},
    connection::{
        grpc::{endpoint, status_message},
        link::{Connector, Link},
    },
};

impl PlacementClient {
    /// Returns placement's metadata for a recovery from the loss of the stores `lost`, and
    /// allocates `ids` new ids.
    ///
    /// # Errors
    /// As [`Self::join`]. Rejected if one of the lost stores is alive.
    pub async fn prepare_recovery(&self, lost: &[u64], ids: u64) -> Result<wire::PrepareResponse> {
        let call = |channel| {
            let request = wire::PrepareRequest { lost: lost.to_vec(), ids };
            async move { recovery_client(channel).prepare(request).await }
        };
        self.core.call("recover", self.deadline(), call).await
    }

    /// Fences stores, which excludes them from the cluster permanently.
    ///
    /// # Errors
    /// As [`Self::prepare_recovery`] and [`Self::change_settings`].
    pub async fn fence(&self, request: &wire::FenceRequest) -> Result<()> {
        // Fencing cannot be undone, so placement needs no receipt to recognize a retry.
        let call = |channel, request| async move { recovery_client(channel).fence(request).await };
        self.change("fence", request.clone(), call).await.map(drop)
    }

    /// Records the recovered ranges in the event log.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    pub async fn announce_recovery(&self, ranges: &[wire::RecoveredRange]) -> Result<()> {
        // Placement recognizes a retry by the events that it has recorded.
        let call =
            |channel, request| async move { recovery_client(channel).announce(request).await };
        self.change("announce", wire::AnnounceRequest { ranges: ranges.to_vec() }, call)
            .await
            .map(drop)
    }
}

fn recovery_client(channel: Link) -> PlacementRecoveryClient<Link> {
    PlacementRecoveryClient::new(channel).max_decoding_message_size(MAX_RECOVERY_BYTES)
}

/// A client of one server. Calls are not retried, and their errors are plain messages.
#[derive(Clone, Debug)]
pub struct RecoveryLink {
    channel: Channel,
    dialer: Dialer,
    address: String,
    relays: Vec<String>,
    options: PlacementOptions,
}

impl RecoveryLink {
    /// Creates a link that connects on its first call.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the address is invalid.
    pub fn new(dialer: &Dialer, address: &str, options: PlacementOptions) -> Result<Self> {
        let options = options.clamped();
        let endpoint = endpoint(address, options.connect_timeout, options.keepalive)
            .map_err(|_| Error::InvalidArgument(format!("{address:?} is not a valid HOST:PORT")))?;
        Ok(Self {
            channel: dialer.connect_lazy(&endpoint),
            dialer: dialer.clone(),
            address: address.to_owned(),
            relays: Vec::new(),
            options,
        })
    }

    /// Lets the stores at `relays` forward the calls to a store that cannot be reached directly.
    #[must_use]
    pub fn with_relays(self, relays: Vec<String>) -> Self {
        Self { relays, ..self }
    }

    /// Returns the cluster id of the placement member at this address, or `None` if none responds.
    /// It does not need a placement leader.
    pub async fn placement_cluster_id(&self) -> Option<u64> {
        let response =
            get_members(self.channel.clone(), Instant::now() + self.options.deadline).await;
        Some(response.ok()?.into_inner().header?.cluster_id)
    }

    /// Returns the store's report of its replicas.
    ///
    /// # Errors
    /// Fails if no store responds.
    pub async fn survey(&self) -> Result<wire::StoreSurvey, String> {
        self.response(|mut store| async move { store.survey(wire::SurveyRequest {}).await }).await
    }

    /// Instructs the store to ignore all further messages from the fenced stores.
    ///
    /// # Errors
    /// Fails if the store does not respond or rejects the request.
    pub async fn fence(&self, request: &wire::FenceRequest) -> Result<(), String> {
        self.response(|mut store| async move { store.fence(request.clone()).await }).await.map(drop)
    }

    /// Instructs the store to execute its part of a recovery plan.
    ///
    /// # Errors
    /// Fails if the store does not respond or rejects the order.
    pub async fn recover(&self, order: &wire::RecoveryOrder) -> Result<(), String> {
        self.response(|mut store| async move { store.recover(order.clone()).await }).await.map(drop)
    }

    async fn response<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl FnOnce(StoreRecoveryClient<Link>) -> F,
    ) -> Result<T, String> {
        let call = async {
            let connector = Connector::new(self.dialer.clone(), self.options.connect_timeout);
            let connector = Connector { keepalive: self.options.keepalive, ..connector };
            let relays = Box::pin(std::future::ready(self.relays.clone()));
            let link =
                connector.connect(&self.address, relays).await.map_err(Status::unavailable)?;
            call(StoreRecoveryClient::new(link).max_decoding_message_size(MAX_RECOVERY_BYTES)).await
        };
        match tokio::time::timeout(self.options.deadline, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                Err("the server is not a store, or is too old to support recovery; restart an old \
                     store with this version instead of treating it as lost"
                    .to_owned())
            }
            Ok(Err(status)) => Err(status_message(&status)),
            Err(_) => Err("no response in time".to_owned()),
        }
    }
}
