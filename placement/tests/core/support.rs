//! Shared fixtures for the tests of placement's core.

use quorate_consensus::time::Instant;
use quorate_engine::{Engine, MemoryEngine};
use quorate_placement::core::changes::lifecycle::{MemberChange, ReplicaRole};
use quorate_placement::core::cluster::report::{ReceivedReport, StoreStats};
use quorate_placement::core::cluster::tree::{RegionStats, RegionStatus};
use quorate_placement::core::leader::Leader;
use quorate_placement::core::leader::health_scan::{ClusterHealth, HealthScan};
use quorate_placement::core::replicated::command::{
    Command, CommandOutcome, PlacementMember, StoreJoinRequest,
};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::{Epoch, KeyRange, NodeId, Peer, PeerId, Region, RegionId, Role, StoreId, Term};

/// A state machine with its disk, as a member runs it.
#[derive(Default)]
pub struct TestState {
    pub state: ClusterState,
    pub engine: MemoryEngine,
}

impl TestState {
    /// Creates a cluster at the given version, with `stores` active stores.
    pub fn at_version(version: u32, stores: u64) -> Self {
        let mut command = initialize(77, 3);
        if let Command::Initialize { version: initial_version, .. } = &mut command {
            *initial_version = version;
        }
        let mut machine = TestState::default();
        machine.apply(command);
        for store in 1..=stores {
            machine.apply(Command::JoinStore(store_join_request(store)));
            machine.apply(Command::ActivateStore(StoreId(store)));
        }
        machine
    }

    /// Applies a command after an encoding round trip, and writes its batch.
    pub fn apply(&mut self, command: Command) -> CommandOutcome {
        let mut bytes = command.encode();
        let decoded = Command::decode(&mut bytes).unwrap();
        assert_eq!(decoded, command, "the command changed in an encoding round trip");
        assert!(bytes.is_empty(), "bytes remain after decoding the command");
        let (response, batch) = self.state.apply(decoded);
        self.engine.write(batch).unwrap();
        response
    }

    /// Returns the state that a restarted member would load.
    pub fn reloaded(&self) -> ClusterState {
        ClusterState::load(&self.engine).unwrap()
    }

    /// Creates a cluster with `stores` stores. It is bootstrapped if `stores >= initial_stores`.
    pub fn cluster(initial_stores: u32, stores: u64) -> Self {
        let mut machine = TestState::default();
        machine.apply(initialize(77, initial_stores));
        for number in 1..=stores {
            let response = machine.apply(Command::JoinStore(store_join_request(number)));
            assert_eq!(response, CommandOutcome::Joined(StoreId(number)));
        }
        machine.apply(Command::Bootstrap);
        machine
    }

    /// Creates a cluster with three initial stores, and activates all `stores`.
    pub fn active(stores: u64) -> Self {
        let mut machine = Self::cluster(3, stores);
        for store in 1..=stores {
            machine.apply(Command::ActivateStore(StoreId(store)));
        }
        machine
    }
}

pub fn initialize(cluster_id: u64, initial_stores: u32) -> Command {
    let members = (1..=3)
        .map(|id| PlacementMember {
            id: NodeId(id),
            name: format!("placement-{id}"),
            address: format!("127.0.0.1:237{id}"),
            role: Role::Voter,
        })
        .collect();
    Command::Initialize { cluster_id, members, initial_stores, replicas: 3, version: KNOWN_VERSION }
}

/// Returns a change that adds a replica, which is to become a voter.
pub fn adds(to: u64) -> MemberChange {
    MemberChange::Add { to: NodeId(to), role: ReplicaRole::Standard }
}

/// Returns a change that moves a replica.
pub fn moves(from: u64, to: u64) -> MemberChange {
    MemberChange::Move { from: NodeId(from), to: NodeId(to) }
}

/// Returns a change that removes a replica.
pub fn removes(from: u64) -> MemberChange {
    MemberChange::Remove { from: NodeId(from) }
}

pub fn promotes(node: u64) -> MemberChange {
    MemberChange::Promote { nodes: vec![NodeId(node)] }
}

pub fn demotes(nodes: impl IntoIterator<Item = u64>) -> MemberChange {
    MemberChange::Demote { nodes: nodes.into_iter().map(NodeId).collect() }
}

/// Returns the join request of a store with an empty data directory.
pub fn store_join_request(number: u64) -> StoreJoinRequest {
    StoreJoinRequest {
        address: format!("127.0.0.1:{}", 20_000 + number),
        status_address: format!("127.0.0.1:{}", 21_000 + number),
        version: "0.1.0".to_owned(),
        incarnation: 1,
        data_id: 1_000 + number,
        ..StoreJoinRequest::default()
    }
}

/// A region `[start, end)` with voters on the stores 1 to 3.
pub fn region(id: u64, start: &str, end: &str, version: u64) -> Region {
    let peer =
        |store: u64| Peer { id: PeerId(id * 10 + store), store: StoreId(store), role: Role::Voter };
    Region {
        id: RegionId(id),
        range: KeyRange::new(start.as_bytes().to_vec(), end.as_bytes().to_vec()),
        epoch: Epoch { conf_ver: 1, version },
        peers: (1..=3).map(peer).collect(),
    }
}

/// Returns a region's status as reported by its leader on `store`.
pub fn status_led_by(region: &Region, store: u64, term: u64) -> RegionStatus {
    RegionStatus {
        leader: region.peer_on(StoreId(store)).copied(),
        region: region.clone(),
        term: Term(term),
        down: Vec::new(),
        pending: Vec::new(),
        progress: Vec::new(),
        last_index: Default::default(),
        merging: None,
        stats: RegionStats::default(),
        leader_reported: true,
    }
}

/// A report of `store`.
pub fn report(store: u64, full: bool, regions: Vec<RegionStatus>) -> ReceivedReport {
    let stats = StoreStats::default();
    ReceivedReport {
        store: StoreId(store),
        incarnation: 1,
        stats,
        regions,
        full,
        sequence: 1,
        acked: 0,
        refusals: Vec::new(),
        leaderless: Vec::new(),
        hosted: Vec::new(),
        traffic: Vec::new(),
        unreachable: Vec::new(),
        heard: Vec::new(),
        late_heartbeats: Default::default(),
        unconnected: Vec::new(),
        unreachable_members: Vec::new(),
        saturation: None,
    }
}

pub fn seconds(seconds: u64) -> Instant {
    Instant::from_millis(1_000 + seconds * 1_000)
}

/// Returns the health of a cluster that is small enough for a single `scan_health` call.
pub fn health(leader: &Leader, state: &ClusterState, now: Instant) -> ClusterHealth {
    leader.scan_health(&mut HealthScan::default(), state, now).unwrap()
}
