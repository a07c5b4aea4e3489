//! Store liveness: node-level heartbeats that advance the closed timestamps of quiescent groups.
//!
//! A quiescent group sends no messages, so its leader's node covers it with every liveness
//! heartbeat. The absence of messages does not prove that there is no other leader, so a heartbeat
//! counts only once a quorum has confirmed it:
//!
//! 1. The leader's node reads placement's clock, then the digest of the quiescent groups that it
//!    leads (see [`QuiescentGroups`]). It remembers the time and sends the digest with a heartbeat.
//! 2. If the receiver's own digest is equal, all these groups were quiescent there, under that
//!    leader and in the same terms, after the heartbeat was sent. It confirms this in its next one.
//! 3. Once the nodes of a quorum of a group's voters have confirmed heartbeats sent at time `t` or
//!    later, no other leader was elected by `t`: one of them would have voted in a later term. So
//!    the quiescent replicas have every write up to `t`.
//! 4. The leader's node includes each node's latest confirmed time in its heartbeats. A replica
//!    whose digest matches such a heartbeat computes `t` over its group's voters.
//!
//! After a group wakes up, its last result stays valid until a newer heartbeat replaces it.
//!
//! The protocol compares only placement's clock, and does not rely on the vote promise.
//!
//! Heartbeats go to nodes that share a group with this one, and to nodes whose own heartbeats claim
//! so. A node that was down when its first replica was added has no groups, and the other members
//! stay quiescent until they receive its heartbeat.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_proto::NodeId;
use quorate_proto::wire::peer::{Beat, Vouch};

use crate::quiescence::QuiescentGroups;
use crate::time::Instant;
use crate::view::Quiesced;

/// Interval between liveness heartbeats.
pub const BEAT: Duration = Duration::from_millis(100);
/// Heartbeats stop if a worker makes no progress for this long. It is blocked on the disk or hung,
/// so the groups that it leads must not appear alive.
pub const STALL: Duration = Duration::from_millis(300);
/// How long heartbeats are sent to a node after it announced quiescent groups with a member here.
const ANSWERED: Duration = Duration::from_secs(2);
/// Number of sent heartbeats for which a confirmation is still accepted.
const KEPT: usize = 128;

/// The confirmed quiescence times for the groups that one node leads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vouched {
    /// For each node, the time by placement's clock (ms) up to which the leader's quiescent groups
    /// are known to have been quiescent there.
    pub times: Vec<(NodeId, u64)>,
    /// When this was received, by the local clock.
    pub heard: Instant,
}

/// Builds liveness heartbeats and tracks their confirmations.
#[derive(Debug)]
pub struct StoreLiveness {
    me: NodeId,
    incarnation: u64,
    sequence: u64,
    /// Sent heartbeats: sequence, placement's time just before, comparison round.
    sent: VecDeque<(u64, u64, u64)>,
    /// Our latest heartbeat that each node has confirmed: placement's time, comparison round, and
    /// when the confirmation arrived.
    confirmed: BTreeMap<NodeId, (u64, u64, Instant)>,
    /// Each node's latest heartbeat that we confirm: incarnation, sequence.
    confirms: BTreeMap<NodeId, (u64, u64)>,
    /// Each node's latest heartbeat with a matching digest: comparison round, contents.
    heard: BTreeMap<NodeId, (u64, Vouched)>,
    /// When each node last announced quiescent groups with a member here.
    told: BTreeMap<NodeId, Instant>,
}

impl StoreLiveness {
    /// Creates the state of node `me`. `incarnation` is sent in its heartbeats.
    pub fn new(me: NodeId, incarnation: u64) -> Self {
        Self {
            me,
            incarnation,
            sequence: 0,
            sent: VecDeque::new(),
            confirmed: BTreeMap::new(),
            confirms: BTreeMap::new(),
            heard: BTreeMap::new(),
            told: BTreeMap::new(),
        }
    }

