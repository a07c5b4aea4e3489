//! The Lock and Election services, on top of KV and Watch.
//!
//! They use the keys of etcd's `concurrency` package, so both kinds of client can compete: each
//! contender attaches the key `NAME/LEASE` to its lease, and the oldest key wins.

use std::{future::ready, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    channel::oneshot,
    future::{Either, select},
    stream,
};
use quorate_client::OnBehalf;
use quorate_proto::KeyRange;
use tracing::debug;

use super::{
    context::Context,
    error::{Code, Error, Result},
    kv::Kv,
    lease::Leases,
    watch::{Responses, Watches},
};
use crate::pb::{
    self,
    compare::{CompareTarget, TargetUnion},
    event::EventType,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    response_op::Response,
    watch_request::RequestUnion,
};

/// The TTL, in seconds, of the lease that etcd grants if a request names none.
const DEFAULT_TTL: i64 = 60;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Attempts to remove the key of a cancelled call. After them it remains until its lease ends.
const WITHDRAW_ATTEMPTS: usize = 10;
const SESSION_EXPIRED: &str = "mutex: session is expired";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const MISSING_LEADER: &str = "\"leader\" field must be provided";

/// The Lock and Election services.
#[derive(Clone)]
pub struct Concurrency {
    pub(super) context: Arc<Context>,
    pub(super) kv: Arc<Kv>,
    pub(super) leases: Arc<Leases>,
    pub(super) watches: Arc<Watches>,
    /// The client whose share of the stores the calls use.
    pub(super) client: OnBehalf,
}

/// The key of a contender and the revision at which it won, or `None` if the key was deleted first.
type Outcome = Option<(pb::LeaderKey, i64)>;

impl Concurrency {
    /// Returns the services for one client.
    pub fn on_behalf_of(&self, client: &OnBehalf) -> Arc<Self> {
        Arc::new(Self { client: client.clone(), ..self.clone() })
    }

    /// Waits for a lock. Dropping the future leaves the queue.
    pub async fn lock(self: &Arc<Self>, request: pb::LockRequest) -> Result<pb::LockResponse> {
        let pb::LockRequest { name, lease } = request;
        let outcome =
            self.acquire(pb::CampaignRequest { name, lease, value: Bytes::new() }).await?;
        let (own, revision) = outcome.ok_or_else(|| unknown(SESSION_EXPIRED))?;
        Ok(pb::LockResponse { header: self.context.header(revision), key: own.key })
    }

    /// Releases a lock.
    pub async fn unlock(&self, request: pb::UnlockRequest) -> Result<pb::UnlockResponse> {
        let response =
            self.kv.delete_range(delete(request.key), &self.client).await.map_err(relayed)?;
        Ok(pb::UnlockResponse { header: response.header })
    }

    /// Waits to become the leader. Dropping the future leaves the queue.
    pub async fn campaign(
        self: &Arc<Self>,
        request: pb::CampaignRequest,
    ) -> Result<pb::CampaignResponse> {
        let (own, _) = self.acquire(request).await?.ok_or_else(|| unknown(NOT_LEADER))?;
        Ok(pb::CampaignResponse { header: self.context.header(own.rev), leader: Some(own) })
    }

    /// Changes the leader's value.
    pub async fn proclaim(&self, request: pb::ProclaimRequest) -> Result<pb::ProclaimResponse> {
        let own = request.leader.ok_or_else(|| unknown(MISSING_LEADER))?;
        let lease = self.lease_or_default(own.lease).await?;
        let put = pb::PutRequest {
            key: own.key.clone(),
            value: request.value,
            lease,
            ..Default::default()
        };
        let response = self.run_if(still_exists(&own), Request::RequestPut(put)).await?;
        let proclaimed = pb::ProclaimResponse { header: response.header };
        response.succeeded.then_some(proclaimed).ok_or_else(|| unknown(NOT_LEADER))
    }

    /// Gives up the leadership, if the caller still has it.
    pub async fn resign(&self, request: pb::ResignRequest) -> Result<pb::ResignResponse> {
        let own = request.leader.ok_or_else(|| unknown(MISSING_LEADER))?;
        let response =
            self.run_if(still_exists(&own), Request::RequestDeleteRange(delete(own.key)));
        Ok(pb::ResignResponse { header: response.await?.header })
    }

    /// Returns the leader's key and value.
    pub async fn leader(&self, request: pb::LeaderRequest) -> Result<pb::LeaderResponse> {
        let mut found =
            self.kv.range(first_of(&request.name, SortOrder::Ascend), &self.client).await?;
        let kv = found.kvs.pop().ok_or_else(|| unknown(NO_LEADER))?;
        Ok(pb::LeaderResponse { header: found.header, kv: Some(kv) })
    }

