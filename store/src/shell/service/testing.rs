//! A store with a fake Raft node, for tests of the service layer. Proposals are applied
//! immediately, or held until the test releases them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::api::{ApplyTask, CommittedEntry, RaftRefusal, Reply};
use quorate_consensus::liveness::QuiescenceProof;
use quorate_consensus::liveness::pressure::NodePressures;
use quorate_consensus::liveness::quiescence::QuiescentPeriod;
use quorate_consensus::shell::clock;
use quorate_consensus::worker::StateMachine;
use quorate_engine::{Engine, MemoryEngine};
use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::command::Command;
use quorate_proto::wire::kvrpcpb::{self, LockInfo};
use quorate_proto::wire::metapb;
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{
    Epoch, KeyRange, LogIndex, Peer, PeerId, Region, RegionId, Role, StoreId, Term, Tso,
};
use tonic::Status;

use super::{BatchStream, HandlerDeps, RequestHandler};
use crate::config::StoreLimitsConfig;
use crate::core::format::command::Commands;
use crate::core::mvcc::WaitFor;
use crate::core::state::placement_time::PlacementTime;
use crate::core::{Applier, RegionDirectory, StoreMachine};
use crate::shell::cluster::raft::Raft;
use crate::shell::cluster::services::ClusterServices;
use crate::shell::in_flight::token::{ApplyNotifier, RequestToken};
use crate::shell::process::fatal::FatalErrors;
use crate::shell::process::metrics::StoreMetrics;

/// The store under test.
pub(crate) const LOCAL_STORE: StoreId = StoreId(1);
/// The region below `m`.
pub(crate) const LEFT: RegionId = RegionId(1);
/// The region from `m` on.
pub(crate) const RIGHT: RegionId = RegionId(2);
const TERM: Term = Term(6);

/// A request that waits in the fake Raft.
pub(crate) enum HeldRequest {
    Write(RegionId, Bytes, RequestToken),
    Read(RegionId, RequestToken),
}

/// A fake Raft node.
pub(crate) struct FakeRaft {
    machine: Mutex<StoreMachine<RequestToken, ApplyNotifier>>,
    /// The last log index of each region.
    last_indexes: Mutex<BTreeMap<RegionId, u64>>,
    held_requests: Mutex<Option<Vec<HeldRequest>>>,
    /// If set, every request is refused with this.
    pub(crate) refusal: Mutex<Option<RaftRefusal>>,
    /// Number of requested lease renewals.
    pub(crate) renewals: AtomicUsize,
    pub(crate) pressures: Mutex<NodePressures>,
    /// The value that `applied_entries` returns. Tests raise it to simulate writes that this store
    /// applies as a follower.
    pub(crate) follower_entries: AtomicU64,
}

impl FakeRaft {
    /// Holds requests back from now on.
    pub(crate) fn hold(&self) {
        *self.held_requests.lock() = Some(Vec::new());
    }

    /// Takes the held requests. Later requests are still held.
    pub(crate) fn take_held(&self) -> Vec<HeldRequest> {
        self.held_requests.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the number of held requests.
    pub(crate) fn count(&self) -> usize {
        self.held_requests.lock().as_ref().map_or(0, Vec::len)
    }

    /// Applies a write, or grants a read its read index.
    pub(crate) fn finish(&self, held: HeldRequest) {
        match held {
            HeldRequest::Write(region, data, token) => {
                let index = {
                    let mut last = self.last_indexes.lock();
                    let index = last.entry(region).or_insert(INITIAL_INDEX);
                    *index += 1;
                    LogIndex(*index)
                };
                let change = |command: Command| command.change_peers.is_some();
                let changes_members =
                    Commands::new(data.clone()).any(|command| command.is_ok_and(change));
                let tokens = vec![token];
                let entry = CommittedEntry { index, term: TERM, data, changes_members, tokens };
                let task = ApplyTask { group: region, entries: vec![entry] };
                self.machine.lock().apply(vec![task]).unwrap();
            }
            HeldRequest::Read(_, token) => token.reply(Reply::ReadAt(LogIndex(INITIAL_INDEX))),
        }
    }

    fn hold_or_finish(&self, held: HeldRequest) {
        if let Some(refusal) = self.refusal.lock().clone() {
            match held {
                HeldRequest::Write(_, _, token) | HeldRequest::Read(_, token) => {
                    token.reply(Reply::Refused(refusal));
                }
            }
            return;
        }
        if let Some(holding) = self.held_requests.lock().as_mut() {
            return holding.push(held);
        }
        self.finish(held);
    }
}

impl Raft for FakeRaft {
    fn propose(
        &self,
        region: RegionId,
        command: Bytes,
        token: RequestToken,
        _suspends_lease: bool,
    ) {
        self.hold_or_finish(HeldRequest::Write(region, command, token));
    }
    fn read(&self, region: RegionId, token: RequestToken) {
        self.hold_or_finish(HeldRequest::Read(region, token));
    }
    fn renew_lease(&self, _region: RegionId) {
        self.renewals.fetch_add(1, Ordering::Relaxed);
    }
    fn quiescence_proof(&self, _quiesced: QuiescentPeriod) -> Option<QuiescenceProof> {
        None
    }
    fn pressures(&self) -> Option<MutexGuard<'_, NodePressures>> {
        Some(self.pressures.lock()).filter(|pressures| !pressures.is_empty())
    }
    fn applied_entries(&self) -> u64 {
        self.follower_entries.load(Ordering::Relaxed)
    }
}

