//! Checks the *vote promise* across restarts: after responding to a leader, a peer must grant no
//! pre-vote for `vote_promise_ms`. The leader lease depends on this.
//!
//! The messages themselves are checked, because a violation rarely shows as two leaders: that needs
//! an election to finish while the lease is in use.

use std::collections::BTreeMap;

use quorate_consensus::time::Instant;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::Envelope;
use raft::eraftpb::MessageType;

use super::Checks;
use crate::event_queue::MS;

/// The incarnation (the process's run number) and local time of the last response to a leader, by
/// process and group.
#[derive(Debug, Default)]
pub(super) struct LeaderResponses(BTreeMap<(NodeId, u64), (u64, Instant)>);

impl Checks {
    /// Checks an outgoing message. Only promises made before a restart are checked: without a
    /// restart, the promise counts from the leader's message, whose arrival time is not known here.
    pub(crate) fn check_vote_promise(
        &mut self,
        (node, run_number): (NodeId, u64),
        message: &Envelope,
        (now, promise_ms): (Instant, u64),
    ) {
        let is_accepting = |kind: MessageType| message.kind == kind as u32 && !message.reject;
        let group = message.group;
        if is_accepting(MessageType::MsgHeartbeatResponse)
            || is_accepting(MessageType::MsgAppendResponse)
        {
            self.vote_responses.0.insert((node, group), (run_number, now));
        } else if is_accepting(MessageType::MsgRequestPreVoteResponse)
            && let Some(&(response_run, at)) = self.vote_responses.0.get(&(node, group))
            && response_run < run_number
            && now.0 < at.0 + promise_ms * MS
        {
            let after = now.since(at);
            self.fail(|| {
                format!("{node} granted a pre-vote in r{group}, {after:?} after acking a leader")
            });
        }
    }
}