    /// Streams the values of the leaders. As in etcd, it may skip a leader that resigns quickly.
    pub fn observe(self: &Arc<Self>, request: pb::LeaderRequest) -> Responses<pb::LeaderResponse> {
        let this = Arc::clone(self);
        let terms =
            stream::repeat(request.name).then(move |name| Arc::clone(&this).observe_term(name));
        let until_error = |mut values: Responses<pb::LeaderResponse>| async move {
            Ok(values.try_next().await?.map(|value| (value, values)))
        };
        stream::try_unfold(terms.try_flatten().boxed(), until_error).boxed()
    }

    /// Streams the values of the current or next leader, until its key is deleted.
    async fn observe_term(self: Arc<Self>, name: Bytes) -> Result<Responses<pb::LeaderResponse>> {
        let mut found = self.kv.range(first_of(&name, SortOrder::Ascend), &self.client).await?;
        let mut leader = found.kvs.first().map(|kv| kv.key.clone());
        let keys = leader.as_ref().map_or_else(|| queue(&name), only);
        let later = self
            .events(vec![keys], revision_of(found.header))?
            .map_ok(|event| (event.r#type(), event.kv.unwrap_or_default()))
            .try_filter(move |(_, kv)| {
                ready(*leader.get_or_insert_with(|| kv.key.clone()) == kv.key)
            })
            .try_take_while(|(kind, _)| ready(Ok(*kind == EventType::Put)))
            .map_ok(move |(_, kv)| pb::LeaderResponse {
                header: self.context.header(kv.mod_revision),
                kv: Some(kv),
            });
        let current =
            found.kvs.pop().map(|kv| Ok(pb::LeaderResponse { header: found.header, kv: Some(kv) }));
        Ok(stream::iter(current).chain(later).boxed())
    }

    /// Contends in a separate task, which can still remove the key once the caller has gone.
    async fn acquire(self: &Arc<Self>, request: pb::CampaignRequest) -> Result<Outcome> {
        let (this, (mut caller, outcome)) = (Arc::clone(self), oneshot::channel());
        self.context.io().spawn(async move {
            let outcome = this.contend(request, caller.cancellation()).await;
            let _ = caller.send(outcome);
        });
        outcome.await.map_err(|_| Error::Stopped.after_commit())?
    }

    async fn contend(
        &self,
        request: pb::CampaignRequest,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Outcome> {
        let pb::CampaignRequest { name, lease, value } = request;
        let lease = self.lease_or_default(lease).await?;
        let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&name[..], suffix.as_bytes()].concat());
        // A repeated call keeps its place, but writes the key again. The late withdrawal of an
        // earlier call then fails, instead of releasing a lock that the client believes it holds.
        let put =
            pb::PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
        let requests =
            [Request::RequestPut(put), Request::RequestRange(first_of(&name, SortOrder::Ascend))];
        let joined = self.run(Vec::new(), requests.into()).await?;
        let written = revision_of(joined.header);
        let (mut rev, mut is_first) = (written, false);
        for response in joined.responses.into_iter().filter_map(|it| it.response) {
            match response {
                Response::ResponsePut(put) => {
                    rev = put.prev_kv.map_or(rev, |it| it.create_revision)
                }
                Response::ResponseRange(oldest) => {
                    is_first = oldest.kvs.iter().any(|it| it.key == key)
                }
                Response::ResponseDeleteRange(_) | Response::ResponseTxn(_) => {}
            }
        }
        let own = pb::LeaderKey { name, key, rev, lease };
        let was_holder = is_first && rev < written;
        let wait = if is_first {
            ready(Ok(Some(written))).boxed()
        } else {
            self.wait_for_turn(&own).boxed()
        };
        let won = match select(pin!(cancelled), wait).await {
            Either::Left(_) => Err(Error::Stopped),
            Either::Right((won, _)) => won,
        };
        if won.is_err() && !was_holder {
            self.withdraw(&own.key, written).await;
        }
        Ok(won?.map(|revision| (own, revision)))
    }

    /// Returns the revision at which `own` is the oldest key, or `None` once it is deleted.
    async fn wait_for_turn(&self, own: &pb::LeaderKey) -> Result<Option<i64>> {
        let older = pb::RangeRequest {
            max_create_revision: own.rev - 1,
            keys_only: true,
            ..first_of(&own.name, SortOrder::Descend)
        };
        loop {
            let mut found =
                match self.run_if(still_exists(own), Request::RequestRange(older.clone())).await {
                    Err(Error::Timeout(_) | Error::NoLeader) => {
                        self.context.io().sleep(RETRY_DELAY).await;
                        continue;
                    }
                    found => found?,
                };
            let Some(Response::ResponseRange(range)) =
                found.responses.pop().and_then(|it| it.response)
            else {
                return Ok(None);
            };
            let revision = revision_of(found.header);
            let Some(predecessor) = range.kvs.first() else { return Ok(Some(revision)) };
            self.events(vec![only(&predecessor.key), only(&own.key)], revision)?.try_next().await?;
        }
    }

    /// Deletes `key`, unless it has changed since the revision `written`.
    async fn withdraw(&self, key: &Bytes, written: i64) {
        // The client's deadline may be the reason for the withdrawal.
        let this = self.on_behalf_of(&self.client.name_only());
        for _ in 0..WITHDRAW_ATTEMPTS {
            let unchanged = equals(key, CompareTarget::Mod, TargetUnion::ModRevision(written));
            match this.run_if(unchanged, Request::RequestDeleteRange(delete(key.clone()))).await {
                Ok(_) => return,
                Err(error) => debug!(?error, "cannot remove the key of a cancelled contender"),
            }
            self.context.io().sleep(RETRY_DELAY).await;
        }
    }

    /// Streams the events in `ranges` after `revision`. Ends if they have been compacted.
    fn events(&self, ranges: Vec<KeyRange>, revision: i64) -> Result<Responses<pb::Event>> {
        let create = move |KeyRange { start: key, end: range_end }| {
            let create = pb::WatchCreateRequest {
                key,
                range_end,
                start_revision: revision + 1,
                fragment: true,
                ..Default::default()
            };
            Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        };
        let requests = stream::iter(ranges).map(create);
        let responses = self.watches.open(requests, false, &self.watches.budget)?;
        let running = responses.try_take_while(|response| {
            let is_refused = response.created && response.canceled;
            ready(if is_refused { Err(Error::TooManyRequests) } else { Ok(!response.canceled) })
        });
        Ok(running.map_ok(|response| stream::iter(response.events).map(Ok)).try_flatten().boxed())
    }

    async fn run_if(&self, condition: pb::Compare, request: Request) -> Result<pb::TxnResponse> {
        self.run(vec![condition], vec![request]).await
    }

    async fn run(
        &self,
        compare: Vec<pb::Compare>,
        requests: Vec<Request>,
    ) -> Result<pb::TxnResponse> {
        let success = requests.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
        let txn = pb::TxnRequest { compare, success, failure: Vec::new() };
        self.kv.txn(txn, &self.client).boxed().await.map_err(relayed)
    }

    async fn lease_or_default(&self, lease: i64) -> Result<i64> {
        if lease != 0 {
            return Ok(lease);
        }
        Ok(self
            .leases
            .grant(pb::LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 }, &self.client)
            .boxed()
            .await?
            .id)
    }
}

