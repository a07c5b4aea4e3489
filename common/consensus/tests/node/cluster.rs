//! Three nodes on loopback ports.

use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use parking_lot::Mutex;
use quorate_consensus::api::{NewGroup, UnknownPeer};
use quorate_consensus::members::GroupMember;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::shell::{AddressResolver, MAILBOX_BYTES, Node, NodeOptions};
use quorate_consensus::snapshot::SnapshotOptions;
use quorate_consensus::view::GroupView;
use quorate_engine::{Engine, MemoryEngine, RocksEngine, RocksOptions};
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role, Term};
use quorate_server::listen::grpc_server;
use quorate_test_support::Proxy;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tonic::transport::server::TcpIncoming;

use crate::machine::{
    NumbersMachine, Padding, Response, TestCallbacks, Token, applied, change_members, checksum,
    count,
};

pub(crate) const CLUSTER: u64 = 7;

/// Waits until the condition is true, and fails the test after a minute.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The addresses of the nodes.
#[derive(Default)]
struct AddressBook(Mutex<HashMap<NodeId, String>>);

impl AddressResolver for AddressBook {
    fn address(&self, node: NodeId) -> Option<String> {
        self.0.lock().get(&node).cloned()
    }
    fn learn_address(&self, node: NodeId, at: Whereabouts) {
        self.0.lock().insert(node, at.address);
    }
}

/// The storage that survives a node's restart. Node 1 uses RocksDB, the others memory.
enum Disk {
    Rocks(TempDir),
    Memory(MemoryEngine),
}

struct Running {
    node: Arc<Node<Token>>,
    engine: Arc<dyn Engine>,
    views: HashMap<u64, Arc<GroupView>>,
    unknown_peers: crossbeam_channel::Receiver<UnknownPeer>,
    runtime: Runtime,
}

/// The options of a test cluster.
#[derive(Default)]
pub(crate) struct Setup {
    pub(crate) raft: RaftOptions,
    pub(crate) snapshots: SnapshotOptions,
    /// Extra bytes stored with the number that each test command writes.
    pub(crate) padding: Padding,
    /// Number of voters beyond the first three nodes.
    pub(crate) extra_voters: u64,
}

pub(crate) struct Cluster {
    setup: Setup,
    /// The proxies in front of nodes.
    proxies: BTreeMap<u64, Proxy>,
    groups: Vec<u64>,
    address_book: Arc<AddressBook>,
    disks: BTreeMap<u64, Disk>,
    nodes: BTreeMap<u64, Running>,
    /// Number of node starts so far, used as each started node's incarnation number.
    starts: u64,
    /// Number of connections that all nodes have accepted.
    pub(crate) connections: Arc<AtomicU64>,
}

