//! What travels between processes and clients of the simulated world, and what happens in it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorate_consensus::multi_raft::MakeSnapshot;
use quorate_placement::core::command::{Joining, JoiningMember};
use quorate_placement::core::driver::PlacementRefusal;
use quorate_proto::wire::peer::{Beat, Envelope, SnapshotAnswer, SnapshotChunk, SnapshotHeader};
use quorate_proto::wire::placement::{self as wire, LockWait, SplitIds, StoreOrders, StoreReport};
use quorate_proto::wire::recovery::PrepareResponse;
use quorate_proto::{KeyRange, NodeId, Peer, Region, RegionId, StoreId};
use quorate_store::core::RegionError;
use quorate_wire::kvrpcpb::Context;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as Asked;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

use super::chance::{Concern, LinkLane};
use super::network::Link;
use super::world::Deed;

/// Names a request inside of one life of one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SimToken(pub(crate) u64);

/// Something that happens. Events of a process that has died since are dropped (`life`).
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// The thread of a raft worker goes on, unless mail has woken it before.
    Turn { node: NodeId, life: u64, worker: usize, number: u64 },
    /// Time to tell the neighbours that the process lives.
    Beat { node: NodeId, life: u64 },
    /// The streams to another process broke.
    Broken { node: NodeId, life: u64, to: NodeId },
    /// The next step of something the process's services do.
    Job { node: NodeId, life: u64, job: u64 },
    /// Periodic work of the process's services.
    Duty { node: NodeId, life: u64 },
    /// Something arrives.
    Packet(Box<Packet>),
    /// A process starts.
    Start(NodeId),
    /// A client of timestamps goes on.
    Stamp { client: u64, call: u64 },
    /// A transactional client goes on.
    Transactor { client: u64, call: u64 },
    /// A client goes on.
    Client { client: u64, wake: ClientWake },
    /// Time for more trouble.
    Nemesis,
    /// Trouble that was planned before.
    Deed(Deed),
    /// Time to move a replica.
    Move,
    /// Time to go on with merges.
    Merge,
    /// The next step of sending or receiving snapshots.
    Transfer { node: NodeId, life: u64, step: SnapshotStep },
    /// One end of a call notices that its connection broke.
    HungUp { node: NodeId, call: SnapshotCall },
}

impl SimEvent {
    /// Whose chance decides about its place among others of the same moment.
    pub(crate) fn concern(&self) -> Concern {
        match self {
            SimEvent::Turn { node, .. }
            | SimEvent::Beat { node, .. }
            | SimEvent::Broken { node, .. }
            | SimEvent::Start(node) => Concern::Process(*node),
            SimEvent::Job { node, .. } | SimEvent::Duty { node, .. } => Concern::Services(*node),
            SimEvent::Packet(packet) => packet.concern(),
            SimEvent::Client { client, .. } => Concern::Client(*client),
            SimEvent::Stamp { client, .. } => Concern::Stamper(*client),
            SimEvent::Transactor { client, .. } => Concern::Transactor(*client),
            SimEvent::Nemesis | SimEvent::Deed(_) => Concern::Nemesis,
            SimEvent::Move => Concern::Mover,
            SimEvent::Merge => Concern::Merger,
            SimEvent::Transfer { node, .. } | SimEvent::HungUp { node, .. } => {
                Concern::Transfers(*node)
            }
        }
    }
}

/// What a process does next about its snapshots.
#[derive(Debug, Clone)]
pub(crate) enum SnapshotStep {
    /// Looks whose turn it is.
    Dispatch,
    /// A chunk that was read leaves.
    Leave(SnapshotCall, Box<SnapshotChunk>),
    /// A chunk that came is written.
    Write(SnapshotCall),
    /// A call is not waited for any more.
    GiveUp(SnapshotCall),
    /// Raft is told whether a snapshot was delivered.
    Tell(MakeSnapshot, bool),
}

/// Why a client wakes up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientWake {
    /// To begin another operation.
    Next,
    /// To try the operation of that number again.
    Retry(u64),
    /// The operation of that number has taken too long.
    Deadline(u64),
}

