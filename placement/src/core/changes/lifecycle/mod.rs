//! The member lifecycle: the state machine by which a member joins a Raft group as a learner, is
//! promoted to voter, and leaves.
//!
//! The same machine serves the replicas of a region and the members of the placement group. Members
//! are identified by node and peer; nothing here depends on stores.
//!
//! The number of voters stays odd, so a caught-up learner may have to wait for a **partner**: a
//! second learner that is promoted with it. If none arrives, it becomes a **standby learner**,
//! which keeps replicating until a voter is needed. An **analytics** replica is promoted only on
//! request, or if its region has no other way to get the voters that it needs.
//!
//! ```text
//! Joining → Syncing → Ready ─┬─ analytics → KeepAsLearner
//!                            ├─ voter count would be odd → Promoting → Active
//!                            ├─ needs a partner → Pairing ─┬─ partner ready → Promoting → Active
//!                            │                             └─ timeout → StandbyLearner
//!                            └─ promotion timeout → StandbyLearner
//! StandbyLearner → Promoting   when a partner is ready, a voter is lost, or an administrator asks
//! KeepAsLearner → StandbyLearner   when the placement rule that wanted it is gone
//! any learner, unreachable for too long → Zombie → Removed
//! ```
//!
//! [`step()`] takes the group **as reported** (an applied configuration, never a proposed one), the
//! [`MemberRecord`]s of the members in transition, and the time. It returns the updated records,
//! the next configuration change or the reason for waiting, and events. It is called repeatedly,
//! and derives the same step again until the step's effect is reported. A step can therefore be
//! repeated, lost, or taken over by the next placement leader.
//!
//! Invariants:
//! * A step is issued only if both halves of every resulting configuration have an odd number of
//!   voters and a live majority (`safety`).
//! * A joint configuration is completed, never rolled back, before anything else happens.
//! * No decision is based on a configuration older than the records. Such a configuration can come
//!   from the persisted region map after a placement failover, or from a deposed region leader.
//! * Without reports from the group's leader, no decision is made and no member changes state,
//!   because a new placement leader starts from a persisted region map that may be stale.
//! * Only the measurements of the group's leader make a learner ready. The learner's self-reported
//!   applied index can only delay its readiness.
//! * A healthy learner is never removed for lack of a partner.
//!
//! Deliberately absent: choosing where replicas go and which are surplus (the schedulers and
//! checkers do that), and delivering a step to the group's leader (the operator controller does).

mod batch;
mod begin;
mod cancel;
mod catch_up;
mod change;
mod group;
mod limits;
mod next;
mod observe;
mod promotion;
mod purpose;
mod safety;
mod step;

use std::fmt;

use quorate_proto::{NodeId, PeerId};

pub use batch::{choose, safe_batch};
pub use begin::{MemberChangeError, begin, voters_leaving_with};
pub use cancel::cancel;
pub use catch_up::CatchUpProgress;
pub use change::{ConfChange, ConfStep, MemberChange, StepResult};
pub use group::{Group, MemberStatus, name, title};
pub use limits::{LifecycleLimits, MAX_LAG};
pub use promotion::Promotion;
pub use purpose::{KeySpan, LearnerPurpose, SPARE, absorb, inherit, record_spans};
pub use safety::{UnsafeChange, check_joint_change};
pub use step::step;

/// The purpose of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReplicaRole {
    /// It is meant to become a voter.
    Standard,
    /// It remains a learner, for reads, analytics or a remote copy.
    PermanentLearner,
}

impl ReplicaRole {
    /// Returns the user-visible name.
    pub const fn name(self) -> &'static str {
        match self {
            ReplicaRole::Standard => "standard",
            ReplicaRole::PermanentLearner => "analytics",
        }
    }
}

/// The role that a member is meant to end up in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberIntent {
    /// It is to become a voter.
    Vote {
        /// The voter that it replaces in one joint change. `None` if it is an additional voter.
        replacing: Option<NodeId>,
    },
    /// It is to remain or become a learner.
    Learn,
    /// It is to be removed.
    Leave {
        /// The replacement that must be in place first. `None` to remove it at once.
        replaced_by: Option<NodeId>,
    },
}

/// A member's state in the lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// Being added as a learner; not yet seen in the configuration.
    Joining {
        /// The time at which the join is rolled back, unless the member is in the applied
        /// configuration.
        deadline_ms: u64,
    },
    /// A learner that is catching up.
    Syncing,
    /// Caught up for at least [`LifecycleLimits::stable_ms`].
    Ready {
        /// When it became ready, which starts the promotion timeout.
        ready_ms: u64,
    },
    /// Ready and waiting for a second learner, so that the number of voters stays odd.
    Pairing {
        /// When it became ready.
        ready_ms: u64,
        /// When it stops waiting and becomes a standby learner.
        deadline_ms: u64,
    },
    /// Chosen for a joint change whose completion is not yet reported.
    Promoting {
        /// When it became ready.
        ready_ms: u64,
    },
    /// A learner that keeps replicating until it is needed as a voter.
    StandbyLearner,
    /// A permanent learner.
    KeepAsLearner,
    /// A voter.
    Active,
    /// Unreachable for too long; to be removed.
    Zombie,
    /// No longer in the configuration.
    Removed,
}