fn members(voters: u64) -> Vec<GroupMember> {
    (1..=voters)
        .map(|n| GroupMember { peer: PeerId(n), node: NodeId(n), role: Role::Voter })
        .collect()
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

impl Cluster {
    pub(crate) async fn start(raft: RaftOptions, groups: &[u64]) -> Self {
        Self::set_up(Setup { raft, ..Setup::default() }, groups, 3).await
    }

    /// Starts `nodes` nodes, with the groups on the first three and the extra voters.
    pub(crate) async fn set_up(setup: Setup, groups: &[u64], nodes: u64) -> Self {
        let rocks = Disk::Rocks(tempfile::tempdir().unwrap());
        let memory = |node| (node, Disk::Memory(MemoryEngine::new()));
        let mut cluster = Self {
            setup,
            proxies: BTreeMap::new(),
            groups: groups.to_vec(),
            address_book: Arc::default(),
            disks: (2..=nodes).map(memory).chain([(1, rocks)]).collect(),
            nodes: BTreeMap::new(),
            starts: 0,
            connections: Arc::default(),
        };
        for node in 1..=nodes {
            cluster.start_node(node).await;
        }
        cluster
    }

    pub(crate) async fn start_node(&mut self, node: u64) {
        let engine: Arc<dyn Engine> = match &self.disks[&node] {
            Disk::Rocks(dir) => {
                Arc::new(RocksEngine::open(dir.path(), &RocksOptions::default()).unwrap())
            }
            Disk::Memory(engine) => Arc::new(engine.clone()),
        };
        let mut views = HashMap::new();
        let mut groups = Vec::new();
        let voters = 3 + self.setup.extra_voters;
        for group in self.groups.iter().filter(|_| node <= voters) {
            let view = GroupView::new(RegionId(*group), PeerId(node));
            views.insert(*group, view.clone());
            groups.push(NewGroup {
                group: RegionId(*group),
                peer: PeerId(node),
                members: members(voters),
                applied: applied(&*engine, RegionId(*group)).unwrap(),
                view,
                campaign: false,
            });
        }
        self.starts += 1;
        let options = NodeOptions {
            mailbox_bytes: MAILBOX_BYTES,
            hang_timeout: quorate_consensus::worker::STORE_HANG_TIMEOUT,
            node: NodeId(node),
            cluster_id: CLUSTER,
            incarnation: self.starts,
            workers: 1,
            raft: self.setup.raft.clone(),
            snapshots: self.setup.snapshots.clone(),
        };
        let members = groups.iter().map(|group| (group.group, group.members.clone())).collect();
        let padding = self.setup.padding;
        let machine = NumbersMachine { engine: engine.clone(), members, padding };
        // Each node has its own runtime, so that stopping it closes all its connections.
        let runtime = runtime();
        let (sender, unknown_peers) = crossbeam_channel::bounded(64);
        let running = Node::start(
            options,
            engine.clone(),
            machine,
            Arc::new(TestCallbacks(sender)),
            self.address_book.clone(),
            groups,
            runtime.handle().clone(),
        )
        .unwrap();
        // The kernel could assign the port of another test's stopped node, whose peers still call.
        let bind = TcpListener::bind(("127.0.0.1", quorate_test_support::free_port()));
        let listener = runtime.spawn(bind).await.unwrap().unwrap();
        let address = listener.local_addr().unwrap().to_string();
        match self.proxies.get(&node) {
            Some(proxy) => proxy.set_target(address),
            None => drop(self.address_book.0.lock().insert(NodeId(node), address)),
        }
        let connections = Arc::clone(&self.connections);
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true)).inspect(move |_| {
            connections.fetch_add(1, Ordering::Relaxed);
        });
        let serving =
            grpc_server(16).add_service(running.peer_service()).serve_with_incoming(incoming);
        runtime.spawn(serving);
        self.nodes.insert(node, Running { node: running, engine, views, unknown_peers, runtime });
    }

    pub(crate) async fn stop_node(&mut self, node: u64) {
        let Running { node, engine, runtime, .. } = self.nodes.remove(&node).unwrap();
        let stopping = tokio::task::spawn_blocking(move || {
            node.shutdown();
            drop(node);
            runtime.shutdown_timeout(Duration::from_secs(10));
        });
        stopping.await.unwrap();
        // The directory can be reopened once the last engine handle is dropped.
        eventually("all other engine handles are dropped", || Arc::strong_count(&engine) == 1)
            .await;
    }

    /// Kills an in-memory node like `kill -9`, without a graceful shutdown.
    pub(crate) async fn kill_node(&mut self, node: u64) {
        match self.disks.get_mut(&node) {
            Some(Disk::Memory(engine)) => *engine = engine.crash(|unsynced| unsynced),
            Some(Disk::Rocks(_)) | None => panic!("only memory engines can be killed"),
        }
        self.stop_node(node).await;
    }

    /// Routes all connections to a node through a proxy, also after restarts.
    pub(crate) fn route_through_proxy(&mut self, node: u64) {
        let proxy = Proxy::start(self.address(node));
        self.address_book.0.lock().insert(NodeId(node), proxy.address());
        self.proxies.insert(node, proxy);
    }

    pub(crate) fn proxy(&self, node: u64) -> &Proxy {
        &self.proxies[&node]
    }

    /// Waits until all replicas of a group hold the same data.
    pub(crate) async fn assert_replicas_equal(&self, group: u64) {
        let checksums_match = || {
            let sums: Vec<u32> = self
                .nodes
                .values()
                .map(|running| checksum(&*running.engine, RegionId(group)))
                .collect();
            sums.windows(2).all(|pair| pair[0] == pair[1])
        };
        eventually("the replicas are equal", checksums_match).await;
    }

    pub(crate) async fn stop(mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.stop_node(node).await;
        }
    }

    pub(crate) fn node(&self, node: u64) -> &Node<Token> {
        &self.nodes[&node].node
    }

    pub(crate) fn engine(&self, node: u64) -> &dyn Engine {
        &*self.nodes[&node].engine
    }

    pub(crate) fn address(&self, node: u64) -> String {
        self.address_book.address(NodeId(node)).unwrap()
    }

    pub(crate) fn fail_next_sync(&mut self, node: u64) {
        match &self.disks[&node] {
            Disk::Memory(engine) => engine.fail_next_sync(),
            Disk::Rocks(_) => panic!("only memory engines fail on demand"),
        }
    }

    pub(crate) fn leads(&self, node: u64, group: u64) -> bool {
        self.nodes.get(&node).is_some_and(|running| running.views[&group].is_leader())
    }

    pub(crate) fn count(&self, node: u64, group: u64) -> usize {
        count(self.engine(node), RegionId(group))
    }

    /// Waits for a leader in the highest term and returns its node.
    pub(crate) async fn leader(&self, group: u64) -> u64 {
        let find = || {
            let views =
                self.nodes.iter().filter_map(|(node, r)| Some((*node, r.views.get(&group)?)));
            let newest = views.clone().map(|(_, view)| view.term()).max()?;
            let mut leaders = views.filter(|(_, view)| view.is_leader() && view.term() == newest);
            leaders.next().map(|(node, _)| node)
        };
        let mut leader = None;
        eventually("there is a leader", || {
            leader = find();
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    /// Transfers leadership, with retries: a leader ignores the request until the target has
    /// responded to it.
    pub(crate) async fn make_leader(&self, group: u64, to: u64) {
        let done = || {
            for from in self.nodes.keys().filter(|node| **node != to && self.leads(**node, group)) {
                self.node(*from).transfer_leader(RegionId(group), NodeId(to));
            }
            self.leads(to, group)
        };
        eventually("the target is the leader", done).await;
    }

    pub(crate) fn propose(
        &self,
        node: u64,
        group: u64,
        number: u64,
    ) -> impl Future<Output = Result<Response, oneshot::error::RecvError>> + use<> {
        let (token, response) = oneshot::channel();
        let command = bytes::Bytes::copy_from_slice(&number.to_be_bytes());
        self.node(node).propose(RegionId(group), command, token, false);
        response
    }

    pub(crate) async fn propose_all(&self, node: u64, group: u64, numbers: Range<u64>) {
        let responses: Vec<_> = numbers.map(|number| self.propose(node, group, number)).collect();
        for response in responses {
            let response = response.await.unwrap();
            assert!(matches!(response, Response::Applied), "{response:?}");
        }
    }

    pub(crate) async fn read(&self, node: u64, group: u64) -> Response {
        let (token, response) = oneshot::channel();
        self.node(node).read(RegionId(group), token);
        response.await.unwrap()
    }

    /// Proposes a membership change until it is applied. It is rejected while the leader is new or
    /// a learner is catching up.
    pub(crate) async fn change_members(&self, node: u64, group: u64, members: &[GroupMember]) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let (token, response) = oneshot::channel();
            let command = change_members(members);
            self.node(node).change_members(RegionId(group), members.to_vec(), command, token);
            let response = response.await.unwrap();
            if matches!(response, Response::Applied) {
                return;
            }
            assert!(Instant::now() < deadline, "{response:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Creates an empty peer once a message for it arrives.
    pub(crate) async fn create_peer_on_message(&mut self, node: u64, group: u64, peer: u64) {
        let running = self.nodes.get_mut(&node).unwrap();
        let (group, peer) = (RegionId(group), PeerId(peer));
        let unknown_peers = &running.unknown_peers;
        let is_addressed = || {
            unknown_peers
                .try_iter()
                .any(|unknown_peer| (unknown_peer.group, unknown_peer.peer) == (group, peer))
        };
        eventually("a message for the peer arrives", is_addressed).await;
        let view = GroupView::new(group, peer);
        running.views.insert(group.0, view.clone());
        running.node.create(NewGroup {
            group,
            peer,
            members: Vec::new(),
            applied: (LogIndex(0), Term(0)),
            view,
            campaign: false,
        });
    }

    pub(crate) fn view(&self, node: u64, group: u64) -> &GroupView {
        &self.nodes[&node].views[&group]
    }
}
