//! The commands in placement's Raft log, their results, and their encoding.
//!
//! Each command is stamped with the cluster version that a member must know to apply it: the floor,
//! or a newer one that the command needs. A member can therefore distinguish a command from a newer
//! version (the member must be upgraded) from corruption. Entries of old logs have lower stamps.

use std::collections::BTreeMap;

use quorate_proto::wire::access::{Password, RoleChange};
use quorate_proto::wire::placement::{KeyspaceChange, QuotaUpdate};
use quorate_proto::wire::placement_state::{
    BeginEra, ChangeReceipt, DisputeKeys, DrainStore, HoldLeader, OfferSeat, PauseScheduler,
    RegisterNode,
};
use quorate_proto::{InvalidRegion, NodeId, RegionId, Role, StoreId, reason};
use thiserror::Error;

pub(crate) use self::encoding::{labels_from_wire, labels_to_wire};
pub use self::member::{
    MAX_PENDING_MEMBERS, MemberCandidate, MemberJoinRequest, MemberRefusal, PlacementMember,
};
use super::settings::BadSetting;
use crate::core::changes::lifecycle::MemberRecord;
use crate::core::changes::operators::{EndedOperator, Operator};
use crate::core::cluster::events::EventBatch;
use crate::core::cluster::safe_points::{SafePointChange, SafePoints};
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::cluster::stores::PersistedStoreState;
use crate::core::cluster::tree::SavedRegion;

mod encoding;
mod member;
pub(crate) mod plan;
pub(crate) mod safe_points;
pub(crate) mod scheduling_fields;

/// Maximum number of ids that one command allocates.
pub const MAX_IDS: u64 = 1_000_000;
/// Maximum number of regions that one command saves.
pub const MAX_SAVED_REGIONS: usize = 2_000;

/// A store's request to join the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreJoinRequest {
    /// The id of the cluster that it belongs to or is configured to join; 0 if not yet known.
    pub cluster_id: u64,
    /// Its store id; `None` if not yet assigned.
    pub store: Option<StoreId>,
    /// `HOST:PORT` for clients and stores.
    pub address: String,
    /// `HOST:PORT` of its status pages; may be empty.
    pub status_address: String,
    /// Its location labels, such as zone, rack and host.
    pub labels: BTreeMap<String, String>,
    /// The version of its binary.
    pub version: String,
    /// Random number chosen at each start of the process.
    pub incarnation: u64,
    /// Random id of its data directory. Never 0.
    pub data_id: u64,
}

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Initializes the cluster. Only the first such command has an effect.
    Initialize {
        /// Random id chosen by the first leader.
        cluster_id: u64,
        /// The initial members of the placement group.
        members: Vec<PlacementMember>,
        /// Number of stores to wait for before creating the first regions.
        initial_stores: u32,
        /// Desired number of voters per region.
        replicas: u32,
        /// The initial cluster version.
        version: u32,
    },
    /// Registers a store.
    JoinStore(StoreJoinRequest),
    /// Marks a joined store as active after its first heartbeat.
    ActivateStore(StoreId),
    /// Records that a store is a node, or updates its record.
    RegisterNode(RegisterNode),
    /// Asks a node to start a placement member, or withdraws that request.
    OfferSeat(OfferSeat),
    /// Creates the first regions if enough stores have joined.
    Bootstrap,
    /// Reserves a range of ids.
    AllocateIds {
        /// Number of ids, 1 to [`MAX_IDS`].
        count: u64,
    },
    /// Raises the timestamp oracle's upper bound.
    ExtendTime {
        /// Milliseconds since the Unix epoch.
        ceiling_ms: u64,
    },
    /// Starts an era of timestamps (`docs/design/damage.md#eras`), and raises the oracle's upper
    /// bound.
    BeginEra(BeginEra),
    /// Persists region routes for the next leader.
    SaveRegions(Vec<SavedRegion>),
    /// Raises the GC safe point. Occurs only in logs that were written below cluster version 7.
    RaiseSafePoint(u64),
    /// Raises the safe points as far as service safe points allow, or changes a service safe point.
    ChangeSafePoints(SafePointChange),
    /// Starts, cancels or completes the removal of a store.
    ChangeStore {
        /// The store whose state changes.
        store: StoreId,
        /// Its new state.
        persisted_state: PersistedStoreState,
    },
    /// Persists the leader's scheduling changes.
    SavePlan(Plan),
    /// Grants and revokes roles.
    ChangeRoles(RoleChange),
    /// Sets a password, or removes it if there is no hash.
    ChangePassword(Password),
    /// Sets and removes quotas, or records their verdicts.
    UpdateQuotas(QuotaUpdate),
    /// Creates a keyspace, or records a step of its removal.
    ChangeKeyspace(KeyspaceChange),
    /// Changes settings, given as name and value.
    ChangeSettings(Vec<(String, String)>),
    /// Pauses or resumes one scheduler.
    PauseScheduler(PauseScheduler),
    /// Keeps all leaders off a store, or lets it lead again.
    DrainStore(DrainStore),
    /// Records that a user has chosen a region's leader.
    HoldLeader(HoldLeader),
    /// Records whether the replicas of some keys differ without a majority.
    DisputeKeys(DisputeKeys),
    /// Records the receipt of an administrative change. Applies the inner command too, unless the
    /// change already has a receipt.
    ApplyOnce(ChangeReceipt, Option<Box<Command>>),
    /// Registers a process that wants to become a member of the placement group.
    JoinMember(MemberJoinRequest),
    /// Sets the members of the placement group. Accompanies a Raft configuration change.
    ChangeMembers {
        /// The expected number of earlier membership changes. The command is refused on a mismatch.
        version: u64,
        /// All members after the change.
        members: Vec<(NodeId, Role)>,
    },
}

