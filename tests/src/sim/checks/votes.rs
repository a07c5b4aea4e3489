//! Who has answered a leader and is restarted grants no pre-vote for a while: the leader's lease rests on
//! that.
//!
//! Two leaders show it only where the lease is in use, and the election ends in time.

use std::collections::BTreeMap;

use quorate_consensus::time::Instant;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::Envelope;
use raft::eraftpb::MessageType;

use super::Checks;
use crate::sim::agenda::MS;

/// By process and group: in which life it last answered a leader, and when by its own clock.
#[derive(Debug, Default)]
pub(super) struct Answers(BTreeMap<(NodeId, u64), (u64, Instant)>);

impl Checks {
    /// A message leaves. Within one life a promise counts from the leader's message, which is not known here.
    pub(crate) fn keeps_promise(
        &mut self,
        (node, life): (NodeId, u64),
        message: &Envelope,
        (now, promise_ms): (Instant, u64),
    ) {
        let is = |kind: MessageType| message.kind == kind as u32 && !message.reject;
        let group = message.group;
        if is(MessageType::MsgHeartbeatResponse) || is(MessageType::MsgAppendResponse) {
            self.answers.0.insert((node, group), (life, now));
        } else if is(MessageType::MsgRequestPreVoteResponse)
            && let Some(&(then, at)) = self.answers.0.get(&(node, group))
            && then < life
            && now.0 < at.0 + promise_ms * MS
        {
            let after = now.since(at);
            self.fail(|| {
                format!("{node} would vote in r{group}, {after:?} after it answered a leader")
            });
        }
    }
}
