//! Why a region's learner exists, and how that passes through splits and merges
//! (`docs/design/regions.md#learner-purposes`).
//!
//! A split copies the parent's learners to regions that have no records. Each record therefore
//! names the keys that its region had ([`KeySpan`]), by which a new region finds its parent's
//! records, in whatever order and to whichever placement leader the two report.

use quorate_proto::{KeyRange, NodeId, Region, Role};

use super::{Group, MemberIntent, MemberRecord, MemberState, MemberStatus};

/// Why a member is or becomes a learner. A greater purpose is a stronger reason to keep it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LearnerPurpose {
    /// Placement keeps it only to replace a voter, or to provide one that is missing.
    Voter,
    /// Placement added it for a rule that asks for learners.
    Rule,
    /// Nothing is recorded, as after an upgrade or a rebuild of placement. An administrator may
    /// have added it.
    Unknown,
    /// An administrator asked for it.
    Request,
}

impl LearnerPurpose {
    /// Returns the user-visible description.
    pub const fn describe(self) -> &'static str {
        match self {
            LearnerPurpose::Voter => "kept while a voter is needed",
            LearnerPurpose::Rule => "added for a placement rule",
            LearnerPurpose::Unknown => "purpose unknown",
            LearnerPurpose::Request => "kept on request",
        }
    }
}

/// The keys of a region at one epoch version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySpan {
    /// The region's range.
    pub range: KeyRange,
    /// The version of its epoch.
    pub version: u64,
}

impl KeySpan {
    /// Returns a region's current span.
    pub fn of(region: &Region) -> Self {
        Self { range: region.range.clone(), version: region.epoch.version }
    }

    /// Returns whether `region` has taken over some of these keys.
    pub fn precedes(&self, region: &Region) -> bool {
        self.version < region.epoch.version && self.range.overlaps(&region.range)
    }
}

/// Gives the region's span to the records that have none, or one from before a merge. A split
/// narrows no span, because the new regions may not have reported yet.
pub fn record_spans(records: &mut [MemberRecord], region: &Region) {
    let is_outgrown = |span: &KeySpan| span.precedes(region) && !span.range.covers(&region.range);
    for record in records.iter_mut().filter(|it| it.span.as_ref().is_none_or(is_outgrown)) {
        record.span = Some(KeySpan::of(region));
    }
}

/// Creates a record for each learner that has none, from the records of the region that `group` was
/// split from. A move that was running there continues in `group`. `votes_in` tells whether a node
/// now has a voter for some keys of a range.
pub fn inherit(
    group: &Group,
    records: &mut Vec<MemberRecord>,
    parent: &[&MemberRecord],
    votes_in: impl Fn(NodeId, &KeyRange) -> bool,
    now_ms: u64,
) {
    for member in &group.members {
        if records.iter().any(|record| record.node == member.node) {
            continue;
        }
        let original = parent.iter().find(|record| record.node == member.node);
        let record = match (member.role, original) {
            (Role::Learner, Some(original)) => copy(group, member, original, now_ms),
            (Role::Learner, None) => {
                // A promotion ends a record, but so does starting placement on an older copy.
                let known = parent.iter().filter(|it| it.purpose != LearnerPurpose::Unknown);
                let was_promoted =
                    known.flat_map(|it| &it.span).any(|span| votes_in(member.node, &span.range));
                let purpose =
                    if was_promoted { LearnerPurpose::Voter } else { LearnerPurpose::Unknown };
                MemberRecord {
                    purpose,
                    ..MemberRecord::for_existing(group, member, SPARE, MemberState::Syncing, now_ms)
                }
            }
            (Role::DemotingVoter, Some(original)) if original.intent == MemberIntent::Learn => {
                MemberRecord { state: MemberState::Active, ..copy(group, member, original, now_ms) }
            }
            (Role::Voter | Role::IncomingVoter | Role::DemotingVoter, _) => continue,
        };
        if let MemberIntent::Vote { replacing: Some(old) } = record.intent
            && let Some(voter) = group.member_on(old)
        {
            let leave = MemberIntent::Leave { replaced_by: Some(member.node) };
            records.retain(|record| record.node != old);
            records.push(MemberRecord {
                purpose: LearnerPurpose::Voter,
                held: parent.iter().any(|record| record.node == old && record.held),
                ..MemberRecord::for_existing(group, voter, leave, MemberState::Active, now_ms)
            });
        }
        records.push(record);
    }
}

/// Passes the purposes of a merged region's learners on to the region that absorbed it, so that a
/// learner stays for as long as an administrator may want either part.
pub fn absorb(records: &mut [MemberRecord], source: &[MemberRecord], merged: &Region) {
    let stays = |record: &MemberRecord| !matches!(record.intent, MemberIntent::Leave { .. });
    for record in records {
        record.span = Some(KeySpan::of(merged));
        if let Some(other) = source.iter().find(|other| other.node == record.node)
            && stays(other)
            && stays(record)
            && other.purpose > record.purpose.max(LearnerPurpose::Rule)
        {
            (record.purpose, record.is_for_rule) = (other.purpose, other.is_for_rule);
            (record.intent, record.state) = (other.intent, other.state);
        }
    }
}

/// The intent of a learner that is promoted if the group lacks a voter.
pub const SPARE: MemberIntent = MemberIntent::Vote { replacing: None };

/// Adapts the parent's record to the members that the new region has.
fn copy(
    group: &Group,
    member: &MemberStatus,
    original: &MemberRecord,
    now_ms: u64,
) -> MemberRecord {
    let role = |node| group.member_on(node).map(|member| member.role);
    let is_only_learner = group.members.iter().filter(|it| it.role == Role::Learner).count() == 1;
    let (intent, former_intent) = match (original.intent, original.former_intent) {
        (MemberIntent::Learn, _) => (MemberIntent::Learn, None),
        (MemberIntent::Vote { replacing: Some(old) }, former) => match role(old) {
            Some(Role::Voter) => (original.intent, former),
            Some(_) | None => (former.unwrap_or(SPARE), None),
        },
        (MemberIntent::Vote { replacing: None }, _) => (SPARE, None),
        // The parent's learner is being moved, or has been. Without its replacement, this one stays.
        (MemberIntent::Leave { replaced_by: Some(to) }, Some(former)) => match role(to) {
            Some(Role::Learner) => (original.intent, Some(former)),
            Some(_) | None => (former, None),
        },
        (MemberIntent::Leave { .. }, Some(former)) if is_only_learner => (former, None),
        // The replica checker decides whether this region can spare it too.
        (MemberIntent::Leave { .. }, _) if original.purpose == LearnerPurpose::Voter => {
            (SPARE, None)
        }
        (MemberIntent::Leave { .. }, _) => (MemberIntent::Leave { replaced_by: None }, None),
    };
    let is_standby = original.state == MemberState::StandbyLearner && intent == original.intent;
    let state = if is_standby { MemberState::StandbyLearner } else { MemberState::Syncing };
    MemberRecord {
        purpose: original.purpose,
        is_for_rule: original.is_for_rule,
        held: original.held,
        former_intent,
        since_ms: if is_standby { original.since_ms } else { now_ms },
        ..MemberRecord::for_existing(group, member, intent, state, now_ms)
    }
}
