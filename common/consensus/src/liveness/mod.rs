//! Store liveness: node-level heartbeats that advance the closed timestamps of quiescent groups.
//!
//! A quiescent group sends no messages, so the liveness heartbeats of its leader's node replace its
//! Raft heartbeats. The absence of messages does not prove that there is no other leader, so a
//! heartbeat counts only once a quorum has confirmed it:
//!
//! 1. The leader's node reads placement's clock, then the digest of the quiescent groups that it
//!    leads (see [`QuiescentGroups`]). It remembers the time and sends the digest with a heartbeat.
//! 2. If the receiver's own digest is equal, all these groups were quiescent there, under that
//!    leader and in the same terms, after the heartbeat was sent. The receiver confirms this in its
//!    next heartbeat.
//! 3. Once the nodes of a quorum of a group's voters have confirmed heartbeats sent at time `t` or
//!    later, no other leader was elected by `t`. Quorums intersect, so an election would have moved
//!    one of those voters to a later term, and its digest would not have matched. So the quiescent
//!    replicas have every write up to `t`.
//! 4. The leader's node includes each node's latest confirmed time in its heartbeats. A replica
//!    whose digest matches such a heartbeat computes `t` over its group's voters.
//!
//! After a group wakes up, its last `t` stays valid until a newer heartbeat replaces it.
//!
//! All these times come from placement's clock. The protocol does not rely on the vote promise (a
//! follower grants no vote shortly after leader contact). The same heartbeats also carry leases,
//! which do rely on it (see [`StoreSupport`]).
//!
//! Heartbeats go to nodes that share a group with this one, and to nodes whose heartbeats announce
//! a group with a member here. The latter is needed by a node whose first replica was added while
//! it was down or cut off from the leader. It has no groups, and until the other members receive
//! its heartbeat, they stay quiescent and cannot tell which of them reach it ([`LinkMonitor`]).
//!
//! The submodules hold what the heartbeats carry or measure: the digests ([`quiescence`]), leases
//! ([`support`]), the state of links ([`connectivity`]), write [`pressure`], and which nodes are
//! alive (`nodes`). [`pacing`] slows down the heartbeats of idle pairs of nodes.

pub mod connectivity;
pub(crate) mod nodes;
pub mod pacing;
pub mod pressure;
pub mod quiescence;
pub mod support;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::{Beat, Vouch};
use quorate_proto::wire::placement::LateHeartbeats;

use crate::options::RaftOptions;
use crate::time::Instant;
use connectivity::{LinkMonitor, PADDING_INTERVAL, padding};
use pacing::{HeartbeatOutcome, Pacer, RESTING_ROUNDS, SharedPacing};
use quiescence::{QuiescentGroups, QuiescentPeriod};
use support::StoreSupport;

/// Interval between rounds of liveness heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Heartbeats stop if a worker begins no turn (one pass over its queued input) for this long. The
/// worker or its disk is then hung, so the groups that it leads must not appear alive.
pub const STALL_TIMEOUT: Duration = Duration::from_millis(300);
/// How long heartbeats are sent to a node after it announced a group with a member here.
const HEARTBEAT_REPLY_WINDOW: Duration = Duration::from_secs(2);
/// Number of sent heartbeats for which a confirmation is still accepted.
const MAX_UNCONFIRMED: usize = 128;

/// The confirmed quiescence times for the groups that one node leads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuiescenceProof {
    /// For each node, the time by placement's clock (ms) up to which the leader's quiescent groups
    /// are known to have been quiescent there.
    pub times: Vec<(NodeId, u64)>,
    /// When this was received, by the local clock.
    pub received_at: Instant,
}

