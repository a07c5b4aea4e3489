//! The error type of requests to placement, and conversions from the core's specific errors.

use quorate_proto::NodeId;
use thiserror::Error;

use super::membership_check::KnownGroup;
use crate::core::changes::lifecycle::{MemberChangeError, UnsafeChange};
use crate::core::changes::operators::OperatorError;
use crate::core::cluster::report::BadReport;
use crate::core::leader::drains::DrainRefusal;
use crate::core::leader::{RemoveRefusal, TransferRefusal};
use crate::core::replicated::command::{CommandOutcome, JoinRefusal, MemberRefusal};
use crate::core::replicated::settings::BadSetting;
use crate::core::scheduling::split::SplitRefusal;

/// An error code that tells the caller how to react. All but the first three follow gRPC's codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request had no effect. Retry, possibly on another member.
    Unavailable,
    /// The outcome is unknown. Check the state before retrying.
    Undetermined,
    /// A newer heartbeat stream, a store restart or a region change made the request obsolete. The
    /// caller must start over.
    Superseded,
    /// The request is invalid. Retrying does not help.
    InvalidArgument,
    /// The named object does not exist.
    NotFound,
    /// The id or address is already in use.
    AlreadyExists,
    /// The request is not allowed in the current state.
    FailedPrecondition,
    /// A limit was reached.
    ResourceExhausted,
    /// The operation started but did not finish in time.
    DeadlineExceeded,
}

/// An error from a request to placement.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct PlacementRefusal {
    /// The error code.
    pub kind: RefusalKind,
    /// The user-visible message.
    pub message: String,
    /// The leader's `HOST:PORT`, if the request should be sent there.
    pub leader: Option<String>,
    /// The requesting member's address as recorded by the follower that responds; see
    /// [`super::LeaderSearch`].
    pub recorded_address: Option<String>,
    /// The responding follower's view of the placement group.
    pub known_group: Option<KnownGroup>,
    /// The responding follower, which several addresses may lead to.
    pub responder: Option<NodeId>,
}

impl PlacementRefusal {
    /// Creates an error with a code and a message.
    pub fn new(kind: RefusalKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            leader: None,
            recorded_address: None,
            known_group: None,
            responder: None,
        }
    }

    /// Creates the error for a request that is meant for another cluster. The Go client stops
    /// retrying if the message contains `mismatch cluster id`.
    pub fn wrong_cluster(theirs: u64, ours: u64) -> Self {
        Self::new(RefusalKind::FailedPrecondition, wrong_cluster(theirs, ours))
    }

    /// Returns whether this is the leader's final decision, so that asking elsewhere is pointless.
    pub fn is_final(&self) -> bool {
        match self.kind {
            RefusalKind::InvalidArgument
            | RefusalKind::NotFound
            | RefusalKind::AlreadyExists
            | RefusalKind::FailedPrecondition => true,
            RefusalKind::Unavailable
            | RefusalKind::Undetermined
            | RefusalKind::Superseded
            | RefusalKind::ResourceExhausted
            | RefusalKind::DeadlineExceeded => false,
        }
    }
}

/// Formats the message for a request that is meant for another cluster.
pub(super) fn wrong_cluster(theirs: u64, ours: u64) -> String {
    format!(
        "mismatch cluster id: the request is for cluster {theirs}, this is cluster {ours}: check the \
         placement addresses"
    )
}

/// Returns the error if an applied command was refused.
pub(super) fn refusal_of(response: &CommandOutcome) -> Option<PlacementRefusal> {
    match response {
        CommandOutcome::JoinRefused(refusal) => Some(refusal.clone().into()),
        CommandOutcome::MemberRefused(refusal) => Some(refusal.clone().into()),
        CommandOutcome::Refused(message) => {
            Some(PlacementRefusal::new(RefusalKind::FailedPrecondition, message.clone()))
        }
        CommandOutcome::BadSetting(bad) => Some(bad.clone().into()),
        CommandOutcome::Done
        | CommandOutcome::Initialized(_)
        | CommandOutcome::Joined(_)
        | CommandOutcome::Bootstrapped(_)
        | CommandOutcome::Ids { .. }
        | CommandOutcome::Time { .. }
        | CommandOutcome::SafePoints { .. }
        | CommandOutcome::MemberJoined(_)
        | CommandOutcome::MembersChanged => None,
    }
}

impl From<BadSetting> for PlacementRefusal {
    fn from(bad: BadSetting) -> Self {
        Self::new(RefusalKind::InvalidArgument, bad.to_string())
    }
}

impl From<BadReport> for PlacementRefusal {
    fn from(bad: BadReport) -> Self {
        Self::new(RefusalKind::InvalidArgument, bad.to_string())
    }
}

impl From<JoinRefusal> for PlacementRefusal {
    fn from(refusal: JoinRefusal) -> Self {
        let kind = match refusal {
            JoinRefusal::NotInitialized => RefusalKind::Unavailable,
            JoinRefusal::WrongCluster { .. } | JoinRefusal::Left { .. } => {
                RefusalKind::FailedPrecondition
            }
            JoinRefusal::IdInUse { .. } | JoinRefusal::AddressInUse { .. } => {
                RefusalKind::AlreadyExists
            }
            JoinRefusal::UnknownStore { .. } => RefusalKind::NotFound,
            JoinRefusal::Incomplete(_) => RefusalKind::InvalidArgument,
        };
        Self::new(kind, refusal.to_string())
    }
}

