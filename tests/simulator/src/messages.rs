//! The simulator's events, and the messages between simulated processes and clients.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorate_consensus::api::SnapshotRequest;
use quorate_consensus::worker::Lane;
use quorate_placement::core::driver::PlacementRefusal;
use quorate_placement::core::replicated::command::StoreJoinRequest;
use quorate_proto::wire::change_feed;
use quorate_proto::wire::peer::{Beat, Envelope, SnapshotAnswer, SnapshotChunk, SnapshotHeader};
use quorate_proto::wire::placement::{self as wire, LockWait, SplitIds, StoreOrders, StoreReport};
use quorate_proto::wire::recovery::PrepareResponse;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, NodeId, Peer, Region, RegionId, StoreId};

use super::network::Link;
use super::placement::clocks::ClockMessage;
use super::random::{LinkLane, StreamId};
use super::world::Fault;

/// Identifies a request within one incarnation of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SimToken(pub(crate) u64);

/// A scheduled event. It is dropped if its process's incarnation (`run_number`) has ended.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// Resumes a Raft worker thread, unless a message has already woken it.
    Turn { node: NodeId, run_number: u64, worker: usize, number: u64 },
    /// Advances a Raft worker's running disk job: a log write or a state machine call, as `lane`
    /// says.
    DiskJob { node: NodeId, run_number: u64, worker: usize, lane: Lane },
    /// Sends the process's liveness heartbeats.
    SendHeartbeats { node: NodeId, run_number: u64 },
    /// The streams to another process broke.
    ConnectionBroken { node: NodeId, run_number: u64, to: NodeId },
    /// Runs the next step of a request in the process's services.
    Job { node: NodeId, run_number: u64, job: u64 },
    /// Periodic work of the process's services.
    Tick { node: NodeId, run_number: u64 },
    /// A packet arrives.
    Packet(Box<Packet>),
    /// A process starts.
    Start(NodeId),
    /// Wakes a timestamp client.
    TimestampClient { client: u64, call: u64 },
    /// Wakes a transactional client.
    TxnClient { client: u64, call: u64 },
    /// Wakes a raw client.
    Client { client: u64, wake: ClientWake },
    /// The nemesis injects its next fault.
    Nemesis,
    /// A previously scheduled fault.
    Fault(Fault),
    /// Advances the replica moves that the simulator itself starts.
    Move,
    /// Advances the merges that the simulator itself starts.
    Merge,
    /// The next step of sending or receiving snapshots.
    Transfer { node: NodeId, run_number: u64, step: SnapshotStep },
    /// One end of a snapshot stream detects that its connection broke.
    StreamBroken { node: NodeId, call: SnapshotCall },
}

impl SimEvent {
    /// Returns the random number stream that orders this event among simultaneous ones.
    pub(crate) fn stream_id(&self) -> StreamId {
        match self {
            SimEvent::Turn { node, .. }
            | SimEvent::DiskJob { node, .. }
            | SimEvent::SendHeartbeats { node, .. }
            | SimEvent::ConnectionBroken { node, .. }
            | SimEvent::Start(node) => StreamId::Process(*node),
            SimEvent::Job { node, .. } | SimEvent::Tick { node, .. } => StreamId::Services(*node),
            SimEvent::Packet(packet) => packet.stream_id(),
            SimEvent::Client { client, .. } => StreamId::Client(*client),
            SimEvent::TimestampClient { client, .. } => StreamId::Stamper(*client),
            SimEvent::TxnClient { client, .. } => StreamId::Transactor(*client),
            SimEvent::Nemesis | SimEvent::Fault(_) => StreamId::Nemesis,
            SimEvent::Move => StreamId::Mover,
            SimEvent::Merge => StreamId::Merger,
            SimEvent::Transfer { node, .. } | SimEvent::StreamBroken { node, .. } => {
                StreamId::Transfers(*node)
            }
        }
    }
}

/// A delayed step of a snapshot transfer.
#[derive(Debug, Clone)]
pub(crate) enum SnapshotStep {
    /// Polls the send queue.
    Dispatch,
    /// Sends a chunk that was read.
    SendChunk(SnapshotCall, Box<SnapshotChunk>),
    /// Writes a received chunk.
    Write(SnapshotCall),
    /// Cancels a receiving stream.
    Cancel(SnapshotCall),
    /// Reports to Raft whether a snapshot was delivered.
    ReportStatus(SnapshotRequest, bool),
}

/// The reason for a client's wake-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientWake {
    /// The next operation is due.
    Next,
    /// The timer of the IO request with this number has expired.
    Timer(u64),
}

/// A message in transit.
#[derive(Debug, Clone)]
pub(crate) struct Packet {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) lane: LinkLane,
    pub(crate) body: Body,
}

impl Packet {
    pub(crate) fn link(&self) -> Link {
        (self.from, self.to, self.lane)
    }

    pub(crate) fn stream_id(&self) -> StreamId {
        StreamId::Link(self.from, self.to, self.lane)
    }
}

