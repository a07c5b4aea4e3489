//! The state of a Raft group as reported by its leader, from which membership changes are planned.

use quorate_consensus::view::unapplied;
use quorate_proto::phrase;
use quorate_proto::phrase::{Phrase, Subject};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role};

use crate::core::cluster::labels::Isolation;

/// A member of the applied configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The node that hosts it.
    pub node: NodeId,
    /// Its peer id.
    pub peer: PeerId,
    /// Its current Raft role.
    pub role: Role,
    /// The last index known to be durable on the member. `None` if the leader did not report it:
    /// the member is up to date or has never responded (see `silent_ms`).
    pub matched: Option<LogIndex>,
    /// The member's last reported applied index. `None` if it runs a version that reports none; in
    /// that case only its log is considered.
    pub applied: Option<LogIndex>,
    /// The bytes sent and the total bytes of a snapshot in flight to the member.
    pub snapshot_progress: Option<(u64, u64)>,
    /// A counter that changes whenever the queue in which its snapshot waits advances.
    pub queue_progress: u64,
    /// Time since its last contact with the group's leader or with placement, whichever is longer.
    pub silent_ms: u64,
    /// Whether it counts towards a quorum now: its process is alive and the leader can reach it.
    pub alive: bool,
    /// Whether it is a suitable leader: alive, caught up and not stopping.
    pub can_lead: bool,
    /// Whether broken links make it a worse leader than the current one.
    pub poorly_connected: bool,
    /// Whether its process is leaving the cluster, which makes it a poor leader transfer target.
    pub is_leaving: bool,
    /// Whether its store's disk is full, or the placement rules allow no voter there.
    pub is_misplaced: bool,
    /// Whether the placement rules of all the group's keys allow a voter on its store.
    pub may_vote: bool,
    /// Whether its store is slow, failing or drained.
    pub is_avoided: bool,
    /// Number of groups that its process leads or is about to lead. Transfers prefer a low count.
    pub leader_count: usize,
    /// Its store's number of replicas for the size of the disk, if a checker removes a pair of
    /// voters. Otherwise 0.
    pub replica_count: u64,
    /// Its store's label at each level of `placement.levels`, widest first; empty where it has none.
    /// A placement member has one level, its host.
    pub domain: Vec<String>,
}

impl MemberStatus {
    /// Returns how well failure domains separate this member from `others`.
    pub(super) fn isolation<'a>(&self, others: impl Iterator<Item = &'a Self>) -> Isolation {
        Isolation::of_pairs(others.filter_map(|other| {
            let mut labels = self.domain.iter().zip(&other.domain);
            labels.position(|(a, b)| !a.is_empty() && !b.is_empty() && a != b)
        }))
    }
}

/// A Raft group's applied configuration and replication progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The region id; 0 for the placement group.
    pub id: RegionId,
    /// The version of its configuration.
    pub conf_ver: u64,
    /// Its leader, if one is known and sends reports to placement.
    pub leader: Option<PeerId>,
    /// The last index in the leader's log; 0 if not reported.
    pub last_index: LogIndex,
    /// The commit index from the same report.
    pub committed: LogIndex,
    /// The required number of voters.
    pub target_voters: usize,
    /// All voters and learners.
    pub members: Vec<MemberStatus>,
}

impl Group {
    /// Returns the member on `node`.
    pub fn member_on(&self, node: NodeId) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.node == node)
    }

    /// Returns whether the member on `node` votes in the outgoing or the incoming configuration.
    pub fn votes(&self, node: NodeId) -> bool {
        self.member_on(node).is_some_and(|member| member.role != Role::Learner)
    }

    /// Returns the member with this peer id.
    pub fn peer(&self, peer: PeerId) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.peer == peer)
    }

    /// Returns how many committed entries the member has not applied; 0 if it does not report that.
    pub fn unapplied(&self, member: &MemberStatus) -> u64 {
        unapplied(self.committed, member.applied)
    }

    /// Describes the member's apply lag if it exceeds `max` entries.
    pub fn apply_lag(&self, member: &MemberStatus, max: u64) -> Option<String> {
        let unapplied = self.unapplied(member);
        (unapplied > max)
            .then(|| format!("has the log but is {unapplied} entries behind in applying"))
    }

    /// Returns the member that is the leader.
    pub fn leader_member(&self) -> Option<&MemberStatus> {
        self.leader.and_then(|leader| self.peer(leader))
    }

    /// Returns whether the group is in a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.members.iter().any(|member| match member.role {
            Role::IncomingVoter | Role::DemotingVoter => true,
            Role::Voter | Role::Learner => false,
        })
    }

    /// Iterates over the voters of the incoming configuration.
    pub fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| match member.role {
            Role::Voter | Role::IncomingVoter => true,
            Role::Learner | Role::DemotingVoter => false,
        })
    }

    /// Iterates over the voters of the outgoing configuration.
    pub fn outgoing(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| match member.role {
            Role::Voter | Role::DemotingVoter => true,
            Role::Learner | Role::IncomingVoter => false,
        })
    }

    /// Returns a node's display name (see [`name`]).
    pub fn name(&self, node: NodeId) -> String {
        name(self.id, node)
    }

    /// Returns a node's name qualified by this group: `r7 s4`, `placement-4`.
    pub fn qualified_name(&self, node: NodeId) -> Phrase {
        qualified_names(self.id, [node])
    }

    /// Joins the names of nodes that change together: `s4+s5`.
    pub fn names(&self, nodes: impl IntoIterator<Item = NodeId>) -> String {
        names(self.id, nodes).text
    }

    /// Returns the group's display name.
    pub fn title(&self) -> String {
        title(self.id)
    }
}

/// Returns a node's display name: `s4` in a region, `placement-4` in the placement group.
pub fn name(group: RegionId, node: NodeId) -> String {
    subject(group, node).to_string()
}

/// Returns the store or the placement member that is a node of this group.
pub(super) fn subject(group: RegionId, node: NodeId) -> Subject {
    Subject::new(group == RegionId(0), node.0)
}

fn names(group: RegionId, nodes: impl IntoIterator<Item = NodeId>) -> Phrase {
    Phrase::join(nodes.into_iter().map(|node| subject(group, node)), "+")
}

/// Returns the names of nodes, qualified by their group: `r7 s4+s5`, `placement-4+placement-5`.
pub(super) fn qualified_names(group: RegionId, nodes: impl IntoIterator<Item = NodeId>) -> Phrase {
    match group {
        RegionId(0) => names(group, nodes),
        RegionId(_) => phrase![group, " ", names(group, nodes)],
    }
}

/// Returns a group's display name.
pub fn title(group: RegionId) -> String {
    match group {
        RegionId(0) => "placement".to_owned(),
        region @ RegionId(_) => region.to_string(),
    }
}