/// Builds liveness heartbeats and tracks their confirmations.
#[derive(Debug)]
pub struct StoreLiveness {
    me: NodeId,
    incarnation: u64,
    sequence: u64,
    support: Arc<StoreSupport>,
    links: LinkMonitor,
    pacer: Pacer,
    /// Sent heartbeats, as (sequence, placement's time just before sending, comparison round). A
    /// *comparison round* numbers one read of the local digests ([`QuiescentGroups::begin_round`]),
    /// so that a group can determine whether it was quiescent during that read.
    sent: VecDeque<(u64, u64, u64)>,
    /// Our latest heartbeat that each node has confirmed: placement's time, comparison round, and
    /// when the confirmation arrived.
    confirmed: BTreeMap<NodeId, (u64, u64, Instant)>,
    /// Each node's latest heartbeat that we confirm: incarnation, sequence.
    to_confirm: BTreeMap<NodeId, (u64, u64)>,
    /// Each node's latest heartbeat with a matching digest: comparison round, contents.
    received: BTreeMap<NodeId, (u64, QuiescenceProof)>,
    /// When each node last announced a group with a member here.
    last_announced: BTreeMap<NodeId, Instant>,
}

impl StoreLiveness {
    /// Creates the state of node `me`. `incarnation` is sent in its heartbeats. `support` must be
    /// shared with all workers of the node.
    pub fn new(me: NodeId, incarnation: u64, support: Arc<StoreSupport>) -> Self {
        Self {
            me,
            incarnation,
            sequence: 0,
            links: LinkMonitor::new(support.vote_promise()),
            pacer: Pacer::new(me),
            support,
            sent: VecDeque::new(),
            confirmed: BTreeMap::new(),
            to_confirm: BTreeMap::new(),
            received: BTreeMap::new(),
            last_announced: BTreeMap::new(),
        }
    }

    /// Returns the monitor of this node's links.
    pub fn links(&mut self) -> &mut LinkMonitor {
        &mut self.links
    }

    /// Returns how often the network has lost or delayed each neighbour's heartbeats.
    pub fn late_heartbeats(&self) -> Vec<LateHeartbeats> {
        self.links.late_heartbeats()
    }

    /// Lets idle pairs rest while this node has more than `full_rate_neighbours` neighbours. The
    /// result must be shared with all workers of the node.
    pub fn allow_rest(
        &mut self,
        options: &RaftOptions,
        full_rate_neighbours: usize,
    ) -> SharedPacing {
        self.pacer.allow_rest(options, full_rate_neighbours)
    }

    /// Returns true if the connections to `node` need no keepalive of their own, because the pair
    /// rests or, in a large cluster, shares no group.
    pub fn is_quiet(&self, node: NodeId) -> bool {
        self.pacer.is_quiet(node)
    }

    /// Returns a round of heartbeats: one for each neighbour, and for each node that expects one
    /// from here. Most rounds skip the pairs that rest.
    /// `time_ms` is a lower bound on placement's clock, read before this call, or 0 if unknown.
    pub fn heartbeats(
        &mut self,
        neighbours: &[NodeId],
        time_ms: u64,
        now: Instant,
        quiescent: &QuiescentGroups,
    ) -> Vec<(NodeId, Beat)> {
        self.sequence += 1;
        self.support.record_send(self.sequence, now);
        self.last_announced.retain(|_, at| now.since(*at) < HEARTBEAT_REPLY_WINDOW);
        let neighbours: BTreeSet<NodeId> = neighbours.iter().copied().collect();
        let mut to: BTreeSet<NodeId> =
            neighbours.iter().chain(self.last_announced.keys()).copied().collect();
        self.pacer.begin_round(&to, &neighbours, &mut self.links, &self.support, now);
        let has_news = self.links.publish(self.me, &to, now);
        if !has_news && !self.sequence.is_multiple_of(RESTING_ROUNDS) {
            to.retain(|node| !self.pacer.is_at_rest(*node));
        }
        let round = quiescent.begin_round();
        let digests: Vec<u64> = to.iter().map(|node| quiescent.leader_digest(*node)).collect();
        // A group that woke up meanwhile may be missing from the digests, so treat the time as
        // unknown.
        let time_ms = if quiescent.is_undisturbed(round) { time_ms } else { 0 };
        if self.sent.len() == MAX_UNCONFIRMED {
            self.sent.pop_front();
        }
        self.sent.push_back((self.sequence, time_ms, round));
        if time_ms > 0 {
            self.confirmed.insert(self.me, (time_ms, round, now));
        }
        let vouch = |(node, (time_ms, _, _)): (&NodeId, &(u64, u64, Instant))| Vouch {
            node: node.0,
            time_ms: *time_ms,
        };
        let vouches: Vec<Vouch> = self.confirmed.iter().map(vouch).collect();
        let heartbeat = |(node, digest): (NodeId, u64)| {
            let (echo_incarnation, echo_sequence) =
                self.to_confirm.get(&node).copied().unwrap_or_default();
            // Neighbours take turns to get padding, which avoids a burst.
            let turn = self.sequence / if self.pacer.is_at_rest(node) { RESTING_ROUNDS } else { 1 };
            let is_padded = turn % PADDING_INTERVAL == node.0 % PADDING_INTERVAL;
            // On the wire, `sleepers` is the digest and `echo_*` names the heartbeat that we
            // confirm. `vouches` has the confirmed times, which only the groups in a digest need.
            let mut heartbeat = Beat {
                incarnation: self.incarnation,
                sequence: self.sequence,
                sleepers: digest,
                echo_incarnation,
                echo_sequence,
                vouches: if digest == 0 { Vec::new() } else { vouches.clone() },
                support: Some(self.support.echo(node)),
                wants_reply: neighbours.contains(&node),
                padding: if is_padded { padding() } else { Bytes::new() },
                pace: self.pacer.announce(node, now),
                ..Beat::default()
            };
            self.links.attach(node, &mut heartbeat, now);
            (node, heartbeat)
        };
        to.into_iter().zip(digests).map(heartbeat).collect()
    }