/// Something on its way.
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

    pub(crate) fn concern(&self) -> Concern {
        Concern::Link(self.from, self.to, self.lane)
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Body {
    Frame(Vec<Envelope>),
    Beat(Box<Beat>),
    Piece(Box<Piece>),
    /// A client asks a store.
    Request(Box<StoreRequest>),
    /// A store answers a client.
    Response {
        call: u64,
        result: Result<OpOutput, OpFailure>,
    },
    /// A transactional client asks a store.
    Asked {
        call: u64,
        asked: Box<Asked>,
    },
    /// The store's answer. `None`: nobody listens there.
    Answered {
        call: u64,
        answer: Option<Box<Response>>,
    },
    /// Somebody asks placement.
    Ask {
        call: u64,
        ask: Box<PdRequest>,
    },
    /// A placement member answers. Call 0: without being asked.
    Told {
        call: u64,
        told: PdReply,
    },
}

/// What placement is asked.
#[derive(Debug, Clone)]
pub(crate) enum PdRequest {
    Join(Joining),
    /// On the stream of that number.
    Report(StoreReport, u64),
    /// That stream is over. Nobody answers.
    EndOfStream(StoreId, u64),
    /// These stores are out for good.
    Fence(Vec<u64>),
    /// What a recovery plans from, and where to put it.
    PrepareRecovery(Arc<OnceLock<PrepareResponse>>),
    /// Ids for the parts of a region.
    SplitIds(wire::AskSplitRequest),
    /// So many in a row; the answer is the lowest.
    Timestamps(u8),
    /// One transaction waits for another.
    Deadlock(LockWait),
    Region(Bytes),
    RegionById(RegionId),
    /// Split wherever this key lies.
    Split(Bytes),
    /// The region is to be merged into one of its neighbours.
    Merge(RegionId),
    Transfer(wire::TransferLeaderRequest),
    /// A replica more, one less, or one elsewhere.
    Replica(wire::ChangeReplicaRequest),
    /// A store is to leave, or to stay after all.
    RemoveStore(wire::RemoveStoreRequest),
    /// A process wants to be a member of placement, or to know whether it still is one.
    JoinMember(JoiningMember),
    /// Another member of placement is to take the place of one.
    ReplaceMember {
        member: NodeId,
        with: NodeId,
    },
}

/// What placement answers.
#[derive(Debug, Clone)]
pub(crate) enum PdReply {
    Joined(Box<wire::JoinResponse>),
    Orders(StoreOrders),
    Ids(Vec<SplitIds>),
    Timestamp(u64),
    Deadlock(Vec<LockWait>),
    Region(Option<(Region, Option<Peer>)>),
    /// The process with that data id is a member of placement, or waits to become one.
    MemberJoined {
        member: NodeId,
        data_id: u64,
    },
    Done,
    /// Another member leads, if any.
    NotLeader(Option<NodeId>),
    /// Any other refusal; a member that asks whether it is one gets each as it is.
    Refused(PlacementRefusal),
}

/// Names a call that brings a snapshot: one of a run of its sender's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SnapshotCall {
    pub(crate) from: NodeId,
    pub(crate) life: u64,
    pub(crate) number: u64,
}

/// A part of what one end of a call says. Each end numbers its own.
#[derive(Debug, Clone)]
pub(crate) struct Piece {
    pub(crate) call: SnapshotCall,
    pub(crate) number: u64,
    pub(crate) words: SnapshotMessage,
}

#[derive(Debug, Clone)]
pub(crate) enum SnapshotMessage {
    /// The sender begins.
    Open(Box<SnapshotHeader>),
    Chunk(Box<SnapshotChunk>),
    /// The receiver answers.
    Answer(SnapshotAnswer),
    /// The end that says so has ended the call.
    Ended(String),
    /// Nobody here knows that call. Says who was not asked: it has no number.
    Unknown,
}

/// What a client asks of a store.
#[derive(Debug, Clone)]
pub(crate) struct StoreRequest {
    pub(crate) call: u64,
    pub(crate) context: Context,
    pub(crate) operation: ClientOp,
}

/// An operation of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClientOp {
    Get { key: Bytes },
    Put { key: Bytes, value: Bytes },
    Delete { key: Bytes },
    Scan { start: Bytes },
}

impl ClientOp {
    pub(crate) fn key(&self) -> &Bytes {
        match self {
            ClientOp::Get { key } | ClientOp::Put { key, .. } | ClientOp::Delete { key } => key,
            ClientOp::Scan { start } => start,
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        match self {
            ClientOp::Put { .. } | ClientOp::Delete { .. } => true,
            ClientOp::Get { .. } | ClientOp::Scan { .. } => false,
        }
    }
}

/// What an operation returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OpOutput {
    Done,
    Value(Option<Bytes>),
    /// A value that is as new as it was at that time of the world, or newer.
    Stale(Option<Bytes>, u64),
    /// All pairs of a range.
    Pairs(KeyRange, Vec<(Bytes, Bytes)>),
}

/// Why an operation failed.
#[derive(Debug, Clone)]
pub(crate) enum OpFailure {
    /// Certainly not done.
    Region(RegionError),
    /// Nobody listens there: certainly not done.
    Unreachable,
    /// Nobody can say.
    Undetermined,
}
