//! The callbacks and the address resolver that a process provides to its [`Node`](super::Node).

use quorate_engine::{EngineError, Reader};
use quorate_proto::tls::Dialer;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::peer::{Envelope, Whereabouts};
use quorate_proto::{KeyRange, NodeId, RegionId};

use super::RecentSyncs;
use crate::api::{LeaderChange, OutgoingMessage, Reply, UnknownPeer};
use crate::time::Instant;

/// Callbacks for Raft events other than applied entries. They run on worker threads and must not
/// block.
pub trait RaftCallbacks<T>: Send + Sync + 'static {
    /// Completes the request identified by `token`.
    fn reply(&self, token: T, reply: Reply);
    /// Reports that a worker has taken the token's command from its mailbox.
    fn before_propose(&self, _token: &mut T, _now: Instant) {}
    /// Reports that the entry with these tokens is committed and about to be applied.
    /// `follower` is the node whose acknowledgement committed it, unless the local disk was last.
    fn before_apply(
        &self,
        _tokens: &mut [T],
        _follower: Option<NodeId>,
        _syncs: &RecentSyncs,
        _now: Instant,
    ) {
    }
    /// Reports a change of a group's leader or term.
    fn leader_changed(&self, change: LeaderChange);
    /// Reports an applied membership change, or another change that the state machine flagged.
    fn on_group_changed(&self, _group: RegionId) {}
    /// Reports a message for a peer that is not hosted here. If the peer should exist, pass it to
    /// [`Node::create`](super::Node::create). Returns a response for the sender if the group is
    /// known to no longer exist.
    fn unknown_peer(&self, _unknown: UnknownPeer) -> Option<OutgoingMessage> {
        None
    }
    /// Returns a lower bound on placement's clock at `now`, in milliseconds since the Unix epoch,
    /// or 0 if unknown. Stale reads depend on it.
    fn placement_ms(&self, _now: Instant) -> u64 {
        0
    }
    /// Returns when placement last responded to this process (zero if never), or `None` if its
    /// leaders do not depend on placement.
    fn placement_contact(&self) -> Option<Instant> {
        None
    }
    /// Decides whether to accept a snapshot. Called on a network thread before the first chunk.
    ///
    /// # Errors
    /// Returns the reason for a rejection, which the sender logs.
    fn admit_snapshot(&self, _message: &Envelope) -> Result<(), String> {
        Ok(())
    }
    /// Returns the keys whose local data a snapshot would replace, if there are any.
    fn replaced_by_snapshot(&self, _message: &Envelope) -> Option<KeyRange> {
        None
    }
    /// Returns the keys whose local data must be copied before a snapshot is installed. Called on a
    /// background thread.
    fn saved_before_snapshot(&self, _reader: &dyn Reader, _message: &Envelope) -> Vec<KeyRange> {
        Vec::new()
    }
}

/// Resolves node ids to addresses.
pub trait AddressResolver: Send + Sync + 'static {
    /// Returns the `HOST:PORT` of a node, if known.
    fn address(&self, node: NodeId) -> Option<String>;
    /// Returns the dialer for connections to other nodes.
    fn dialer(&self) -> Dialer {
        Dialer::default()
    }
    /// Returns true if the node was permanently removed. Its messages are rejected.
    fn is_fenced(&self, _node: NodeId) -> bool {
        false
    }
    /// Returns the cluster version that a process must support to read the local entries and
    /// snapshots. The default suits data that states its own version.
    fn cluster_version(&self) -> u32 {
        FLOOR_VERSION
    }
    /// Durably raises [`Self::cluster_version`], so that no older release opens the data. Blocks.
    ///
    /// # Errors
    /// The engine failed.
    fn require_version(&self, _version: u32) -> Result<(), EngineError> {
        Ok(())
    }

    /// Returns the address that this node announces when it connects to another.
    fn own_address(&self) -> Option<Whereabouts> {
        None
    }
    /// Records the address that another node has announced.
    fn learn_address(&self, _node: NodeId, _at: Whereabouts) {}
}