impl From<MemberRefusal> for PlacementRefusal {
    fn from(refusal: MemberRefusal) -> Self {
        let kind = match refusal {
            // These are retryable.
            MemberRefusal::NotInitialized | MemberRefusal::StillRunning { .. } => {
                RefusalKind::Unavailable
            }
            // Try another member: a process of another cluster may have taken over the address that
            // the request was sent to.
            MemberRefusal::WrongCluster { .. } => RefusalKind::Unavailable,
            MemberRefusal::Left(_) | MemberRefusal::Unknown(_) => RefusalKind::NotFound,
            MemberRefusal::AddressInUse { .. } => RefusalKind::AlreadyExists,
            MemberRefusal::TooMany => RefusalKind::ResourceExhausted,
            MemberRefusal::Incomplete(_) => RefusalKind::InvalidArgument,
        };
        Self::new(kind, refusal.to_string())
    }
}

impl From<SplitRefusal> for PlacementRefusal {
    fn from(refusal: SplitRefusal) -> Self {
        let kind = match refusal {
            SplitRefusal::Nothing
            | SplitRefusal::TooManyKeys(_)
            | SplitRefusal::EmptyKey
            | SplitRefusal::LongKey(_) => RefusalKind::InvalidArgument,
            SplitRefusal::UnknownRegion(_) => RefusalKind::NotFound,
            SplitRefusal::NoRegion(_) => RefusalKind::Unavailable,
        };
        Self::new(kind, refusal.to_string())
    }
}

impl From<OperatorError> for PlacementRefusal {
    fn from(error: OperatorError) -> Self {
        let kind = match error {
            OperatorError::Busy { .. } | OperatorError::Full => RefusalKind::ResourceExhausted,
            OperatorError::UnknownRegion(_)
            | OperatorError::UnknownOperator(_)
            | OperatorError::NoMember(_) => RefusalKind::NotFound,
            OperatorError::NoLeader(_) => RefusalKind::Unavailable,
            OperatorError::NoStore(..)
            | OperatorError::NoOperator(_)
            | OperatorError::UnrelatedStore { .. }
            | OperatorError::Rule(_)
            | OperatorError::Merge(_)
            | OperatorError::LastMember
            | OperatorError::NotCancellable(..) => RefusalKind::FailedPrecondition,
        };
        let lacks_majority = matches!(
            error,
            OperatorError::NoLeader(_)
                | OperatorError::Rule(MemberChangeError::Unsafe(UnsafeChange::OldQuorum { .. }))
        );
        let advice = match lacks_majority {
            true => "; see `quorate status`",
            false => "",
        };
        Self::new(kind, format!("{error}{advice}"))
    }
}

impl From<RemoveRefusal> for PlacementRefusal {
    fn from(refusal: RemoveRefusal) -> Self {
        let kind = match refusal {
            RemoveRefusal::Unknown(_) => RefusalKind::NotFound,
            RemoveRefusal::Operator(error) => return error.into(),
            RemoveRefusal::Unreported(_) => RefusalKind::Unavailable,
            RemoveRefusal::Left(_)
            | RemoveRefusal::NotLeaving(_)
            | RemoveRefusal::TooFewStores { .. }
            | RemoveRefusal::TooFewNodes { .. }
            | RemoveRefusal::LastNode(_)
            | RemoveRefusal::NoEligibleStore { .. }
            | RemoveRefusal::NeededAsTarget { .. }
            | RemoveRefusal::NoMajority { .. }
            | RemoveRefusal::NotUp(_)
            | RemoveRefusal::CutOff(_)
            | RemoveRefusal::Alive(_) => RefusalKind::FailedPrecondition,
        };
        Self::new(kind, refusal.to_string())
    }
}

impl From<DrainRefusal> for PlacementRefusal {
    fn from(refusal: DrainRefusal) -> Self {
        let kind = match refusal {
            DrainRefusal::Unknown(_) => RefusalKind::NotFound,
            DrainRefusal::SoleVoter(..)
            | DrainRefusal::OthersDrained(..)
            | DrainRefusal::Paused => RefusalKind::FailedPrecondition,
        };
        Self::new(kind, refusal.to_string())
    }
}

impl From<TransferRefusal> for PlacementRefusal {
    fn from(refusal: TransferRefusal) -> Self {
        let kind = match refusal {
            TransferRefusal::UnknownRegion(_) => RefusalKind::NotFound,
            TransferRefusal::NoLeader(_) => RefusalKind::Unavailable,
            TransferRefusal::NoEligibleVoter { .. }
            | TransferRefusal::PoorlyConnected(_)
            | TransferRefusal::FailingStore(_)
            | TransferRefusal::Drained(_)
            | TransferRefusal::SlowStore(_) => RefusalKind::FailedPrecondition,
            TransferRefusal::Operator(error) => return error.into(),
        };
        Self::new(kind, refusal.to_string())
    }
}