#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "a box for orders would only save a few bytes")]
pub(crate) enum Body {
    /// A batch of Raft messages.
    Frame(Vec<Envelope>),
    /// A liveness heartbeat.
    Beat(Box<Beat>),
    Clock(ClockMessage),
    SnapshotPacket(Box<SnapshotPacket>),
    /// A `BatchCommands` request to a store.
    KvRequest {
        call: u64,
        request: Box<RequestCmd>,
    },
    /// The response to a `BatchCommands` request, or `None` if the store is down.
    KvResponse {
        call: u64,
        response: Option<Box<ResponseCmd>>,
    },
    /// The response to a stale read, which must include all writes acknowledged before the virtual
    /// time `fresh_as_of`.
    StaleResponse {
        call: u64,
        response: Box<ResponseCmd>,
        fresh_as_of: u64,
    },
    /// A read of a change feed.
    FeedRequest {
        call: u64,
        request: Box<change_feed::ReadRequest>,
    },
    /// A long poll of a change feed.
    FeedWait {
        call: u64,
        request: Box<change_feed::WaitRequest>,
    },
    /// The response to a read of a change feed, or an empty one to a long poll.
    FeedResponse {
        call: u64,
        result: Box<change_feed::read_response::Result>,
    },
    /// A region lookup at a store.
    LocateRequest {
        call: u64,
        request: Box<wire::LocateRequest>,
    },
    LocateResponse {
        call: u64,
        response: Box<wire::LocateResponse>,
    },
    /// A request to placement.
    PdRequest {
        call: u64,
        request: Box<PdRequest>,
    },
    /// A response from placement. `call` is the request's id, or 0 for an unsolicited message.
    PdResponse {
        call: u64,
        reply: PdReply,
    },
}

/// A request to placement.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant)] // Only a few requests are in flight.
pub(crate) enum PdRequest {
    Join(StoreJoinRequest),
    /// A store heartbeat, and the number of its stream.
    Report(StoreReport, u64),
    /// The heartbeat stream closed. Has no response.
    EndOfStream(StoreId, u64),
    /// Permanently bars these stores from the cluster, for an unsafe recovery.
    Fence(Vec<u64>),
    /// Fetches the input for an unsafe recovery plan into the given cell.
    PrepareRecovery(Arc<OnceLock<PrepareResponse>>),
    /// Reports an accepted older copy, and sets the given cell once placement has recorded it.
    Fork(wire::ForkRequest, Arc<OnceLock<()>>),
    /// Records a consistency check, and fetches whether its keys are disputed into the given cell.
    RecordCheck(wire::CheckFinding, Arc<OnceLock<bool>>),
    /// Sets or removes a quota.
    Quota(wire::QuotaChange),
    /// Allocates ids for a split.
    SplitIds(wire::AskSplitRequest),
    /// Allocates consecutive timestamps. The response holds the lowest.
    Timestamps(u32),
    /// The same, for aligned commits.
    Block(u32),
    /// Reports a wait-for edge to the deadlock detector.
    Deadlock(LockWait),
    /// Reports the results of a store's disk probe.
    DiskLatency(wire::DiskLatencyReport),
    Region(Bytes),
    RegionById(RegionId),
    /// Splits the region that contains this key.
    Split(Bytes),
    /// Merges the region into one of its neighbours.
    Merge(RegionId),
    Transfer(wire::TransferLeaderRequest),
    /// Spreads the replicas and leaders of these regions over the stores.
    Scatter {
        regions: Vec<u64>,
        group: &'static str,
    },
    /// Lists the cluster settings.
    Settings,
    /// Changes the cluster setting with this name.
    ChangeSetting(&'static str, String),
    /// Adds, removes or moves a replica.
    Replica(wire::ChangeReplicaRequest),
    /// Cancels the operator with this id.
    CancelOperator(u64),
    /// Removes a store, or cancels its removal.
    RemoveStore(wire::RemoveStoreRequest),
    /// Joins placement, or checks that the process is still a member.
    JoinMember(wire::JoinPlacementRequest),
    /// Reports a node, and fetches its orders into the given cell.
    ReportNode(wire::NodeReport, Arc<OnceLock<wire::NodeOrders>>),
    /// Fetches the verdict on a readiness request into the given cell.
    Readiness(wire::ReadinessRequest, Arc<OnceLock<wire::ReadinessResponse>>),
    /// Replaces a placement member.
    ReplaceMember {
        member: NodeId,
        with: NodeId,
    },
}

/// A response from placement.
#[derive(Debug, Clone)]
pub(crate) enum PdReply {
    Joined(Box<wire::JoinResponse>),
    Orders(StoreOrders),
    Ids(Vec<SplitIds>),
    /// The first timestamp, and the end of the last block.
    Timestamp(u64, u64),
    Deadlock(Vec<LockWait>),
    Settings(Vec<wire::Setting>),
    Region(Option<(Region, Option<Peer>)>),
    /// The process with this data directory id was accepted as a current or pending member.
    MemberJoined {
        member: NodeId,
        data_id: u64,
    },
    Done,
    /// This member is not the leader. Holds the leader, if known.
    NotLeader(Option<NodeId>),
    /// Any other error. `JoinMember` requests that only check membership receive all errors in this
    /// form.
    Refused(PlacementRefusal),
}

/// Identifies a snapshot stream by its sender, the sender's incarnation and a counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SnapshotCall {
    pub(crate) from: NodeId,
    pub(crate) run_number: u64,
    pub(crate) number: u64,
}

/// One message of a snapshot stream. Each direction has its own sequence numbers.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotPacket {
    pub(crate) call: SnapshotCall,
    pub(crate) number: u64,
    pub(crate) message: SnapshotMessage,
}

#[derive(Debug, Clone)]
pub(crate) enum SnapshotMessage {
    /// The sender opens the stream.
    Open(Box<SnapshotHeader>),
    Chunk(Box<SnapshotChunk>),
    /// The receiver's response.
    Response(SnapshotAnswer),
    /// The other end closed the stream, for this reason.
    Ended(String),
    /// The other end does not know the stream. Its sequence number is ignored.
    Unknown,
}

/// An operation of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClientOp {
    Get { key: Bytes },
    Put { key: Bytes, value: Bytes },
    Delete { key: Bytes },
    BatchGet { keys: Vec<Bytes> },
    Scan { range: KeyRange, limit: usize, reverse: bool },
    DeleteRange { range: KeyRange },
}
