//! An in-process mock cluster: the state that the servers of [`crate::store`] and
//! [`crate::placement`] share, and the methods with which tests change it.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{SocketAddr, TcpListener},
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use quorate_client::{Client, ClientOptions};
use quorate_proto::{
    Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId, wire::errorpb,
};
use tokio::runtime::{Builder, Runtime};

use crate::{mvcc::Mvcc, placement, store};

/// The default cluster id.
pub(crate) const CLUSTER: u64 = 77;

/// A fault that a store injects instead of serving its next request.
pub(crate) enum Fault {
    /// Return a region error.
    Refuse(errorpb::Error),
    /// Never respond.
    NoResponse,
    /// Apply the request, then break the stream instead of responding.
    ApplyAndReset,
    /// Break the stream without applying the request.
    Reset,
    /// Return an error message.
    Fail(&'static str),
}

/// A region and its leader.
pub(crate) struct RegionWithLeader {
    pub(crate) region: Region,
    /// `None` while the region has no leader.
    pub(crate) leader: Option<StoreId>,
}

/// The state that the servers share.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) cluster_id: u64,
    pub(crate) regions: Vec<RegionWithLeader>,
    pub(crate) addresses: BTreeMap<StoreId, String>,
    pub(crate) data: BTreeMap<Bytes, Bytes>,
    /// The pending faults of each store, one per request.
    pub(crate) faults: BTreeMap<StoreId, VecDeque<Fault>>,
    /// Number of replica reads (reads by ReadIndex) that each store has served.
    pub(crate) replica_reads: BTreeMap<StoreId, usize>,
    /// The staleness of each store's follower replicas in milliseconds. Unlisted stores are up to
    /// date.
    pub(crate) staleness_ms: BTreeMap<StoreId, u64>,
    /// Stale reads that each store has served.
    pub(crate) stale_reads: BTreeMap<StoreId, usize>,
    /// Writes applied.
    pub(crate) applied: usize,
    /// Requests seen by any store, and the messages they came in.
    pub(crate) requests: usize,
    pub(crate) messages: usize,
    /// Number of region lookups that placement has received.
    pub(crate) region_lookups: usize,
    /// While true, placement delays its responses to `GetRegion`.
    pub(crate) delays_lookups: bool,
    /// Number of further `BatchCommands` streams that stores reject with `Unimplemented`.
    pub(crate) unimplemented_streams: usize,
    /// If true, stores reject `BatchCommands` with `PermissionDenied`.
    pub(crate) denies_streams: bool,
    /// If true, no request of a virtual client reaches a store.
    pub(crate) stores_are_unreachable: bool,
    /// The addresses of placement's members, and the index of their leader.
    pub(crate) members: Vec<String>,
    pub(crate) leader_index: usize,
    /// Number of `GetMembers` calls that placement has held because its list was already known.
    pub(crate) held_member_calls: usize,
    /// While true, placement delays its responses to `GetMembers`.
    pub(crate) hides_members: bool,
    /// If set, placement acts as 0.1.8 at this cluster version: only its settings show the version.
    pub(crate) unannounced_version: Option<u32>,
    /// If true, the client lacks the role that reads the settings.
    pub(crate) denies_settings: bool,
    /// Number of requests for the settings.
    pub(crate) settings_calls: usize,
    /// The release that placement reports for every store.
    pub(crate) store_release: String,
    /// The logical part of the last allocated timestamp.
    pub(crate) timestamp: u64,
    /// Milliseconds by which placement's clock has advanced.
    pub(crate) clock_ms: i64,
    /// Transactional versions and locks.
    pub(crate) mvcc: Mvcc,
    /// If set, the outdated regions that placement returns.
    pub(crate) stale_regions: Option<Vec<(Region, Option<StoreId>)>>,
}

pub(crate) type Shared = Arc<Mutex<State>>;

/// Returns an address that no other test uses, not even after its server is killed.
pub(crate) fn free_address() -> String {
    format!("127.0.0.1:{}", quorate_test_support::free_port())
}

/// One server with a runtime of its own, so that killing it breaks its connections at once.
pub(crate) struct Server {
    runtime: Option<Runtime>,
    pub(crate) address: SocketAddr,
}

impl Server {
    /// Runs `serve` on a new loopback listener.
    pub(crate) fn start<F>(serve: impl FnOnce(tokio::net::TcpListener) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::start_on(&free_address(), serve)
    }