/// A fake cluster that issues consecutive timestamps and never resolves abandoned transactions.
#[derive(Default)]
struct FakeCluster(AtomicU64);

impl ClusterServices for FakeCluster {
    fn fetch_timestamps(&self, count: u32, _: bool) -> BoxFuture<'_, Option<Tso>> {
        // Start above the timestamps that tests hard-code.
        let next = (1 << 40) + self.0.fetch_add(count.into(), Ordering::Relaxed);
        Box::pin(std::future::ready(Some(Tso(next))))
    }

    fn end_transactions(&self, _locks: Vec<LockInfo>) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn resolve_expired(&self, _locks: Vec<LockInfo>) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn destroy_range(&self, _: Bytes, _: Bytes) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Err("the test store has no peers".to_owned())))
    }

    fn detect_deadlock(&self, _wait: WaitFor) -> BoxFuture<'_, Vec<WaitFor>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn report_raw_client(&self, _connection: u32) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn split(&self, _: Bytes, _: Vec<Bytes>) -> BoxFuture<'_, Result<Vec<Region>, String>> {
        Box::pin(std::future::ready(Err("this store has no placement".to_owned())))
    }

    fn read_barrier(
        &self,
        _: StoreId,
        _: quorate_proto::wire::kvrpcpb::ScanRequest,
    ) -> BoxFuture<'_, Option<quorate_proto::wire::kvrpcpb::ScanResponse>> {
        Box::pin(std::future::ready(None))
    }
}

/// A store that leads two regions, each with a one-hour lease.
pub(crate) struct TestStore {
    pub(crate) directory: Arc<RegionDirectory>,
    pub(crate) raft: Arc<FakeRaft>,
    pub(crate) metrics: Arc<StoreMetrics>,
    pub(crate) handler: Arc<RequestHandler>,
}

impl TestStore {
    /// Creates a store on an in-memory engine. Needs a Tokio runtime.
    pub(crate) fn new(limits: StoreLimitsConfig) -> Self {
        Self::on(Arc::new(MemoryEngine::new()), limits)
    }

    /// Creates a store on an empty `engine`. Needs a Tokio runtime.
    pub(crate) fn on(engine: Arc<dyn Engine>, limits: StoreLimitsConfig) -> Self {
        let (mut applier, _) = Applier::recover(Arc::clone(&engine), LOCAL_STORE).unwrap();
        applier.bootstrap(vec![region(LEFT, "", "m"), region(RIGHT, "m", "")]).unwrap();
        let directory = Arc::clone(applier.directory());
        directory.set_cluster_version(KNOWN_VERSION);
        let raft = Arc::new(FakeRaft {
            machine: Mutex::new(StoreMachine::new(applier, ApplyNotifier::default())),
            last_indexes: Mutex::default(),
            held_requests: Mutex::default(),
            refusal: Mutex::default(),
            renewals: AtomicUsize::new(0),
            pressures: Mutex::default(),
            follower_entries: AtomicU64::new(0),
        });
        let metrics = Arc::new(StoreMetrics::default());
        let handler = RequestHandler::new(HandlerDeps {
            directory: Arc::clone(&directory),
            engine,
            raft: Arc::clone(&raft) as Arc<dyn Raft>,
            metrics: Arc::clone(&metrics),
            time: Arc::new(PlacementTime::default()),
            fatal: FatalErrors::default(),
            limits,
            runtime: tokio::runtime::Handle::current(),
            cluster: Arc::new(FakeCluster::default()),
        });
        let store = Self { directory, raft, metrics, handler };
        store.lead(LEFT);
        store.lead(RIGHT);
        store
    }

