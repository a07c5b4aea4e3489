//! Validates a requested membership change and turns it into `MemberRecord`s, which track each
//! member that is being added, removed, promoted or demoted.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use quorate_proto::text::plural;
use quorate_proto::{NodeId, PeerId, Role};
use thiserror::Error;

use super::batch::safe_batch;
use super::group::{Group, MemberStatus};
use super::limits::LifecycleLimits;
use super::safety::{UnsafeChange, can_commit, check_joint_change};
use super::{LearnerPurpose, MemberChange, MemberIntent, MemberRecord, MemberState, ReplicaRole};

/// The reason why a membership change is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum MemberChangeError {
    #[error("{0} is in a joint configuration; try again once it has left it")]
    Joint(String),
    #[error("{0} has a replica of {1} already")]
    AlreadyMember(String, String),
    #[error("{0} has no replica of {1}")]
    NotMember(String, String),
    #[error("{0} is not a {1} of {2}")]
    WrongRole(String, &'static str, String),
    #[error(
        "no voter of {0} would be left: move the last one to another store, or raise `replicas` to 3 \
         first"
    )]
    NoVoterLeft(String),
    #[error(
        "{title} has {voters} voters and needs {target}: a voter is removed only in exchange for \
         another one, or if the request is forced"
    )]
    TooFewVoters { title: String, voters: usize, target: usize },
    #[error(
        "with {} and a target of {target}, {} cannot be promoted: the number of voters must stay \
         odd, so {needs}",
        plural(*.voters, "voter"),
        plural(*.candidates, "learner")
    )]
    Unpaired { voters: usize, target: usize, candidates: usize, needs: &'static str },
    #[error("the number of voters must stay odd, but no other voter of {0} can also be removed")]
    NoPartner(String),
    #[error(transparent)]
    Unsafe(#[from] UnsafeChange),
}

/// Returns the records after the scheduling operator with id `operator` starts `change`. With
/// `force`, the change may leave fewer voters than required.
///
/// # Errors
/// If a rule forbids the change.
pub fn begin(
    group: &Group,
    records: &[MemberRecord],
    change: &MemberChange,
    force: bool,
    operator: u64,
    limits: &LifecycleLimits,
    now_ms: u64,
) -> Result<Vec<MemberRecord>, MemberChangeError> {
    if group.is_joint() {
        return Err(MemberChangeError::Joint(group.title()));
    }
    can_commit(group)?;
    let mut builder = ChangeBuilder { group, records: records.to_vec(), operator, limits, now_ms };
    match change {
        MemberChange::Add { to, role } => builder.add(*to, *role)?,
        MemberChange::Move { from, to } => builder.move_member(*from, *to)?,
        MemberChange::Remove { from } => builder.remove(*from, force)?,
        MemberChange::Promote { nodes } => builder.promote(nodes)?,
        MemberChange::Demote { nodes } => builder.demote(nodes, force)?,
    }
    Ok(builder.records)
}

/// Returns the members that would be removed or demoted along with those that `change` names,
/// because voters leave in pairs to keep their number odd. This is a dry run.
///
/// # Errors
/// If a rule forbids the change.
pub fn voters_leaving_with(
    group: &Group,
    records: &[MemberRecord],
    change: &MemberChange,
    force: bool,
    limits: &LifecycleLimits,
    now_ms: u64,
) -> Result<Vec<NodeId>, MemberChangeError> {
    if !change.needs_partners() {
        return Ok(Vec::new());
    }
    let (named_nodes, after) =
        (change.nodes(), begin(group, records, change, force, 0, limits, now_ms)?);
    let is_departing = |record: &&MemberRecord| {
        let before = records.iter().find(|before| before.node == record.node);
        before.map(|before| before.intent) != Some(record.intent)
            && !named_nodes.contains(&record.node)
    };
    Ok(after.iter().filter(is_departing).map(|record| record.node).collect())
}

struct ChangeBuilder<'a> {
    group: &'a Group,
    records: Vec<MemberRecord>,
    operator: u64,
    limits: &'a LifecycleLimits,
    now_ms: u64,
}