impl MemberState {
    /// Returns the user-visible name.
    pub const fn name(self) -> &'static str {
        match self {
            MemberState::Joining { .. } => "Joining",
            MemberState::Syncing => "Syncing",
            MemberState::Ready { .. } => "Ready",
            MemberState::Pairing { .. } => "Pairing",
            MemberState::Promoting { .. } => "Promoting",
            MemberState::StandbyLearner => "StandbyLearner",
            MemberState::KeepAsLearner => "KeepAsLearner",
            MemberState::Active => "Active",
            MemberState::Zombie => "Zombie",
            MemberState::Removed => "Removed",
        }
    }

    /// All state names, in lifecycle order.
    pub const NAMES: [&'static str; 10] = [
        "Joining",
        "Syncing",
        "Ready",
        "Pairing",
        "Promoting",
        "StandbyLearner",
        "KeepAsLearner",
        "Active",
        "Zombie",
        "Removed",
    ];

    /// Returns when this state times out, or 0 if it does not.
    pub fn deadline_ms(self, limits: &LifecycleLimits) -> u64 {
        match self {
            MemberState::Joining { deadline_ms } | MemberState::Pairing { deadline_ms, .. } => {
                deadline_ms
            }
            state => state.ready_since().map_or(0, |ready_ms| ready_ms + limits.promotion_ms),
        }
    }

    /// Returns when the member became ready, if it is ready.
    pub fn ready_since(self) -> Option<u64> {
        match self {
            MemberState::Ready { ready_ms }
            | MemberState::Pairing { ready_ms, .. }
            | MemberState::Promoting { ready_ms } => Some(ready_ms),
            MemberState::Joining { .. }
            | MemberState::Syncing
            | MemberState::StandbyLearner
            | MemberState::KeepAsLearner
            | MemberState::Active
            | MemberState::Zombie
            | MemberState::Removed => None,
        }
    }
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The lifecycle record of a member in transition. Replicated, except for its [`CatchUpProgress`].
#[derive(Clone, Debug, PartialEq)]
pub struct MemberRecord {
    /// The node that hosts the member.
    pub node: NodeId,
    /// Its peer id; 0 until one is allocated.
    pub peer: PeerId,
    /// The role that it is meant to end up in.
    pub intent: MemberIntent,
    /// Its current state.
    pub state: MemberState,
    /// When it entered this state.
    pub since_ms: u64,
    /// When it started to join. Members that joined earlier are added and promoted first.
    pub joined_ms: u64,
    /// A learner's intent before its promotion or move started. It is restored if that operator is
    /// aborted.
    pub former_intent: Option<MemberIntent>,
    /// Whether it lags and has made no progress for too long. It is ignored until it progresses.
    pub stale: bool,
    /// The start and end of the last period in which it was ready. After a brief lag, the promotion
    /// timeout continues from that start.
    pub was_ready_ms: Option<(u64, u64)>,
    /// Whether an administrator has paused it: it is neither promoted nor timed out.
    pub held: bool,
    /// Whether it is a permanent learner only for as long as a placement rule wants one there.
    pub is_for_rule: bool,
    /// Why it is a learner. Always unknown in the placement group.
    pub purpose: LearnerPurpose,
    /// Its region's keys when the record was created, or after the last merge. The regions that
    /// are split from them inherit the record.
    pub span: Option<KeySpan>,
    /// Why it is in this state, or what blocks it.
    pub reason: String,
    /// The id of the operator that is changing it; 0 if there is none or it has ended.
    pub operator: u64,
    /// The `conf_ver` of the first configuration that contained the member; 0 for none. Only its
    /// absence from a later configuration proves its removal; an earlier one is merely stale.
    pub first_conf_ver: u64,
    /// Its catch-up progress, as measured by this placement leader.
    pub catch_up: CatchUpProgress,
}

impl MemberRecord {
    /// Creates the record of a member that starts to join.
    pub fn joining(
        node: NodeId,
        intent: MemberIntent,
        limits: &LifecycleLimits,
        now_ms: u64,
    ) -> Self {
        let state = MemberState::Joining { deadline_ms: now_ms + limits.join_ms };
        Self::new(node, intent, state, now_ms)
    }

    /// Creates a record for an existing member that has none.
    pub fn for_existing(
        group: &Group,
        member: &MemberStatus,
        intent: MemberIntent,
        state: MemberState,
        now_ms: u64,
    ) -> Self {
        let (peer, seen) = (member.peer, group.conf_ver);
        Self { peer, first_conf_ver: seen, ..Self::new(member.node, intent, state, now_ms) }
    }

