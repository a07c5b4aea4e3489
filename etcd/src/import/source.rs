//! Reads the etcd that is imported. It never writes there, and reads only the latest revision, so
//! compactions can affect only its watch.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use quorate_proto::tls::with_causes;
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::Failure;
use crate::core::limits::Limits;
use crate::core::revision::Spacing;
use crate::pb::{self, watch_request::RequestUnion};
use crate::pb::{auth_client::AuthClient, kv_client::KvClient};
use crate::pb::{lease_client::LeaseClient, watch_client::WatchClient};

/// As a key, the lowest one. As the end of a range, no limit.
pub(super) const ALL: Bytes = Bytes::from_static(&[0]);
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long the watch may be silent while events are expected, before it is asked for progress.
const SILENCE: Duration = Duration::from_millis(500);
const PAGE_BYTES: usize = 2 << 20;
const MAX_PAGE_KEYS: usize = 2_048;
const MAX_RESPONSE_BYTES: usize = 64 << 20;

type Result<T> = std::result::Result<T, Failure>;

/// A connection to the etcd to import.
pub struct Source {
    pub(super) address: String,
    /// The limits that its data must fit.
    pub(super) limits: Limits,
    /// The revisions that its copy is to have.
    pub(super) spacing: Spacing,
    channel: Channel,
    login: Option<pb::AuthenticateRequest>,
    token: Option<AsciiMetadataValue>,
    page_keys: usize,
}

impl Source {
    /// Reads from `channel`, as the given user if any. `address` names the source in messages.
    pub fn new(address: String, channel: Channel, login: Option<pb::AuthenticateRequest>) -> Self {
        Self {
            address,
            limits: Limits::default(),
            spacing: Spacing::Default,
            channel,
            login,
            token: None,
            page_keys: 64,
        }
    }

    /// Sets the limits of the gateways that will serve the data, if they are not the defaults.
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Chooses the revisions of the copy. A cluster that already has fine ones keeps them.
    #[must_use]
    pub fn with_spacing(self, spacing: Spacing) -> Self {
        Self { spacing, ..self }
    }

    /// Returns true if the source has users and roles in force. Fails if it rejects the password.
    pub async fn has_authentication(&self) -> crate::core::error::Result<bool> {
        // etcd 3.4 lacks `AuthStatus`, but the refusal of a login without a name tells the same.
        let login = self.login.clone().unwrap_or_default();
        match call(AuthClient::new(self.channel.clone()).authenticate(login)).await {
            Ok(_) => Ok(true),
            Err(Failure::Source(code, _)) if self.login.is_none() && code != Code::Unavailable => {
                Ok(code == Code::InvalidArgument)
            }
            Err(failure) => Err(failure.into_error(&self.address)),
        }
    }

    /// Gets a new token, if there is a password.
    pub(super) async fn log_in(&mut self) -> Result<()> {
        if let Some(login) = self.login.clone() {
            let response = call(AuthClient::new(self.channel.clone()).authenticate(login)).await?;
            self.token = response.token.parse().ok();
        }
        Ok(())
    }

    /// Returns the header of a linearizable read.
    pub(super) async fn header(&self) -> Result<pb::ResponseHeader> {
        let request = pb::RangeRequest { key: ALL, count_only: true, ..Default::default() };
        Ok(self.range(request).await?.header.unwrap_or_default())
    }

    /// Returns the revision and the number of keys.
    pub(super) async fn count(&self) -> Result<(i64, u64)> {
        let all = pb::RangeRequest { key: ALL, range_end: ALL, ..Default::default() };
        let response = self.range(pb::RangeRequest { count_only: true, ..all }).await?;
        Ok((response.header.unwrap_or_default().revision, response.count.unsigned_abs()))
    }