impl ChangeBuilder<'_> {
    fn member(&self, node: NodeId) -> Result<&MemberStatus, MemberChangeError> {
        let (name, title) = (self.group.name(node), self.group.title());
        self.group.member_on(node).ok_or(MemberChangeError::NotMember(name, title))
    }

    fn record(&mut self, node: NodeId) -> Option<&mut MemberRecord> {
        self.records.iter_mut().find(|record| record.node == node)
    }

    /// Inserts a record, replacing any existing record of its node.
    fn put(&mut self, mut record: MemberRecord) {
        record.operator = self.operator;
        record.span = self.record(record.node).and_then(|old| old.span.take());
        self.records.retain(|other| other.node != record.node);
        self.records.push(record);
    }

    fn add(&mut self, node: NodeId, role: ReplicaRole) -> Result<(), MemberChangeError> {
        let is_joining = self.records.iter().any(|record| {
            record.node == node && matches!(record.state, MemberState::Joining { .. })
        });
        if self.group.member_on(node).is_some() || is_joining {
            return Err(MemberChangeError::AlreadyMember(
                self.group.name(node),
                self.group.title(),
            ));
        }
        let intent = match role {
            ReplicaRole::Standard => MemberIntent::Vote { replacing: None },
            ReplicaRole::PermanentLearner => MemberIntent::Learn,
        };
        self.put(MemberRecord::joining(node, intent, self.limits, self.now_ms));
        Ok(())
    }

    fn move_member(&mut self, from: NodeId, to: NodeId) -> Result<(), MemberChangeError> {
        let old = self.member(from)?.clone();
        let is_voter = old.role == Role::Voter;
        let stays_learner =
            self.record(from).map(|record| record.intent) == Some(MemberIntent::Learn);
        let intent = match (is_voter, stays_learner) {
            (true, _) => MemberIntent::Vote { replacing: Some(from) },
            (false, true) => MemberIntent::Learn,
            (false, false) => MemberIntent::Vote { replacing: None },
        };
        let (purpose, is_for_rule) = self
            .record(from)
            .map_or((LearnerPurpose::Unknown, false), |it| (it.purpose, it.is_for_rule));
        let now_ms = self.now_ms;
        match self.group.member_on(to).map(|member| member.role) {
            None => self.put(MemberRecord {
                purpose,
                is_for_rule,
                ..MemberRecord::joining(to, intent, self.limits, now_ms)
            }),
            // A learner that awaits promotion is the first choice when a voter must be replaced. A
            // permanent one stands in only for a voter that has failed.
            Some(Role::Learner) if is_voter => {
                let operator = self.operator;
                let standby = self.record(to).filter(|record| match record.intent {
                    MemberIntent::Vote { replacing } => replacing.is_none(),
                    MemberIntent::Learn => !old.alive,
                    MemberIntent::Leave { .. } => false,
                });
                let Some(record) = standby else {
                    return Err(MemberChangeError::AlreadyMember(
                        self.group.name(to),
                        self.group.title(),
                    ));
                };
                if record.intent == MemberIntent::Learn {
                    (record.former_intent, record.operator) = (Some(record.intent), operator);
                }
                record.intent = intent;
                record.held = false;
                record.enter(MemberState::Syncing, "being rechecked to replace a voter", now_ms);
                record.catch_up.restart(now_ms);
            }
            Some(Role::Learner | Role::Voter | Role::IncomingVoter | Role::DemotingVoter) => {
                return Err(MemberChangeError::AlreadyMember(
                    self.group.name(to),
                    self.group.title(),
                ));
            }
        }
        let leave = MemberIntent::Leave { replaced_by: Some(to) };
        let state = if is_voter { MemberState::Active } else { MemberState::StandbyLearner };
        // If the move is aborted, a learner keeps its data and its intended role.
        let former = (!is_voter).then_some(intent);
        self.put(MemberRecord {
            former_intent: former,
            purpose,
            is_for_rule,
            ..MemberRecord::for_existing(self.group, &old, leave, state, now_ms)
        });
        Ok(())
    }

    fn remove(&mut self, node: NodeId, force: bool) -> Result<(), MemberChangeError> {
        let old = self.member(node)?.clone();
        let leave = MemberIntent::Leave { replaced_by: None };
        if old.role != Role::Voter {
            match self.record(node) {
                Some(record) => record.intent = leave,
                None => {
                    let record = MemberRecord::for_existing(
                        self.group,
                        &old,
                        leave,
                        MemberState::StandbyLearner,
                        self.now_ms,
                    );
                    self.put(record);
                }
            }
            return Ok(());
        }
        let voters = self.group.voters().count();
        if voters == 1 {
            return Err(MemberChangeError::NoVoterLeft(self.group.title()));
        }
        let mut leaving = vec![old];
        if voters % 2 == 1 {
            leaving.push(self.partner(&leaving[0])?);
        }
        self.check_shrink(&leaving, force)?;
        for member in leaving {
            self.put(MemberRecord::for_existing(
                self.group,
                &member,
                leave,
                MemberState::Active,
                self.now_ms,
            ));
        }
        Ok(())
    }

    /// Chooses the voter to remove along with `departing`. Prefers a dead voter, then one that is
    /// already leaving, then a misplaced one or one on a leaving store, then one that shares its
    /// failure domain with others, then one on an avoided store, then the one on the store with the
    /// most replicas. Never chooses the leader.
    fn partner(&self, departing: &MemberStatus) -> Result<MemberStatus, MemberChangeError> {
        let group = self.group;
        let isolation = |member: &MemberStatus| {
            member.isolation(group.voters().filter(|other| other.peer != departing.peer))
        };
        let is_leaving = |member: &MemberStatus| {
            self.records.iter().any(|record| {
                record.node == member.node && matches!(record.intent, MemberIntent::Leave { .. })
            })
        };
        let others = group.voters().filter(|member| {
            member.peer != departing.peer
                && Some(member.peer) != group.leader
                && self.can_demote(&[departing.peer, member.peer])
        });
        let best = others.min_by_key(|it| {
            let can_stay = !it.is_leaving && !it.is_misplaced;
            let balance = Reverse(it.replica_count);
            (it.alive, !is_leaving(it), can_stay, isolation(it), !it.is_avoided, balance, it.node)
        });
        best.cloned().ok_or_else(|| MemberChangeError::NoPartner(group.title()))
    }

    /// Returns whether these voters can be demoted together, assuming that none is the leader.
    fn can_demote(&self, leaving: &[PeerId]) -> bool {
        let leaderless = Group { leader: None, ..self.group.clone() };
        check_joint_change(&leaderless, &[], leaving).is_ok()
    }

    fn check_shrink(&self, leaving: &[MemberStatus], force: bool) -> Result<(), MemberChangeError> {
        let (voters, target) = (self.group.voters().count(), self.group.target_voters);
        let peers: Vec<PeerId> = leaving.iter().map(|member| member.peer).collect();
        let leaderless = Group { leader: None, ..self.group.clone() };
        check_joint_change(&leaderless, &[], &peers)?;
        if voters - leaving.len() < target && !force {
            return Err(MemberChangeError::TooFewVoters {
                title: self.group.title(),
                voters,
                target,
            });
        }
        Ok(())
    }

    fn promote(&mut self, nodes: &[NodeId]) -> Result<(), MemberChangeError> {
        let (voters, target) = (self.group.voters().count(), self.group.target_voters);
        for node in nodes {
            if self.member(*node)?.role != Role::Learner {
                let (name, title) = (self.group.name(*node), self.group.title());
                return Err(MemberChangeError::WrongRole(name, "learner", title));
            }
        }
        let mut candidates: BTreeSet<NodeId> = nodes.iter().copied().collect();
        candidates.extend(self.records.iter().filter(|record| is_waiting(record)).map(|r| r.node));
        if safe_batch(voters, candidates.len(), target) == 0 {
            return Err(MemberChangeError::Unpaired {
                voters,
                target,
                candidates: candidates.len(),
                needs: match voters >= target {
                    true => "raise `replicas` first",
                    false => "add another learner first",
                },
            });
        }
        for node in nodes {
            let member = self.member(*node)?.clone();
            let (now_ms, intent) = (self.now_ms, MemberIntent::Vote { replacing: None });
            let operator = self.operator;
            match self.record(*node) {
                Some(record) => {
                    record.former_intent = Some(record.intent);
                    record.operator = operator;
                    record.intent = intent;
                    record.held = false;
                    if record.state == MemberState::KeepAsLearner
                        || record.state == MemberState::StandbyLearner
                    {
                        record.enter(MemberState::Syncing, "being rechecked on request", now_ms);
                        record.catch_up.restart(now_ms);
                    }
                }
                None => {
                    let record = MemberRecord::for_existing(
                        self.group,
                        &member,
                        intent,
                        MemberState::Syncing,
                        now_ms,
                    );
                    // The learner has no record, so its intended role is unknown. Keep it as a
                    // learner if the promotion is aborted.
                    self.put(MemberRecord { former_intent: Some(MemberIntent::Learn), ..record });
                }
            }
        }
        Ok(())
    }

    fn demote(&mut self, nodes: &[NodeId], force: bool) -> Result<(), MemberChangeError> {
        let mut leaving = Vec::new();
        for node in &nodes.iter().copied().collect::<BTreeSet<_>>() {
            let member = self.member(*node)?;
            if member.role != Role::Voter {
                let (name, title) = (self.group.name(*node), self.group.title());
                return Err(MemberChangeError::WrongRole(name, "voter", title));
            }
            leaving.push(member.clone());
        }
        let voters = self.group.voters().count();
        if voters <= leaving.len() {
            return Err(MemberChangeError::NoVoterLeft(self.group.title()));
        }
        if (voters - leaving.len()).is_multiple_of(2)
            && let Some(first) = leaving.first().cloned()
        {
            leaving.push(self.partner(&first)?);
        }
        self.check_shrink(&leaving, force)?;
        for member in leaving {
            self.put(MemberRecord::for_existing(
                self.group,
                &member,
                MemberIntent::Learn,
                MemberState::Active,
                self.now_ms,
            ));
        }
        Ok(())
    }
}

/// Returns whether the record is a learner that is waiting for promotion.
fn is_waiting(record: &MemberRecord) -> bool {
    matches!(record.intent, MemberIntent::Vote { replacing: None })
        && (record.state == MemberState::StandbyLearner || record.state.ready_since().is_some())
}
