//! The calls of a recovery after a lost majority: to placement, and to single processes without it.

use std::time::Instant;

use quorate_proto::limits::MAX_RECOVERY_BYTES;
use quorate_proto::wire::recovery::{
    self as wire, placement_recovery_client::PlacementRecoveryClient,
    store_recovery_client::StoreRecoveryClient,
};
use tonic::{Code, Response, Status, transport::Channel};

use super::{PlacementClient, PlacementOptions, discovery::who_leads};
use crate::{Dialer, Error, Result, lane::words, stores::endpoint};

impl PlacementClient {
    /// What placement knows for a recovery without these stores, and so many fresh ids.
    ///
    /// # Errors
    /// As [`Self::join`]; refused where one of them is alive.
    pub async fn prepare_recovery(&self, lost: &[u64], ids: u64) -> Result<wire::PrepareResponse> {
        let call = |channel| {
            let request = wire::PrepareRequest { lost: lost.to_vec(), ids };
            async move { leader(channel).prepare(request).await }
        };
        self.core.call("recover", self.deadline(), call).await
    }

    /// Puts stores out of the cluster for good.
    ///
    /// # Errors
    /// As [`Self::prepare_recovery`].
    pub async fn fence(&self, request: &wire::FenceRequest) -> Result<()> {
        let call = |channel| async move { leader(channel).fence(request.clone()).await };
        self.core.call("fence", self.deadline(), call).await.map(drop)
    }

    /// Records what was recovered as events.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn announce_recovery(&self, ranges: &[wire::RecoveredRange]) -> Result<()> {
        let call = |channel| {
            let request = wire::AnnounceRequest { ranges: ranges.to_vec() };
            async move { leader(channel).announce(request).await }
        };
        self.core.call("announce", self.deadline(), call).await.map(drop)
    }
}

fn leader(channel: Channel) -> PlacementRecoveryClient<Channel> {
    PlacementRecoveryClient::new(channel).max_decoding_message_size(MAX_RECOVERY_BYTES)
}

/// One process, reached by its address. Each call is one attempt, and fails with words.
#[derive(Clone, Debug)]
pub struct RecoveryLink {
    channel: Channel,
    options: PlacementOptions,
}

impl RecoveryLink {
    /// Connects with the first call.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for what is no address.
    pub fn new(dialer: &Dialer, address: &str, options: PlacementOptions) -> Result<Self> {
        let options = options.clamped();
        let endpoint = endpoint(address, options.connect_timeout, options.keepalive)
            .map_err(|_| Error::InvalidArgument(format!("{address:?} is no HOST:PORT")))?;
        Ok(Self { channel: dialer.connect_lazy(&endpoint), options })
    }

    /// The cluster of the placement member there, with or without a leader; `None` where none answers.
    pub async fn member_of(&self) -> Option<u64> {
        let answer = who_leads(self.channel.clone(), Instant::now() + self.options.deadline).await;
        Some(answer.ok()?.header?.cluster_id)
    }

    /// What the store has.
    ///
    /// # Errors
    /// No store answers.
    pub async fn survey(&self) -> Result<wire::StoreSurvey, String> {
        self.answer(self.store().survey(wire::SurveyRequest {})).await
    }

    /// Tells the store whom not to listen to any more.
    ///
    /// # Errors
    /// It does not answer, or refuses.
    pub async fn fence(&self, request: &wire::FenceRequest) -> Result<(), String> {
        self.answer(self.store().fence(request.clone())).await.map(drop)
    }

    /// Has the store carry out its order.
    ///
    /// # Errors
    /// It does not answer, or refuses.
    pub async fn recover(&self, order: &wire::RecoveryOrder) -> Result<(), String> {
        self.answer(self.store().recover(order.clone())).await.map(drop)
    }

    fn store(&self) -> StoreRecoveryClient<Channel> {
        StoreRecoveryClient::new(self.channel.clone()).max_decoding_message_size(MAX_RECOVERY_BYTES)
    }

    async fn answer<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        match tokio::time::timeout(self.options.deadline, call).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                Err("it is no store, or runs an older version: then it is not lost, start it with this one".to_owned())
            }
            Ok(Err(status)) => Err(words(&status)),
            Err(_) => Err("no answer in time".to_owned()),
        }
    }
}
