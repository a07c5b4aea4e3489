//! The store's calls to placement, through the SDK's client: joining, and the effects of
//! [`crate::core::agent`].

mod barriers;
mod conditions;
mod driver;
mod join;
mod sample;

pub(crate) use self::conditions::ConditionReporter;
pub(crate) use self::driver::{AgentDriver, DrainRequest, Inputs};
pub(crate) use self::join::Joiner;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_client::{Client, ClientOptions, Error, PlacementClient, PlacementOptions};
use quorate_consensus::node::{Addresses as _, clock};
use quorate_proto::wire::placement::{RawClientReport, SplitRegionRequest};
use quorate_proto::{Region, StoreId, Tso};
use quorate_wire::kvrpcpb::{LockInfo, ScanRequest, ScanResponse};
use tokio::sync::OnceCell;

use self::barriers::BarrierSender;
use crate::addresses::AddressBook;
use crate::core::patience::Patience;
use crate::core::txn::Wait;
use crate::error::StoreError;
use crate::fatal::Fatal;
use crate::identity::StoreIdentity;
use crate::serve::ClusterServices;

/// Minimum and maximum backoff between attempts to reach placement.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Timeout of the first connection to the configured members, which verifies their cluster id.
const GREETING: Duration = Duration::from_secs(2);
/// Keys in one split request to placement, which takes at most 1,024. A group of this size
/// completes well within the deadline of a call.
const SPLIT_KEYS_PER_CALL: usize = 256;

/// Waits before the next attempt.
pub(crate) async fn wait(patience: &mut Patience, trouble: &str) {
    tokio::time::sleep(patience.after(trouble, PAUSES, clock::now())).await;
}

/// Returns true if retrying cannot succeed without an operator's intervention.
pub(crate) fn is_final(error: &Error) -> bool {
    match error {
        Error::Refused { .. } | Error::InvalidArgument(_) => true,
        // Retryable: another cluster may have taken over a former address of placement.
        Error::WrongCluster { .. }
        | Error::Undetermined { .. }
        | Error::Timeout { .. }
        | Error::Unavailable { .. }
        | Error::NoQuorum { .. }
        | Error::Partial { .. } => false,
    }
}

/// The store's connection to placement and, through the SDK, to other stores.
pub(crate) struct Placement {
    /// The placement members from the configuration.
    given: Vec<String>,
    /// Also holds the placement members that were persisted in earlier runs.
    addresses: Arc<AddressBook>,
    /// The expected cluster id; 0 accepts any.
    cluster_id: u64,
    folder: PathBuf,
    fatal: Fatal,
    client: OnceCell<PlacementClient>,
    /// The client for requests to other stores.
    stores: OnceCell<Client>,
    barriers: BarrierSender,
}

impl Placement {
    /// Creates a handle that connects lazily, to the `given` members or those in the address book.
    pub(crate) fn new(
        given: Vec<String>,
        joiner: &Joiner,
        identity: &StoreIdentity,
        fatal: Fatal,
    ) -> Self {
        let (addresses, folder) = (Arc::clone(&joiner.addresses), joiner.folder.clone());
        let cluster_id = identity.cluster_id;
        Self {
            given,
            barriers: BarrierSender::new(Arc::clone(&addresses)),
            addresses,
            cluster_id,
            folder,
            fatal,
            client: OnceCell::new(),
            stores: OnceCell::new(),
        }
    }

    /// Returns the placement client. Waits until a member responds.
    pub(crate) async fn client(&self) -> &PlacementClient {
        self.client.get_or_init(|| self.connect()).await
    }

    /// Returns the client for requests to other stores.
    async fn stores(&self) -> Result<&Client, Error> {
        let connect = || async {
            let placement = self.client().await.clone();
            Client::with_placement(placement, ClientOptions::default()).await
        };
        self.stores.get_or_try_init(connect).await
    }

    /// Connects, retrying until it succeeds. A wrong cluster id is fatal only on the first attempt:
    /// later, it may just mean that another cluster has taken over a member's address.
    async fn connect(&self) -> PlacementClient {
        let to = |members| {
            let (dialer, options) = (self.addresses.dialer(), PlacementOptions::default());
            PlacementClient::connect_with(dialer, self.cluster_id, members, options)
        };
        match tokio::time::timeout(GREETING, to(&self.given)).await {
            Ok(Ok(client)) => return client,
            Ok(Err(error @ Error::WrongCluster { .. })) => {
                self.fatal.report(self.refused(error));
                return std::future::pending().await;
            }
            Ok(Err(_)) | Err(_) => {}
        }
        let mut all = self.given.clone();
        all.extend(self.addresses.known.placement());
        let mut patience = Patience::default();
        loop {
            match to(&all).await {
                Ok(client) => return client,
                Err(error) => {
                    wait(&mut patience, &format!("placement cannot be reached: {error}")).await;
                }
            }
        }
    }

    fn refused(&self, error: Error) -> StoreError {
        match error {
            Error::WrongCluster { expected, found, .. } if self.cluster_id == expected => {
                let folder = self.folder.display().to_string();
                StoreError::OtherCluster { folder, found: expected, expected: found }
            }
            error => StoreError::Refused(error.to_string()),
        }
    }
}

impl ClusterServices for Placement {
    fn timestamp(&self) -> BoxFuture<'_, Option<Tso>> {
        Box::pin(async {
            // The future that connects is large; box it so that commits do not have to copy it.
            let client = match self.client.get() {
                Some(client) => client,
                None => Box::pin(self.client()).await,
            };
            let timestamp = client.timestamp().await;
            let timestamp =
                timestamp.inspect_err(|error| tracing::debug!(%error, "failed to get a timestamp"));
            Some(Tso(timestamp.ok()?.as_u64()))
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

    fn destroy_range(&self, start: Bytes, end: Bytes) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let destroyed = async { self.stores().await?.destroy_txn_range(start, end).await };
            destroyed.await.map_err(|error| error.to_string())
        })
    }

    fn read_barrier(&self, to: StoreId, ask: ScanRequest) -> BoxFuture<'_, Option<ScanResponse>> {
        Box::pin(self.barriers.send(to, ask))
    }

    fn detect_deadlock(&self, wait: Wait) -> BoxFuture<'_, Vec<Wait>> {
        Box::pin(async {
            let way = self.client().await.detect_deadlock(wait.into()).await;
            let way = way.inspect_err(|error| tracing::debug!(%error, "deadlock detection failed"));
            way.unwrap_or_default().into_iter().map(Wait::from).collect()
        })
    }

    fn report_raw_client(&self, connection: u32) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let report = RawClientReport { connection };
            if let Err(error) = self.client().await.report_raw_client(report).await {
                tracing::debug!(%error, "failed to report a raw client");
            }
        })
    }

    fn split(
        &self,
        start: Bytes,
        borders: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Region>, String>> {
        let split = async move {
            let (placement, mut regions) = (self.client().await, Vec::new());
            for keys in borders.chunks(SPLIT_KEYS_PER_CALL) {
                let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
                regions.extend(placement.split_region(request).await?);
            }
            regions.insert(0, placement.get_region(start).await?.region);
            Ok(regions)
        };
        Box::pin(async { split.await.map_err(|error: Error| error.to_string()) })
    }
}