    /// Returns one heartbeat for each node in `to`, and for each node that expects one from here.
    /// `time_ms` is a lower bound on placement's clock, read before this call, or 0 if unknown.
    pub fn beats(
        &mut self,
        to: &[NodeId],
        time_ms: u64,
        now: Instant,
        quiescent: &QuiescentGroups,
    ) -> Vec<(NodeId, Beat)> {
        self.sequence += 1;
        self.told.retain(|_, at| now.since(*at) < ANSWERED);
        let to: BTreeSet<NodeId> = to.iter().chain(self.told.keys()).copied().collect();
        let round = quiescent.round();
        let led: Vec<u64> = to.iter().map(|node| quiescent.led(*node)).collect();
        // A group that woke up meanwhile may be missing from the digests, so claim no time.
        let time_ms = if quiescent.is_undisturbed(round) { time_ms } else { 0 };
        if self.sent.len() == KEPT {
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
        let beat = |(node, quiescent): (NodeId, u64)| {
            let (echo_incarnation, echo_sequence) =
                self.confirms.get(&node).copied().unwrap_or_default();
            let beat = Beat {
                incarnation: self.incarnation,
                sequence: self.sequence,
                sleepers: quiescent,
                echo_incarnation,
                echo_sequence,
                vouches: vouches.clone(),
                ..Beat::default()
            };
            (node, beat)
        };
        to.into_iter().zip(led).map(beat).collect()
    }

    /// Handles a heartbeat from another node.
    pub fn heard(&mut self, from: NodeId, beat: &Beat, now: Instant, quiescent: &QuiescentGroups) {
        if beat.echo_incarnation == self.incarnation
            && let Some((_, time_ms, round)) =
                self.sent.iter().find(|(sequence, _, _)| *sequence == beat.echo_sequence)
            && *time_ms > 0
        {
            self.confirmed.insert(from, (*time_ms, *round, now));
        }
        match beat.sleepers {
            0 => self.told.remove(&from),
            _ => self.told.insert(from, now),
        };
        let round = quiescent.round();
        let is_equal = quiescent.followed(from) == beat.sleepers;
        quiescent.compared(from, is_equal, now);
        // A group that woke up meanwhile may be missing from the digest; await the next heartbeat.
        if !is_equal || !quiescent.is_undisturbed(round) {
            return;
        }
        self.confirms.insert(from, (beat.incarnation, beat.sequence));
        let times = beat.vouches.iter().map(|vouch| (NodeId(vouch.node), vouch.time_ms));
        self.heard.insert(from, (round, Vouched { times: times.collect(), heard: now }));
    }

    /// Returns the confirmed times that apply to a local group with this period of quiescence.
    pub fn vouched(&self, quiesced: Quiesced) -> Option<Vouched> {
        if quiesced.leader != self.me {
            let (round, vouched) = self.heard.get(&quiesced.leader)?;
            return quiesced.was_seen_by(*round).then(|| vouched.clone());
        }
        let seen = self.confirmed.iter().filter(|(_, (_, round, _))| quiesced.was_seen_by(*round));
        let times: Vec<(NodeId, u64)> = seen.map(|(node, (time, _, _))| (*node, *time)).collect();
        let heard = self.confirmed.get(&self.me).map(|(_, _, heard)| *heard)?;
        Some(Vouched { times, heard })
    }
}

/// Returns the time up to which a quorum of `voters` is known to have been quiescent, or 0.
pub fn agreed(times: &[(NodeId, u64)], voters: &[NodeId]) -> u64 {
    let of = |voter: &NodeId| times.iter().find(|(node, _)| node == voter).map_or(0, |(_, t)| *t);
    let mut known: Vec<u64> = voters.iter().map(of).collect();
    known.sort_unstable_by(|a, b| b.cmp(a));
    known.get(voters.len() / 2).copied().unwrap_or(0)
}

#[cfg(test)]
#[path = "liveness_tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