/// A batch of scheduling state to replicate: the changes to operators, member lifecycles and events
/// since the leader's previous batch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Operators that started or changed.
    pub operators: Vec<Operator>,
    /// Ids of the operators that ended.
    pub ended: Vec<u64>,
    /// For each changed Raft group, the records of all members that are joining, leaving or
    /// otherwise in transition. A record without a peer id is assigned one.
    pub lifecycles: Vec<(RegionId, Vec<MemberRecord>)>,
    /// New events.
    pub events: EventBatch,
    /// Outcomes of ended operators, oldest first.
    pub outcomes: Vec<EndedOperator>,
    /// The new list of slow stores, if it changed.
    pub slow_stores: Option<SlowStores>,
    /// The receipts of the administrative changes that this plan includes, and of refused ones.
    pub receipts: Vec<ChangeReceipt>,
}

impl Plan {
    /// Returns whether there is nothing to propose. Operator outcomes do not count: they wait to
    /// be piggybacked on another entry.
    pub fn is_empty(&self) -> bool {
        self.operators.is_empty()
            && self.ended.is_empty()
            && self.lifecycles.is_empty()
            && self.events.content.is_empty()
            && self.slow_stores.is_none()
            && self.receipts.is_empty()
    }
}

/// The result of applying a command, returned to its proposer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command has no result.
    Done,
    /// The cluster id, whether new or existing.
    Initialized(u64),
    /// The store is registered under this id.
    Joined(StoreId),
    /// The store may not join.
    JoinRefused(JoinRefusal),
    /// Whether the cluster now has its first regions.
    Bootstrapped(bool),
    /// The range of ids reserved for the proposer.
    Ids {
        /// The first id.
        first: u64,
        /// The number of ids.
        count: u64,
    },
    /// The proposer may issue timestamps in `previous_ms..ceiling_ms`.
    Time {
        /// The previous upper bound.
        previous_ms: u64,
        /// The new upper bound.
        ceiling_ms: u64,
    },
    /// The safe points before and after the command.
    SafePoints {
        /// The previous safe points.
        before: SafePoints,
        /// The current safe points.
        now: SafePoints,
    },
    /// The process is a member, or is waiting to become one, under this id.
    MemberJoined(NodeId),
    /// The process may not become a member.
    MemberRefused(MemberRefusal),
    /// The placement group now has the requested members.
    MembersChanged,
    /// The command was refused, for the given reason.
    Refused(String),
    /// A setting is invalid.
    BadSetting(BadSetting),
}

/// The reason why a store may not join.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum JoinRefusal {
    #[error("the placement group is still starting; try again in a second")]
    NotInitialized,
    #[error(
        "the store belongs to cluster {theirs}, this is cluster {ours}: give it the placement \
         addresses of its own cluster, or start it with an empty data directory"
    )]
    WrongCluster { theirs: u64, ours: u64 },
    /// Two data directories claim the same store id.
    #[error(
        "{store} is in use by another data directory (at {address}): do not copy a store's \
         directory; start this store with an empty one to get a new id"
    )]
    IdInUse { store: StoreId, address: String },
    #[error("{}", reason::store_removed(*store))]
    Left { store: StoreId },
    #[error(
        "{store} is not known to this cluster: its data directory comes from elsewhere; start \
         the store with an empty data directory"
    )]
    UnknownStore { store: StoreId },
    #[error(
        "{address} is the address of {store}, which is alive: give this store another \
         --advertise, or stop {store} first"
    )]
    AddressInUse { store: StoreId, address: String },
    #[error("a store's join request must include {0}")]
    Incomplete(&'static str),
}

/// An error in decoding a command or a stored record.
#[derive(Debug, Error, PartialEq, Eq)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum BadCommand {
    #[error(
        "it has version {found}, this binary supports up to {known}: start a version of quorate at \
         least as new as the rest of the placement group"
    )]
    Newer { found: u32, known: u32 },
    #[error("it cannot be decoded: {0}")]
    Decode(String),
    #[error("it lacks {0}")]
    Missing(&'static str),
    #[error("it has a value out of range: {0}")]
    Bound(&'static str),
    #[error(transparent)]
    Region(#[from] InvalidRegion),
}
