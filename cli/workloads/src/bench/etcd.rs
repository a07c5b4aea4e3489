//! The benchmark's client of etcd's API, for etcd and for Quorate's gateways alike.

use std::collections::HashMap;
use std::error::Error as _;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use quorate_client::Dialer;
use quorate_commands::cluster::find::ConnectArgs;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_etcd::pb::compare::{CompareTarget, TargetUnion};
use quorate_etcd::pb::kv_client::KvClient;
use quorate_etcd::pb::lease_client::LeaseClient;
use quorate_etcd::pb::request_op::Request::{self, RequestPut, RequestRange};
use quorate_etcd::pb::response_op::Response;
use quorate_etcd::pb::watch_client::WatchClient;
use quorate_etcd::pb::watch_request::RequestUnion;
use quorate_etcd::pb::{
    Compare, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use quorate_proto::tls;
use tonic::Streaming;
use tonic::transport::Channel;

/// Keys per page of a list, as in Kubernetes.
const PAGE_KEYS: i64 = 500;
const LEASE_TTL_SECONDS: i64 = 86_400;

/// One client of one endpoint. etcd forwards to its leader.
#[derive(Clone)]
pub(super) struct EtcdTarget {
    channel: Channel,
    kv: KvClient<Channel>,
    /// Whether each put and get is wrapped in a transaction.
    uses_transactions: bool,
    /// The lease to which puts attach their keys, or 0.
    pub(super) lease: i64,
    /// The modification revisions of the keys that only this client swaps.
    revisions: HashMap<Bytes, i64>,
    list: Option<ListCursor>,
}

/// The rest of a list.
#[derive(Clone)]
struct ListCursor {
    key: Bytes,
    revision: i64,
    count: i64,
}

/// Returns the dialer for `endpoints`: with TLS if the command has certificates.
///
/// Those may come from the environment or from the local cluster, and then say nothing about an etcd
/// that runs for comparison. So plaintext is used, with a warning, if only that works.
pub(super) async fn dialer(connection: &ConnectArgs, endpoints: &[String]) -> CliResult<Dialer> {
    let timeout = connection.timeout();
    let failure = match connection.dialer() {
        Ok(dialer) => match probe(&dialer, endpoints, timeout).await {
            Ok(_) => return Ok(dialer),
            Err(failure) if dialer.certificates().is_none() => return Err(failure),
            Err(failure) => failure,
        },
        Err(failure) => failure,
    };
    let plaintext = Dialer::default();
    if !matches!(probe(&plaintext, endpoints, timeout).await, Ok(true)) {
        return Err(failure);
    }
    output::note(&format!(
        "warning: measuring without TLS, because it failed: {}",
        failure.message
    ));
    Ok(plaintext)
}

/// Sends a read to each endpoint, because a server may reject a certificate after the handshake.
/// Returns whether all allowed it.
///
/// # Errors
/// An endpoint cannot be reached, or closes the connection.
async fn probe(dialer: &Dialer, endpoints: &[String], timeout: Duration) -> CliResult<bool> {
    let mut is_allowed = true;
    for endpoint in endpoints {
        let mut target = EtcdTarget::connect(dialer, endpoint, timeout, false).await?;
        let key = Bytes::from_static(b"health");
        let request = RangeRequest { key, serializable: true, ..RangeRequest::default() };
        match target.kv.range(request).await {
            // The status of a server has no source.
            Err(status) if status.source().is_some() => {
                return Err(CliFailure::error(format!(
                    "etcd at {endpoint} did not respond: {}; if it requires TLS, pass --tls-ca, and a \
                     client certificate that it trusts with --tls-cert and --tls-key",
                    status.message()
                )));
            }
            response => is_allowed &= response.is_ok(),
        }
    }
    Ok(is_allowed)
}

impl EtcdTarget {
    pub(super) async fn connect(
        dialer: &Dialer,
        endpoint: &str,
        timeout: Duration,
        uses_transactions: bool,
    ) -> CliResult<Self> {
        let unavailable = |error: String| {
            CliFailure::unavailable(format!(
                "etcd at {endpoint}: {error}; check --endpoints HOST:PORT,…"
            ))
        };
        let options = tls::endpoint(endpoint).map_err(|error| unavailable(error.to_string()))?;
        let options = options.connect_timeout(timeout).timeout(timeout);
        let channel = dialer.connect(&options).await.map_err(unavailable)?;
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(Self { channel, kv, uses_transactions, lease: 0, revisions: HashMap::new(), list: None })
    }

    pub(super) async fn grant_lease(&self) -> Result<i64, String> {
        let request = LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: 0 };
        Ok(message(LeaseClient::new(self.channel.clone()).lease_grant(request).await)?.id)
    }

    pub(super) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        let request = self.put_request(key, value);
        if self.uses_transactions {
            return self.transact(Vec::new(), RequestPut(request)).await.map(drop);
        }
        message(self.kv.put(request).await).map(drop)
    }

    pub(super) fn put_request(&self, key: Bytes, value: Bytes) -> PutRequest {
        PutRequest { key, value, lease: self.lease, ..PutRequest::default() }
    }

    /// Reads a key linearizably, and returns its modification revision.
    pub(super) async fn get(&mut self, key: Bytes) -> Result<Option<i64>, String> {
        let request = RangeRequest { key, ..RangeRequest::default() };
        let found = if self.uses_transactions {
            let mut results = self.transact(Vec::new(), RequestRange(request)).await?.responses;
            match results.pop().and_then(|op| op.response) {
                Some(Response::ResponseRange(found)) => found,
                _ => return Err("a transaction returned no range".to_owned()),
            }
        } else {
            self.range(request).await?
        };
        Ok(found.kvs.first().map(|pair| pair.mod_revision))
    }

    /// Reads up to `limit` pairs starting at `key`. Returns whether there were any.
    pub(super) async fn scan(&mut self, key: Bytes, limit: usize) -> Result<bool, String> {
        // A range end of one zero byte means unbounded.
        let (range_end, limit) = (Bytes::from_static(&[0]), limit as i64);
        let request = RangeRequest { key, range_end, limit, ..RangeRequest::default() };
        Ok(!self.range(request).await?.kvs.is_empty())
    }

    /// Reads the next page of a list of `keys` at one revision, and checks its count. After the
    /// last page, a new list begins. Returns whether the page has any keys.
    pub(super) async fn list_page(&mut self, keys: Range<Bytes>) -> Result<bool, String> {
        let first = ListCursor { key: keys.start, revision: 0, count: 0 };
        let ListCursor { key, mut revision, count } = self.list.take().unwrap_or(first);
        let request = RangeRequest {
            key,
            range_end: keys.end,
            limit: PAGE_KEYS,
            revision,
            ..RangeRequest::default()
        };
        let page = self.range(request).await?;
        if revision == 0 {
            revision = page.header.unwrap_or_default().revision;
        } else if page.count != count {
            return Err(format!("a page of a list counts {} keys instead of {count}", page.count));
        }
        let count = page.count - page.kvs.len() as i64;
        if page.more != (count > 0) {
            return Err(format!("a page has more = {} with {count} keys left", page.more));
        }
        let last = page.kvs.last().filter(|_| page.more);
        self.list = last.map(|last| ListCursor {
            key: [&last.key[..], &[0]].concat().into(),
            revision,
            count,
        });
        Ok(!page.kvs.is_empty())
    }

    /// Reads the first page of a list of `keys`, which also counts them all. Returns whether there
    /// are any.
    pub(super) async fn first_page(&mut self, keys: Range<Bytes>) -> Result<bool, String> {
        self.list = None;
        self.list_page(keys).await
    }

    /// Counts `keys`. Returns whether there are any.
    pub(super) async fn count(&mut self, keys: Range<Bytes>) -> Result<bool, String> {
        let Range { start: key, end: range_end } = keys;
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        Ok(self.range(request).await?.count > 0)
    }

    /// Writes a key on the condition that it does not exist, as Kubernetes creates an object.
    pub(super) async fn create(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        let put = RequestPut(self.put_request(key.clone(), value));
        let is_created = self.transact(vec![has_revision(key, 0)], put).await?.succeeded;
        if is_created { Ok(()) } else { Err("a key to create exists already".to_owned()) }
    }

    /// Reads the revision that the next [`Self::swap`] of `key` expects.
    pub(super) async fn load_revision(&mut self, key: Bytes) -> Result<(), String> {
        let revision = self.get(key.clone()).await?;
        self.revisions.insert(key, revision.unwrap_or(0));
        Ok(())
    }

    /// Writes a key if its revision is unchanged. Returns whether it was.
    pub(super) async fn swap(&mut self, key: Bytes, value: Bytes) -> Result<bool, String> {
        let compare = has_revision(key.clone(), self.revisions.get(&key).copied().unwrap_or(0));
        let put = RequestPut(self.put_request(key.clone(), value));
        let response = self.transact(vec![compare], put).await?;
        if response.succeeded {
            self.revisions.insert(key, response.header.unwrap_or_default().revision);
        } else {
            self.load_revision(key).await?;
        }
        Ok(response.succeeded)
    }

    /// Opens one stream with a watcher for each range, and waits until all are created.
    pub(super) async fn watch(
        &self,
        ranges: &[Range<Bytes>],
    ) -> Result<Streaming<WatchResponse>, String> {
        let create = |Range { start: key, end: range_end }| {
            let request = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
        };
        let requests: Vec<_> = ranges.iter().cloned().map(create).collect();
        let mut client =
            WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut responses =
            message(client.watch(stream::iter(requests).chain(stream::pending())).await)?;
        let mut created = 0;
        while created < ranges.len() {
            let response = responses.message().await.map_err(|status| status.to_string())?;
            let response = response.ok_or("a watch stream has ended")?;
            if response.canceled {
                return Err(format!("a watcher was refused: {}", response.cancel_reason));
            }
            created += usize::from(response.created);
        }
        Ok(responses)
    }

    pub(super) async fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, String> {
        message(self.kv.txn(request).await)
    }

    async fn transact(
        &mut self,
        compare: Vec<Compare>,
        op: Request,
    ) -> Result<TxnResponse, String> {
        let success = vec![RequestOp { request: Some(op) }];
        self.txn(TxnRequest { compare, success, failure: Vec::new() }).await
    }

    async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, String> {
        message(self.kv.range(request).await)
    }
}

/// Returns the comparison that holds if `key` was last modified at `revision`.
pub(super) fn has_revision(key: Bytes, revision: i64) -> Compare {
    let target_union = Some(TargetUnion::ModRevision(revision));
    Compare { target: CompareTarget::Mod.into(), key, target_union, ..Compare::default() }
}

fn message<T>(result: tonic::Result<tonic::Response<T>>) -> Result<T, String> {
    result.map(tonic::Response::into_inner).map_err(|status| status.to_string())
}