    /// Reads the first keys from `key` on. etcd limits only their number, so that follows their size.
    pub(super) async fn page(&mut self, key: &Bytes) -> Result<pb::RangeResponse> {
        loop {
            let (key, limit) = (key.clone(), self.page_keys as i64);
            let request = pb::RangeRequest { key, range_end: ALL, limit, ..Default::default() };
            match self.range(request).await {
                Err(Failure::Source(Code::OutOfRange | Code::ResourceExhausted, _))
                    if limit > 1 =>
                {
                    self.page_keys = (self.page_keys / 2).min(8);
                }
                page => {
                    let page = page?;
                    let bytes = prost::Message::encoded_len(&page).max(1);
                    let most = MAX_PAGE_KEYS.min(4 * self.page_keys);
                    self.page_keys = (page.kvs.len() * PAGE_BYTES / bytes).clamp(1, most);
                    return Ok(page);
                }
            }
        }
    }

    pub(super) async fn lease_ids(&self) -> Result<Vec<i64>> {
        let mut client =
            LeaseClient::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = call(client.lease_leases(self.request(pb::LeaseLeasesRequest {}))).await?;
        Ok(response.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns a lease's granted TTL, or 0 if it no longer exists.
    pub(super) async fn granted_ttl(&self, id: i64) -> Result<i64> {
        let request = self.request(pb::LeaseTimeToLiveRequest { id, keys: false });
        let mut client = LeaseClient::new(self.channel.clone());
        Ok(call(client.lease_time_to_live(request)).await?.granted_ttl)
    }

    /// Watches all keys for the changes after `revision`.
    pub(super) async fn changes_after(&self, revision: i64) -> Result<Changes> {
        let (requests, receiver) = unbounded();
        let create = pb::WatchCreateRequest {
            key: ALL,
            range_end: ALL,
            start_revision: revision + 1,
            fragment: true,
            ..Default::default()
        };
        send(&requests, RequestUnion::CreateRequest(create));
        let mut client =
            WatchClient::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let responses = call(client.watch(self.request(receiver))).await?;
        Ok(Changes { requests, responses, pending: VecDeque::new(), received: revision })
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        let mut client =
            KvClient::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        call(client.range(self.request(request))).await
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// A watch that holds one response at a time.
pub(super) struct Changes {
    requests: UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    pending: VecDeque<pb::KeyValue>,
    /// All events up to this revision have arrived.
    received: i64,
}

impl Changes {
    /// Returns the next change up to `revision`. A deletion has version 0.
    pub(super) async fn next_until(&mut self, revision: i64) -> Result<Option<pb::KeyValue>> {
        while self.pending.is_empty() && self.received < revision {
            let response = timeout(TIMEOUT, self.receive()).await.map_err(|_| timed_out())??;
            if response.compact_revision != 0 {
                return Err(Failure::Compacted);
            } else if response.canceled {
                return Err(Failure::Source(Code::Aborted, response.cancel_reason));
            }
            self.pending.extend(response.events.into_iter().filter_map(|event| event.kv));
            if !response.created && !response.fragment {
                let progress = response.header.unwrap_or_default().revision;
                self.received = self.pending.back().map_or(progress, |last| last.mod_revision);
            }
        }
        let is_due = self.pending.front().is_some_and(|next| next.mod_revision <= revision);
        Ok(if is_due { self.pending.pop_front() } else { None })
    }

    /// Each of etcd's revisions has an event. Only a server with sparse revisions must be asked for
    /// progress.
    async fn receive(&mut self) -> Result<pb::WatchResponse> {
        loop {
            if let Ok(response) = timeout(SILENCE, self.responses.message()).await {
                return Ok(response?.ok_or_else(|| Status::unavailable("the watch has ended"))?);
            }
            send(&self.requests, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
    }
}

fn send(requests: &UnboundedSender<pb::WatchRequest>, request: RequestUnion) {
    // If the stream has ended, its next response says why.
    let _ = requests.unbounded_send(pb::WatchRequest { request_union: Some(request) });
}

async fn call<T>(response: impl Future<Output = tonic::Result<Response<T>>>) -> Result<T> {
    Ok(timeout(TIMEOUT, response).await.map_err(|_| timed_out())??.into_inner())
}

fn timed_out() -> Status {
    Status::unavailable(format!("no response within {TIMEOUT:?}"))
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Source(status.code(), with_causes(status.message().to_owned(), &status))
    }
}