    fn new(node: NodeId, intent: MemberIntent, state: MemberState, now_ms: u64) -> Self {
        Self {
            node,
            peer: PeerId(0),
            intent,
            state,
            since_ms: now_ms,
            joined_ms: now_ms,
            former_intent: None,
            stale: false,
            was_ready_ms: None,
            held: false,
            is_for_rule: false,
            purpose: LearnerPurpose::Unknown,
            span: None,
            reason: String::new(),
            operator: 0,
            first_conf_ver: 0,
            catch_up: CatchUpProgress::new(now_ms),
        }
    }

    /// Returns the purpose of the replica.
    pub fn role(&self) -> ReplicaRole {
        match self.intent {
            MemberIntent::Learn => ReplicaRole::PermanentLearner,
            MemberIntent::Vote { .. } | MemberIntent::Leave { .. } => ReplicaRole::Standard,
        }
    }

    /// Makes a learner permanent for as long as a placement rule wants it.
    pub fn tie_to_rule(&mut self, now_ms: u64) {
        if self.intent != MemberIntent::Learn {
            self.intent = MemberIntent::Learn;
            self.enter(MemberState::Syncing, "a rule wants a learner there", now_ms);
        }
        self.is_for_rule = true;
        self.purpose = self.purpose.max(LearnerPurpose::Rule);
    }

    /// Turns a learner into a standby learner, which may be promoted.
    pub fn stand_by(&mut self, why: &str, now_ms: u64) {
        (self.intent, self.is_for_rule) = (SPARE, false);
        self.enter(MemberState::StandbyLearner, why, now_ms);
    }

    /// Returns whether it may be promoted whatever the placement rules say, because an administrator
    /// has added it or asks for its promotion.
    pub fn is_chosen_by_request(&self) -> bool {
        // Placement also sets `former_intent`, but then the rule guard checks the promotion.
        self.purpose == LearnerPurpose::Request || self.former_intent.is_some()
    }

    /// Returns whether it stands by for a limited time, in case the rule that it served returns.
    pub fn has_lost_its_rule(&self) -> bool {
        self.purpose == LearnerPurpose::Rule && self.intent == SPARE
    }

    /// Returns whether a change is pending; false for a member in a steady state.
    pub fn has_pending_change(&self) -> bool {
        match self.state {
            MemberState::Joining { .. }
            | MemberState::Syncing
            | MemberState::Ready { .. }
            | MemberState::Pairing { .. }
            | MemberState::Promoting { .. }
            | MemberState::Active
            | MemberState::Zombie => true,
            MemberState::StandbyLearner | MemberState::KeepAsLearner => {
                matches!(
                    self.intent,
                    MemberIntent::Leave { .. } | MemberIntent::Vote { replacing: Some(_) }
                )
            }
            MemberState::Removed => false,
        }
    }

    /// Returns whether the durable fields are equal. Progress is remeasured after a failover, and a
    /// changed reason alone is not worth a log entry.
    pub fn is_same(&self, other: &MemberRecord) -> bool {
        let durable = |record: &MemberRecord| {
            // `was_ready_ms` changes only with the state.
            let MemberRecord {
                was_ready_ms: _,
                reason: _,
                catch_up: _,
                purpose: _,
                span: _,
                node,
                peer,
                intent,
                state,
                since_ms,
                joined_ms,
                former_intent,
                stale,
                held,
                is_for_rule,
                operator,
                first_conf_ver: seen,
            } = *record;
            (
                node,
                peer,
                intent,
                state,
                (since_ms, joined_ms, former_intent, stale, held, is_for_rule, operator, seen),
            )
        };
        durable(self) == durable(other) && self.purpose == other.purpose && self.span == other.span
    }

    /// Returns the time since the last contact with the member. For a `Syncing` member, only the
    /// time in that state counts, because before it joined, the leader's process may have had no
    /// reason to contact it.
    fn silent_ms(&self, member: &MemberStatus, now_ms: u64) -> u64 {
        match self.state == MemberState::Syncing {
            true => member.silent_ms.min(now_ms.saturating_sub(self.since_ms)),
            false => member.silent_ms,
        }
    }

    /// Records that the member, ready since `ready_ms`, is no longer ready.
    fn end_ready_period(&mut self, ready_ms: u64, now_ms: u64) {
        self.was_ready_ms = Some((ready_ms, now_ms));
    }

    /// Returns the time from which a member that has just become ready counts as ready. An
    /// interruption shorter than `stall_ms` is ignored; otherwise a flapping learner would keep
    /// resetting its promotion timeout and never become a standby learner.
    fn ready_since(&mut self, limits: &LifecycleLimits, now_ms: u64) -> u64 {
        let before = self.was_ready_ms.take();
        let recent_period =
            before.filter(|(_, lapsed_ms)| now_ms.saturating_sub(*lapsed_ms) < limits.stall_ms);
        recent_period.map_or(now_ms, |(ready_ms, _)| ready_ms)
    }

    fn enter(&mut self, state: MemberState, reason: impl Into<String>, now_ms: u64) {
        if self.state != state {
            self.state = state;
            self.since_ms = now_ms;
        }
        self.reason = reason.into();
    }
}