/// Returns the keys of all contenders for `name`.
fn queue(name: &[u8]) -> KeyRange {
    KeyRange::with_prefix(&[name, b"/"].concat())
}

fn only(key: &Bytes) -> KeyRange {
    KeyRange::inclusive(key.clone(), key)
}

/// Returns the request for the oldest or the newest contender.
fn first_of(name: &[u8], order: SortOrder) -> pb::RangeRequest {
    let KeyRange { start: key, end: range_end } = queue(name);
    let (sort_order, sort_target) = (order.into(), SortTarget::Create.into());
    pb::RangeRequest { key, range_end, limit: 1, sort_order, sort_target, ..Default::default() }
}

fn still_exists(own: &pb::LeaderKey) -> pb::Compare {
    equals(&own.key, CompareTarget::Create, TargetUnion::CreateRevision(own.rev))
}

fn equals(key: &Bytes, target: CompareTarget, value: TargetUnion) -> pb::Compare {
    pb::Compare {
        key: key.clone(),
        target: target.into(),
        target_union: Some(value),
        ..Default::default()
    }
}

fn delete(key: Bytes) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key, ..Default::default() }
}

fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

fn unknown(text: &str) -> Error {
    Error::Other(Code::Unknown, text.to_owned())
}

/// Drops the code of a refusal by KV, as these services do in etcd.
fn relayed(error: Error) -> Error {
    let is_refusal = matches!(error.code(), Code::InvalidArgument | Code::NotFound);
    if is_refusal { unknown(&error.to_string()) } else { error }
}
