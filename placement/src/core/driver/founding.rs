//! Tells the founding of a cluster from the restart of its first member with an empty disk.
//!
//! A sole initial member has no peers to ask, but the *survivors* of an existing cluster keep
//! calling its address. It therefore listens before it founds a cluster. Survivors may be down or
//! cut off at that moment, so it also gives up a cluster that it has just founded.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::identity::Recipient;

use crate::core::leader::Leader;
use crate::core::replicated::state::ClusterState;

/// How long after the founding a survivor's call stops the member. An established cluster must not
/// be stopped by the remains of an abandoned one.
pub const PROBATION: Duration = Duration::from_secs(10 * 60);

const RAFT: &str = "/quorate.peer.Peer/Stream";
const CLOCK: &str = "/quorate.placement.Clock/ReadWall";
const WITNESS: &str = "/quorate.placement.Witness/Observe";
const MEMBERSHIP_CHECK: &str = "/quorate.placement.Placement/JoinPlacement";

/// Returns how long to listen for survivors. They redial every 200 ms, but across a network an
/// attempt may first have to time out, which takes a second.
pub const fn listening_time(is_loopback: bool) -> Duration {
    Duration::from_millis(if is_loopback { 300 } else { 1_200 })
}

/// Returns the addresses of the silent nodes without a seat, which Raft does not call.
pub fn silent_nodes(leader: &Leader, state: &ClusterState, now: Instant) -> Vec<String> {
    let (covered, mut silent): (Vec<_>, Vec<_>) = state.nodes().values().partition(|node| {
        leader.stores().is_alive(node.store, now) || state.seat_of(node.store).is_some()
    });
    silent.retain(|node| {
        state.stores().get(&node.store).is_some_and(|store| !store.persisted_state.is_gone())
            && covered.iter().all(|other| other.address != node.address)
    });
    silent.into_iter().map(|node| node.address.clone()).collect()
}

/// The progress of a member that has started alone with an empty data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Founding {
    /// It has not founded a cluster yet.
    Listening,
    /// It founded a cluster at this time.
    Founded(Instant),
}

/// An authorized call that a founding member has received.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedCall<'a> {
    /// The path of the RPC.
    pub path: &'a str,
    /// The process for which it is meant, if it names one.
    pub recipient: Option<Recipient>,
    /// Whether the caller dialed the address that this member advertises.
    pub is_to_own_address: bool,
}

impl Founding {
    /// Returns whether a call shows that an existing cluster has a member at this address. Clients
    /// and joining processes prove nothing. `cluster_id` is this member's own, or 0.
    pub fn is_survivor(self, call: ReceivedCall<'_>, cluster_id: u64, now: Instant) -> bool {
        let is_foreign = call.recipient.is_some_and(|it| ![0, cluster_id].contains(&it.cluster_id));
        match self {
            Self::Listening => {
                matches!(call.path, RAFT | CLOCK | WITNESS)
                    || (call.path == MEMBERSHIP_CHECK && is_foreign)
            }
            // These calls name a recipient only if they go to a recorded member. A process with a
            // mistyped address, or with a stale DNS record, must not stop a cluster.
            Self::Founded(at) => {
                matches!(call.path, CLOCK | WITNESS)
                    && is_foreign
                    && call.is_to_own_address
                    && now.since(at) < PROBATION
            }
        }
    }
}
