//! Rolls back the pending membership changes of an aborted operator.

use quorate_proto::NodeId;

use super::{MemberIntent, MemberRecord, MemberState};

/// Returns the member records after `operator` is aborted, with `why` as their reason. If the group
/// has not entered the joint configuration, everything is rolled back; otherwise the remaining
/// steps are completed. `votes` returns whether a member votes in either configuration.
pub fn cancel(
    records: &[MemberRecord],
    votes: impl Fn(NodeId) -> bool,
    operator: u64,
    why: &str,
    now_ms: u64,
) -> Vec<MemberRecord> {
    let mut kept = records.to_vec();
    for record in &mut kept {
        // A spare learner that was chosen to replace a voter becomes a spare again.
        if let MemberIntent::Vote { replacing: Some(old) } = record.intent
            && record.operator != operator
            && records.iter().any(|other| other.node == old && other.operator == operator)
            && !votes(record.node)
        {
            record.intent = MemberIntent::Vote { replacing: None };
            record.enter(MemberState::StandbyLearner, why, now_ms);
        }
        if record.operator != operator {
            continue;
        }
        record.operator = 0;
        if let Some(former) = record.former_intent.take()
            && !votes(record.node)
        {
            record.intent = former;
            let state = match former {
                MemberIntent::Learn => MemberState::KeepAsLearner,
                MemberIntent::Vote { .. } | MemberIntent::Leave { .. } => {
                    MemberState::StandbyLearner
                }
            };
            record.enter(state, why, now_ms);
            continue;
        }
        match (record.intent, record.state) {
            // Remove a new learner. Keep its record, in case a delayed `AddLearner` still applies.
            (MemberIntent::Vote { .. } | MemberIntent::Learn, MemberState::Joining { .. }) => {
                record.intent = MemberIntent::Leave { replaced_by: None };
                record.enter(MemberState::Removed, why, now_ms);
            }
            (MemberIntent::Vote { .. } | MemberIntent::Learn, _) if !votes(record.node) => {
                record.intent = MemberIntent::Leave { replaced_by: None };
                why.clone_into(&mut record.reason);
            }
            // The member was already demoted, so complete its removal.
            (MemberIntent::Leave { .. }, _) if !votes(record.node) => {
                record.intent = MemberIntent::Leave { replaced_by: None };
            }
            // A voter remains a voter.
            (MemberIntent::Vote { .. } | MemberIntent::Learn | MemberIntent::Leave { .. }, _) => {
                record.intent = MemberIntent::Vote { replacing: None };
                record.enter(MemberState::Active, why, now_ms);
            }
        }
    }
    kept.retain(|record| {
        record.state != MemberState::Active || !matches!(record.intent, MemberIntent::Vote { .. })
    });
    kept
}