    /// Handles a heartbeat from another node.
    pub fn on_heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: &Beat,
        now: Instant,
        quiescent: &QuiescentGroups,
    ) -> HeartbeatOutcome {
        let outcome = self.pacer.on_heartbeat(from, heartbeat, now);
        self.support.on_heartbeat(from, heartbeat, now);
        self.links.on_heartbeat(from, heartbeat, now);
        if heartbeat.echo_incarnation == self.incarnation
            && let Some((_, time_ms, round)) =
                self.sent.iter().find(|(sequence, _, _)| *sequence == heartbeat.echo_sequence)
            && *time_ms > 0
        {
            self.confirmed.insert(from, (*time_ms, *round, now));
        }
        match heartbeat.wants_reply || heartbeat.sleepers != 0 {
            false => self.last_announced.remove(&from),
            true => self.last_announced.insert(from, now),
        };
        let round = quiescent.begin_round();
        let is_equal = quiescent.follower_digest(from) == heartbeat.sleepers;
        quiescent.record_comparison(from, is_equal, now);
        // A group that woke up meanwhile may be missing from the digest; await the next heartbeat.
        if !is_equal || !quiescent.is_undisturbed(round) {
            return outcome;
        }
        self.to_confirm.insert(from, (heartbeat.incarnation, heartbeat.sequence));
        let times = heartbeat.vouches.iter().map(|vouch| (NodeId(vouch.node), vouch.time_ms));
        self.received
            .insert(from, (round, QuiescenceProof { times: times.collect(), received_at: now }));
        outcome
    }

    /// Returns the confirmed times that apply to a local group with this period of quiescence.
    /// A call counts as a stale read, which keeps the leader's node at the full rate for a while.
    pub fn proof(&self, period: QuiescentPeriod) -> Option<QuiescenceProof> {
        self.pacer.record_stale_read(period.leader);
        if period.leader != self.me {
            let (round, proof) = self.received.get(&period.leader)?;
            return period.covers_round(*round).then(|| proof.clone());
        }
        let seen = self.confirmed.iter().filter(|(_, (_, round, _))| period.covers_round(*round));
        let times: Vec<(NodeId, u64)> = seen.map(|(node, (time, _, _))| (*node, *time)).collect();
        let received = self.confirmed.get(&self.me).map(|(_, _, received)| *received)?;
        Some(QuiescenceProof { times, received_at: received })
    }
}

/// Returns the time up to which a quorum of `voters` is known to have been quiescent, or 0.
pub fn quorum_time(times: &[(NodeId, u64)], voters: &[NodeId]) -> u64 {
    let time_of =
        |voter: &NodeId| times.iter().find(|(node, _)| node == voter).map_or(0, |(_, t)| *t);
    let mut known: Vec<u64> = voters.iter().map(time_of).collect();
    known.sort_unstable_by(|a, b| b.cmp(a));
    known.get(voters.len() / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests;
