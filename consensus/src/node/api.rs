//! What a process plugs into the production shell beside its state machine: answers, and addresses.

use quorate_proto::tls::Dialer;
use quorate_proto::wire::peer::{Envelope, Whereabouts};
use quorate_proto::{NodeId, RegionId};

use crate::multi_raft::{LeaderChange, OutgoingMessage, Reply, Stranger};
use crate::time::Instant;

/// Who hears of requests that end without an applied entry. Called on worker threads: must not block.
pub trait Replies<T>: Send + Sync + 'static {
    /// The answer to the request that `token` names.
    fn reply(&self, token: T, reply: Reply);
    /// Leadership of a group changed.
    fn leader_changed(&self, change: LeaderChange);
    /// The members of a group changed, as applied here, or it changed in another way that the
    /// state machine tells.
    fn changed(&self, _group: RegionId) {}
    /// Somebody speaks to a peer that is not hosted here. Find out whether it should be, and give
    /// it to [`Node::create`](super::Node::create); otherwise do nothing. Where the group is known
    /// to be gone, the answer goes back at once.
    fn stranger(&self, _stranger: Stranger) -> Option<OutgoingMessage> {
        None
    }
    /// Placement's clock at `now`, in milliseconds since the Unix epoch and never ahead of it; 0
    /// where it is not known. Without it stale reads are not served.
    fn placement_ms(&self, _now: Instant) -> u64 {
        0
    }
    /// Whether a snapshot may come in; asked before its first chunk is taken, on a network thread.
    ///
    /// # Errors
    /// Why not, for the sender's log.
    fn admit_snapshot(&self, _message: &Envelope) -> Result<(), String> {
        Ok(())
    }
}

/// Where processes are found.
pub trait Addresses: Send + Sync + 'static {
    /// `HOST:PORT` of a process, where known.
    fn address(&self, node: NodeId) -> Option<String>;
    /// How they are dialled.
    fn dialer(&self) -> Dialer {
        Dialer::default()
    }
    /// True for a process that is out for good: nothing that it says is taken.
    fn is_fenced(&self, _node: NodeId) -> bool {
        false
    }

    /// What others are told of this process's own address when it connects to them.
    fn own(&self) -> Option<Whereabouts> {
        None
    }
    /// Another process has said where it is.
    fn learn(&self, _node: NodeId, _at: Whereabouts) {}
}
