//! Derives the result of a consistency check from the replicas' checksums.

use quorate_proto::PeerId;
use quorate_proto::wire::consistency::{CheckReport, CheckedReplica, RepairRequest, StateChecksum};

use crate::members::GroupMember;

/// The result of a consistency check.
#[derive(Clone, Debug, PartialEq)]
pub enum ConsistencyVerdict {
    /// Every replica has the same checksum.
    Consistent,
    /// No difference was found, but some replicas have no checksum.
    Incomplete,
    /// A majority agrees or a repair has a source, and the other replicas must be rebuilt.
    Divergent {
        /// The checksum of the majority or the source.
        majority: StateChecksum,
        /// The replicas with another checksum.
        minority: Vec<PeerId>,
    },
    /// Replicas differ and no checksum has a majority, so no replica may be rebuilt.
    Unresolved,
}

impl ConsistencyVerdict {
    /// All values of [`Self::name`].
    pub const NAMES: [&str; 4] = ["consistent", "incomplete", "divergent", "unresolved"];

    /// Returns its name in output and metrics.
    pub fn name(&self) -> &'static str {
        Self::NAMES[match self {
            Self::Consistent => 0,
            Self::Incomplete => 1,
            Self::Divergent { .. } => 2,
            Self::Unresolved => 3,
        }]
    }

    /// Returns whether the checked keys are disputed from now on, or `None` if that does not change.
    pub fn disputes_keys(&self) -> Option<bool> {
        match self {
            Self::Consistent => Some(false),
            Self::Unresolved => Some(true),
            Self::Incomplete | Self::Divergent { .. } => None,
        }
    }
}

/// Returns the source of a repair, if every replica either equals it, or differs and was saved.
pub fn repair_source(report: &CheckReport, repair: &RepairRequest) -> Option<PeerId> {
    let source = report.replicas.iter().find(|it| it.peer_id == repair.source_peer_id)?;
    let right = source.checksum.filter(|_| source.incoming_voter && source.outgoing_voter)?;
    let is_expendable = |it: &CheckedReplica| {
        it.checksum.is_some_and(|sum| sum == right || repair.saved_peer_ids.contains(&it.peer_id))
    };
    report.replicas.iter().all(is_expendable).then_some(PeerId(source.peer_id))
}

/// Builds a member's row of a report from its checksum, or from the reason why it has none.
pub fn checked_replica(
    member: &GroupMember,
    checksum: Result<StateChecksum, String>,
) -> CheckedReplica {
    CheckedReplica {
        peer_id: member.peer.0,
        node_id: member.node.0,
        incoming_voter: member.is_incoming(),
        outgoing_voter: member.is_outgoing(),
        checksum: checksum.as_ref().ok().copied(),
        error: checksum.err().unwrap_or_default(),
    }
}

/// Derives the verdict from a report.
///
/// A checksum has the majority if a Raft quorum of all voters has it (of both configurations, if
/// the group is in a joint one), and if more replicas have it than have all other checksums
/// together. The second condition keeps a single voter from overruling its learners. A replica
/// without a checksum agrees with no other. If the keys are disputed, only a repair's source counts.
pub fn judge(report: &CheckReport) -> ConsistencyVerdict {
    let replicas = &report.replicas;
    let known = || replicas.iter().filter_map(|it| Some((PeerId(it.peer_id), it.checksum?)));
    let Some((_, first)) = known().next() else { return ConsistencyVerdict::Incomplete };
    // States at different indexes cannot be compared.
    if known().any(|(_, sum)| sum.index != first.index) {
        return ConsistencyVerdict::Incomplete;
    }
    if known().all(|(_, sum)| sum == first) {
        return match known().count() == replicas.len() {
            true => ConsistencyVerdict::Consistent,
            false => ConsistencyVerdict::Incomplete,
        };
    }
    let has_majority = |sum: &StateChecksum| {
        let agreeing = || replicas.iter().filter(|it| it.checksum == Some(*sum));
        let has_quorum = |votes: fn(&&CheckedReplica) -> bool| {
            2 * agreeing().filter(votes).count() > replicas.iter().filter(votes).count()
        };
        has_quorum(|it| it.incoming_voter)
            && has_quorum(|it| it.outgoing_voter)
            && 2 * agreeing().count() > known().count()
    };
    let right = match report.is_disputed {
        true => known().find(|(peer, _)| peer.0 == report.source_peer_id),
        false => known().find(|(_, sum)| has_majority(sum)),
    };
    match right.map(|(_, sum)| sum) {
        Some(majority) => {
            let minority = known().filter(|(_, sum)| *sum != majority).map(|(peer, _)| peer);
            ConsistencyVerdict::Divergent { majority, minority: minority.collect() }
        }
        None => ConsistencyVerdict::Unresolved,
    }
}
