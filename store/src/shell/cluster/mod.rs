//! The store's calls to the rest of the cluster: through its [Raft node](self::raft), and through
//! the SDK's client to placement and other stores ([`PlacementHandle`]).

pub(crate) mod addresses;
mod barriers;
mod join;
pub(crate) mod locator;
pub(crate) mod raft;
pub(crate) mod services;
pub(crate) mod witness;

pub(crate) use self::join::Joiner;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_client::{Client, ClientOptions, Error, PlacementClient, PlacementOptions};
use quorate_consensus::shell::{AddressResolver as _, clock};
use quorate_proto::backoff::Backoff;
use quorate_proto::wire::kvrpcpb::{LockInfo, ScanRequest, ScanResponse};
use quorate_proto::wire::placement::{RawClientReport, SplitRegionRequest};
use quorate_proto::{KeyRange, Region, StoreId, Tso};
use tokio::sync::OnceCell;

use self::addresses::AddressBook;
use self::barriers::BarrierSender;
use self::services::ClusterServices;
use crate::core::background::backoff::RetryState;
use crate::core::mvcc::WaitFor;
use crate::core::state::placement_time::PlacementTime;
use crate::error::StoreError;
use crate::shell::process::fatal::FatalErrors;
use crate::shell::process::identity::StoreIdentity;

/// Backoff between attempts to reach placement.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// Timeout of the first connection to the configured members, which verifies their cluster id.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Keys in one split request to placement, which takes at most 1,024. A request of this size
/// completes well within the deadline of a call.
const SPLIT_KEYS_PER_CALL: usize = 256;

/// Waits before the next attempt.
pub(crate) async fn wait(backoff: &mut RetryState, reason: &str) {
    tokio::time::sleep(backoff.next_delay(reason, BACKOFF, clock::now())).await;
}

/// Returns true if retrying cannot succeed without an operator's intervention.
pub(crate) fn is_permanent(error: &Error) -> bool {
    match error {
        Error::Refused { .. } | Error::InvalidArgument(_) => true,
        // `WrongCluster` is retryable: another cluster may have taken over a former address of
        // placement.
        Error::WrongCluster { .. }
        | Error::Undetermined { .. }
        | Error::Timeout { .. }
        | Error::Unavailable { .. }
        | Error::NoQuorum { .. }
        | Error::Partial { .. } => false,
    }
}

/// The store's connection to placement and, through the SDK, to other stores.
pub(crate) struct PlacementHandle {
    /// The placement members from the configuration.
    configured_members: Vec<String>,
    /// The known addresses, including those of the placement members that were persisted in earlier
    /// runs.
    pub(super) addresses: Arc<AddressBook>,
    /// The expected cluster id; 0 accepts any.
    cluster_id: u64,
    dir: PathBuf,
    fatal: FatalErrors,
    client: OnceCell<PlacementClient>,
    /// The client for requests to other stores.
    stores: OnceCell<Client>,
    barriers: BarrierSender,
    /// Placement's clock and the time of its last response, which the agent updates.
    pub(crate) time: Arc<PlacementTime>,
}

impl PlacementHandle {
    /// Creates a handle that connects lazily, to `configured_members` or to the members in the
    /// address book.
    pub(crate) fn new(
        configured_members: Vec<String>,
        joiner: &Joiner,
        identity: &StoreIdentity,
        fatal: FatalErrors,
    ) -> Self {
        let (addresses, dir) = (Arc::clone(&joiner.addresses), joiner.dir.clone());
        let cluster_id = identity.cluster_id;
        addresses.identify(identity);
        Self {
            configured_members,
            barriers: BarrierSender::new(Arc::clone(&addresses)),
            addresses,
            cluster_id,
            dir,
            fatal,
            client: OnceCell::new(),
            stores: OnceCell::new(),
            time: Arc::default(),
        }
    }

    /// Returns the placement client. Waits until a member responds.
    pub(crate) async fn client(&self) -> &PlacementClient {
        self.client.get_or_init(|| self.connect()).await
    }

    /// Returns the client for requests to other stores.
    pub(crate) async fn stores(&self) -> Result<&Client, Error> {
        let connect = || async {
            let placement = self.client().await.clone();
            Client::with_placement(placement, ClientOptions::default()).await
        };
        self.stores.get_or_try_init(connect).await
    }

