//! Detects the loss of a group's quorum, as opposed to an ordinary election.
//!
//! Raft cannot distinguish the two, because neither has a leader. So this module also checks the
//! liveness heartbeats of the voters' nodes, and counts only outages that outlast any election.
//! Requests then fail immediately with an explanation instead of timing out.
//!
//! Safety does not depend on the result. It can be wrong briefly, if this process was paused and
//! has not yet read the heartbeats that arrived meanwhile. The client then retries.

use quorate_proto::NodeId;

use super::progress::LEADER_TIMEOUT;
use super::{GroupContext, RaftGroup};
use crate::multi_raft::GroupMember;
use crate::view::LostQuorum;

/// Consecutive ticks before a loss is published. By then a paused process has drained its mailbox.
const CONFIRM_TICKS: u32 = 3;

impl<T> RaftGroup<T> {
    /// Publishes whether the quorum is lost. Called once per tick.
    pub(super) fn publish_quorum(&mut self, context: &GroupContext<'_>) {
        let lost = self.without_quorum(context);
        if lost.is_none() {
            if std::mem::take(&mut self.lost_ticks) >= CONFIRM_TICKS {
                self.view.set_lost_quorum(None);
            }
            return;
        }
        self.lost_ticks = self.lost_ticks.saturating_add(1);
        if self.lost_ticks >= CONFIRM_TICKS {
            self.view.set_lost_quorum(lost);
        }
    }

    /// Returns the details if the quorum is lost: there was no contact with a leader or with a
    /// majority for longer than any election takes.
    pub(super) fn without_quorum(&self, context: &GroupContext<'_>) -> Option<LostQuorum> {
        if context.nodes.are_all_alive() {
            return None;
        }
        let since = self.leader_contact.unwrap_or(self.opened);
        if !self.is_leader() && context.now.since(since) < LEADER_TIMEOUT {
            return None;
        }
        self.lacks_majority(GroupMember::is_incoming, context)
            .or_else(|| self.lacks_majority(GroupMember::is_outgoing, context))
    }

    fn lacks_majority(
        &self,
        votes: fn(&GroupMember) -> bool,
        context: &GroupContext<'_>,
    ) -> Option<LostQuorum> {
        let is_unresponsive = |node: NodeId| {
            context.nodes.is_down(node)
                && context
                    .nodes
                    .last_heartbeat(node)
                    .is_none_or(|last| context.now.since(last) >= LEADER_TIMEOUT)
        };
        let voters = self.members.iter().filter(|member| votes(member));
        let others = voters.clone().filter(|member| member.peer != self.peer);
        let silent: Vec<NodeId> =
            others.map(|member| member.node).filter(|node| is_unresponsive(*node)).collect();
        let voters = voters.count();
        (voters > 0 && silent.len() * 2 >= voters)
            .then_some(LostQuorum { voters, unreachable: silent })
    }
}