    pub(crate) fn start_on<F>(
        address: &str,
        serve: impl FnOnce(tokio::net::TcpListener) -> F,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = TcpListener::bind(address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let _entered = runtime.enter();
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        runtime.spawn(serve(listener));
        Self { runtime: Some(runtime), address }
    }

    /// Returns once the server has closed all its sockets.
    pub(crate) fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // A runtime cannot be dropped within another one.
            std::thread::spawn(|| drop(runtime)).join().unwrap();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The servers and their state.
pub(crate) struct MockCluster {
    pub(crate) state: Shared,
    pub(crate) stores: BTreeMap<StoreId, Server>,
    pub(crate) members: Vec<Server>,
}

impl MockCluster {
    /// Starts three stores and one placement member, with regions split at `split_keys` and led by
    /// s1, s2 and s3 in turn.
    pub(crate) fn new(split_keys: &[&str]) -> Self {
        Self::with_members(split_keys, 1)
    }

    /// Like [`MockCluster::new`], without servers: only a virtual client can use it.
    pub(crate) fn without_servers(split_keys: &[&str]) -> Self {
        let state = Shared::default();
        let starts = [""].iter().chain(split_keys);
        let ends = split_keys.iter().chain([""].iter());
        for (at, (start, end)) in starts.zip(ends).enumerate() {
            let at = at as u64;
            let leader = Some(StoreId(1 + at % 3));
            let range = KeyRange::new((*start).to_owned(), (*end).to_owned());
            state
                .lock()
                .unwrap()
                .regions
                .push(RegionWithLeader { region: region(at + 1, range, 1), leader });
        }
        state.lock().unwrap().cluster_id = CLUSTER;
        Self { state, stores: BTreeMap::new(), members: Vec::new() }
    }

    pub(crate) fn with_members(split_keys: &[&str], members: usize) -> Self {
        let Self { state, mut stores, .. } = Self::without_servers(split_keys);
        for id in (1..=3).map(StoreId) {
            let server = Server::start(|listener| store::serve(id, Arc::clone(&state), listener));
            state.lock().unwrap().addresses.insert(id, server.address.to_string());
            stores.insert(id, server);
        }
        let members: Vec<Server> = (0..members)
            .map(|at| Server::start(|l| placement::serve(at, Arc::clone(&state), l)))
            .collect();
        state.lock().unwrap().members =
            members.iter().map(|server| server.address.to_string()).collect();
        Self { state, stores, members }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(crate) async fn client(&self) -> Client {
        self.client_with(ClientOptions::default()).await
    }

    pub(crate) async fn client_with(&self, options: ClientOptions) -> Client {
        Client::connect(&self.endpoints(), options).await.unwrap()
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|server| server.address.to_string()).collect()
    }

    /// Queues faults for the next requests to `store`.
    pub(crate) fn inject(&self, store: u64, faults: impl IntoIterator<Item = Fault>) {
        self.state().faults.entry(StoreId(store)).or_default().extend(faults);
    }

    pub(crate) fn set_leader(&self, region: u64, store: Option<u64>) {
        let mut state = self.state();
        let entry = state.regions.iter_mut().find(|entry| entry.region.id.0 == region).unwrap();
        entry.leader = store.map(StoreId);
    }

    pub(crate) fn kill(&mut self, store: u64) {
        self.stores.get_mut(&StoreId(store)).unwrap().kill();
    }
}

impl State {
    /// Splits the region that contains `key` at that key. The new region takes the upper part.
    pub(crate) fn split(&mut self, key: &str) {
        let id = self.regions.iter().map(|entry| entry.region.id.0).max().unwrap() + 1;
        let parent = self
            .regions
            .iter_mut()
            .find(|entry| entry.region.range.can_split_at(key.as_bytes()))
            .unwrap();
        let version = parent.region.epoch.version + 1;
        let upper = KeyRange::new(key.to_owned(), parent.region.range.end.clone());
        parent.region.range.end = Bytes::from(key.to_owned());
        parent.region.epoch.version = version;
        let leader = parent.leader;
        self.regions.push(RegionWithLeader { region: region(id, upper, version), leader });
        self.regions.sort_by(|a, b| a.region.range.start.cmp(&b.region.range.start));
    }

    /// Merges the preceding region into the one that starts at `key`, with a real store's epoch
    /// rules.
    pub(crate) fn merge(&mut self, key: &str) {
        let at = self.regions.iter().position(|entry| entry.region.range.start == key).unwrap();
        let source = self.regions.remove(at - 1).region;
        let target = &mut self.regions[at - 1].region;
        target.range.start = source.range.start;
        let version = target.epoch.version.max(source.epoch.version) + 65_536;
        target.epoch.version = version + 1;
    }

    /// Returns the last allocated timestamp, as an integer.
    pub(crate) fn now(&self) -> u64 {
        (1_000 + self.clock_ms as u64) << 18 | self.timestamp
    }

    /// Returns the regions as placement would report them.
    pub(crate) fn known_regions(&self) -> Vec<(Region, Option<StoreId>)> {
        let current =
            || self.regions.iter().map(|entry| (entry.region.clone(), entry.leader)).collect();
        self.stale_regions.clone().unwrap_or_else(current)
    }
}

fn region(id: u64, range: KeyRange, version: u64) -> Region {
    let peer =
        |store| Peer { id: PeerId(id * 10 + store), store: StoreId(store), role: Role::Voter };
    Region {
        id: RegionId(id),
        range,
        epoch: Epoch { conf_ver: 1, version },
        peers: vec![peer(1), peer(2), peer(3)],
    }
}