    /// Connects, retrying until it succeeds. A wrong cluster id is fatal only on the first attempt,
    /// and not if another cluster has merely taken over the address of one of several members.
    async fn connect(&self) -> PlacementClient {
        let connect_to = |members| {
            let (dialer, options) = (self.addresses.dialer(), PlacementOptions::default());
            PlacementClient::connect_with(dialer, self.cluster_id, members, options)
        };
        let members = self.addresses.cluster.placement();
        let is_one_of_several = |error: &Error| {
            matches!(error, Error::WrongCluster { address, .. } if members.contains(address))
                && members.len() > 1
        };
        match tokio::time::timeout(FIRST_CONNECT_TIMEOUT, connect_to(&self.configured_members))
            .await
        {
            Ok(Ok(client)) => return client,
            Ok(Err(error @ Error::WrongCluster { .. })) if !is_one_of_several(&error) => {
                self.fatal.report(self.refused(error));
                return std::future::pending().await;
            }
            Ok(Err(_)) | Err(_) => {}
        }
        let mut all = self.configured_members.clone();
        all.extend(self.addresses.cluster.placement());
        let mut backoff = RetryState::default();
        loop {
            match connect_to(&all).await {
                Ok(client) => return client,
                Err(error) => {
                    wait(&mut backoff, &format!("placement cannot be reached: {error}")).await;
                }
            }
        }
    }

    async fn timestamps(&self, count: u32, is_block: bool) -> Option<Tso> {
        // The future that connects is large; box it so that commits do not have to copy it.
        let client = match self.client.get() {
            Some(client) => client,
            None => Box::pin(self.client()).await,
        };
        let timestamp = if is_block {
            client.aligned_timestamp_block(count).await
        } else {
            client.timestamp_block(count).await
        };
        let timestamp =
            timestamp.inspect_err(|error| tracing::debug!(%error, "failed to get a timestamp"));
        Some(Tso(timestamp.ok()?.as_u64()))
    }

    /// Waits until [`PlacementTime::timestamp_deadline`], which each response postpones.
    async fn await_timestamp_deadline(&self) {
        let requested_at = clock::now();
        let mut now = requested_at;
        while now < self.time.timestamp_deadline(requested_at) {
            tokio::time::sleep(self.time.timestamp_deadline(requested_at).since(now)).await;
            now = clock::now();
        }
    }

    fn refused(&self, error: Error) -> StoreError {
        match error {
            Error::WrongCluster { expected, found, .. } if self.cluster_id == expected => {
                let dir = self.dir.display().to_string();
                StoreError::OtherCluster { dir, found: expected, expected: found }
            }
            error => StoreError::Refused(error.to_string()),
        }
    }
}

impl ClusterServices for PlacementHandle {
    fn fetch_timestamps(&self, count: u32, is_block: bool) -> BoxFuture<'_, Option<Tso>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                timestamp = self.timestamps(count, is_block) => timestamp,
                () = self.await_timestamp_deadline() => None,
            }
        })
    }

    fn end_transactions(&self, locks: Vec<LockInfo>) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let ended = async { self.stores().await?.end_transactions(locks).await };
            if let Err(error) = ended.await {
                tracing::debug!(%error, "failed to resolve abandoned transactions");
            }
        })
    }

    fn resolve_expired(&self, locks: Vec<LockInfo>) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let resolved = async { self.stores().await?.resolve_expired(locks).await };
            if let Err(error) = resolved.await {
                tracing::debug!(%error, "failed to resolve expired locks");
            }
        })
    }

    fn destroy_range(&self, start: Bytes, end: Bytes) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let range = KeyRange { start, end };
            let destroyed = async { self.stores().await?.destroy_txn_key_range(range).await };
            destroyed.await.map_err(|error| error.to_string())
        })
    }

    fn read_barrier(
        &self,
        to: StoreId,
        request: ScanRequest,
    ) -> BoxFuture<'_, Option<ScanResponse>> {
        Box::pin(self.barriers.send(to, request))
    }

    fn detect_deadlock(&self, wait: WaitFor) -> BoxFuture<'_, Vec<WaitFor>> {
        Box::pin(async {
            let chain = self.client().await.detect_deadlock(wait.into()).await;
            let chain =
                chain.inspect_err(|error| tracing::debug!(%error, "deadlock detection failed"));
            chain.unwrap_or_default().into_iter().map(WaitFor::from).collect()
        })
    }

    fn report_raw_client(&self, connection: u32) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let report = RawClientReport { connection };
            if let Err(error) = self.client().await.report_raw_client(report).await {
                tracing::debug!(%error, "failed to tell placement that a client uses the raw API");
            }
        })
    }

    fn split(
        &self,
        start: Bytes,
        split_keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Region>, String>> {
        let split = async move {
            let (placement, mut regions) = (self.client().await, Vec::new());
            for keys in split_keys.chunks(SPLIT_KEYS_PER_CALL) {
                let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
                regions.extend(placement.split_region(request).await?);
            }
            regions.insert(0, placement.get_region(start).await?.region);
            Ok(regions)
        };
        Box::pin(async { split.await.map_err(|error: Error| error.to_string()) })
    }
}