    /// Makes this store the region's leader, with a lease.
    pub(crate) fn lead(&self, region: RegionId) {
        let local = self.directory.get(region).unwrap();
        local.view().set_leader(TERM, Some(local.peer()));
        let end = clock::now() + Duration::from_secs(3_600);
        local.view().grant(end, end);
    }

    /// Makes another store the region's leader.
    pub(crate) fn follow(&self, region: RegionId, leader: StoreId) {
        let local = self.directory.get(region).unwrap();
        local.view().revoke();
        let leader = local.region().unwrap().peer_on(leader).unwrap().id;
        local.view().set_leader(TERM, Some(leader));
    }

    /// Revokes this store's lease on the region, but keeps it the leader.
    pub(crate) fn revoke_lease(&self, region: RegionId) {
        self.directory.get(region).unwrap().view().revoke();
    }
}

impl TestStore {
    /// Returns a stream that receives all these requests in one message, with ids starting at 1.
    pub(crate) fn stream(&self, commands: Vec<RequestCmd>) -> BatchStream {
        let request_ids = (1..=commands.len() as u64).collect();
        let requests = commands.into_iter().map(|cmd| Request { cmd: Some(cmd) }).collect();
        let inbound = stream::iter([Ok(BatchCommandsRequest {
            requests,
            request_ids,
            ..Default::default()
        })]);
        let inbound = inbound.chain(stream::pending::<Result<_, Status>>());
        BatchStream::new(Arc::clone(&self.handler), inbound)
    }
}

/// Sends a request to a [`TestStore`] and unwraps the response of the same kind.
macro_rules! ask {
    ($store:expr, $kind:ident($request:expr)) => {
        self::ask!($store, $kind = RequestCmd::$kind($request))
    };
    ($store:expr, $kind:ident = $command:expr) => {
        match $store.handler.call($command).await {
            ResponseCmd::$kind(response) => response,
            other => panic!("unexpected response type: {other:?}"),
        }
    };
}
pub(crate) use ask;

/// Returns a raw put for the region [`LEFT`].
pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestCmd {
    let (key, value) = (key.into(), value.into());
    let put = kvrpcpb::RawPutRequest { context: context(LEFT), key, value, ..Default::default() };
    RequestCmd::RawPut(put)
}

/// Returns a raw get for the region [`LEFT`].
pub(crate) fn get(key: impl Into<Bytes>) -> RequestCmd {
    let (context, key) = (context(LEFT), key.into());
    RequestCmd::RawGet(kvrpcpb::RawGetRequest { context, key, ..Default::default() })
}

/// Returns a raw scan for the region [`LEFT`].
pub(crate) fn scan(start: &'static str, limit: u32) -> RequestCmd {
    let (context, start_key) = (context(LEFT), start.into());
    RequestCmd::RawScan(kvrpcpb::RawScanRequest { context, start_key, limit, ..Default::default() })
}

/// Returns a region with replicas on stores 1, 2 and 3.
pub(crate) fn region(id: RegionId, start: &'static str, end: &'static str) -> Region {
    let peer = |store: u64| Peer {
        id: PeerId(id.0 * 10 + store),
        store: StoreId(store),
        role: Role::Voter,
    };
    Region {
        id,
        range: KeyRange::new(start, end),
        epoch: Epoch { conf_ver: 1, version: 1 },
        peers: (1..=3).map(peer).collect(),
    }
}

/// Returns a request context with the region's initial epoch.
pub(crate) fn context(region: RegionId) -> Option<kvrpcpb::Context> {
    Some(kvrpcpb::Context {
        region_id: region.0,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peer: Some(metapb::Peer { id: region.0 * 10 + 1, store_id: 1, role: 0 }),
        ..Default::default()
    })
}
