//! Why something that was asked for is not done, in words that say what to do next.

use thiserror::Error;

use super::belonging::KnownGroup;
use crate::core::command::{CommandOutcome, JoinRefusal, MemberRefusal};
use crate::core::leader::{RemoveRefusal, TransferRefusal};
use crate::core::lifecycle::{CannotBe, NoProof};
use crate::core::operators::Refused;
use crate::core::report::BadReport;
use crate::core::settings::BadSetting;
use crate::core::split::SplitRefusal;

/// What whoever asked can do about it. Named as gRPC's codes are, but for the first three.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// Certainly not done: ask again, or another member.
    Unavailable,
    /// Nobody can say whether it was done: look before it is asked for again.
    Undetermined,
    /// Whoever asks has been overtaken, and begins anew.
    Overtaken,
    /// No attempt will help.
    InvalidArgument,
    /// There is nothing of that name.
    NotFound,
    /// Somebody has it.
    AlreadyExists,
    /// A rule stands in the way.
    FailedPrecondition,
    /// A bound was reached.
    ResourceExhausted,
    /// It was begun, and did not end in time.
    DeadlineExceeded,
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{words}")]
pub struct PlacementRefusal {
    /// What to do about it.
    pub kind: RefusalKind,
    /// For people.
    pub words: String,
    /// `HOST:PORT` of the member that leads, where another one has to be asked.
    pub leader: Option<String>,
    /// Where a member that does not lead knows the one that asks; see [`super::Inquiry`].
    pub known_at: Option<String>,
    /// The group as that member knows it.
    pub known_group: Option<KnownGroup>,
}

impl PlacementRefusal {
    /// In those words.
    pub fn new(kind: RefusalKind, words: impl Into<String>) -> Self {
        Self { kind, words: words.into(), leader: None, known_at: None, known_group: None }
    }

    /// The request is for another cluster.
    pub fn wrong_cluster(theirs: u64, ours: u64) -> Self {
        Self::new(RefusalKind::FailedPrecondition, wrong_cluster(theirs, ours))
    }

    /// True where the leader of the group has judged: nobody else will say otherwise.
    pub fn is_final(&self) -> bool {
        match self.kind {
            RefusalKind::InvalidArgument
            | RefusalKind::NotFound
            | RefusalKind::AlreadyExists
            | RefusalKind::FailedPrecondition => true,
            RefusalKind::Unavailable
            | RefusalKind::Undetermined
            | RefusalKind::Overtaken
            | RefusalKind::ResourceExhausted
            | RefusalKind::DeadlineExceeded => false,
        }
    }
}

/// A request for another cluster, in words. The Go client stops retrying at `mismatch cluster id`.
pub(super) fn wrong_cluster(theirs: u64, ours: u64) -> String {
    format!(
        "mismatch cluster id: the request is for cluster {theirs}, this is cluster {ours}: check the \
         placement addresses"
    )
}

/// What a command that was applied has refused.
pub(super) fn refused_by(answer: &CommandOutcome) -> Option<PlacementRefusal> {
    match answer {
        CommandOutcome::JoinRefused(refusal) => Some(refusal.clone().into()),
        CommandOutcome::MemberRefused(refusal) => Some(refusal.clone().into()),
        CommandOutcome::Refused(words) => {
            Some(PlacementRefusal::new(RefusalKind::FailedPrecondition, words.clone()))
        }
        CommandOutcome::BadSetting(bad) => Some(bad.clone().into()),
        CommandOutcome::Done
        | CommandOutcome::Initialized(_)
        | CommandOutcome::Joined(_)
        | CommandOutcome::Bootstrapped(_)
        | CommandOutcome::Ids { .. }
        | CommandOutcome::Time { .. }
        | CommandOutcome::SafePoint(_)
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
            // To be asked again.
            MemberRefusal::NotInitialized | MemberRefusal::StillThere { .. } => {
                RefusalKind::Unavailable
            }
            // Or somebody else: a stranger has the address of one that knows the member.
            MemberRefusal::WrongCluster { .. } => RefusalKind::Unavailable,
            MemberRefusal::OldVersion | MemberRefusal::Moved { .. } => {
                RefusalKind::FailedPrecondition
            }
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

impl From<Refused> for PlacementRefusal {
    fn from(refused: Refused) -> Self {
        let kind = match refused {
            Refused::Busy { .. } | Refused::Full => RefusalKind::ResourceExhausted,
            Refused::UnknownRegion(_) | Refused::UnknownOperator(_) | Refused::NoMember(_) => {
                RefusalKind::NotFound
            }
            Refused::NoLeader(_) => RefusalKind::Unavailable,
            Refused::NoStore(..)
            | Refused::Idle(_)
            | Refused::NotAbout { .. }
            | Refused::Rule(_)
            | Refused::Merge(_)
            | Refused::OldMerges
            | Refused::OldVersion
            | Refused::OldMembers
            | Refused::LoneMember
            | Refused::Forward(..) => RefusalKind::FailedPrecondition,
        };
        let lacks_majority = matches!(
            refused,
            Refused::NoLeader(_) | Refused::Rule(CannotBe::NoProof(NoProof::OldQuorum { .. }))
        );
        let advice = match lacks_majority {
            true => "; if most of its voters are lost for good, see `quorate recover plan`",
            false => "",
        };
        Self::new(kind, format!("{refused}{advice}"))
    }
}

impl From<RemoveRefusal> for PlacementRefusal {
    fn from(refusal: RemoveRefusal) -> Self {
        let kind = match refusal {
            RemoveRefusal::Unknown(_) => RefusalKind::NotFound,
            RemoveRefusal::Operator(refused) => return refused.into(),
            RemoveRefusal::Left(_)
            | RemoveRefusal::NotLeaving(_)
            | RemoveRefusal::NoRoom { .. }
            | RemoveRefusal::NoPlace { .. }
            | RemoveRefusal::Needed { .. }
            | RemoveRefusal::NoMajority { .. }
            | RemoveRefusal::NotUp(_)
            | RemoveRefusal::OldReplace
            | RemoveRefusal::Alive(_) => RefusalKind::FailedPrecondition,
        };
        Self::new(kind, refusal.to_string())
    }
}

impl From<TransferRefusal> for PlacementRefusal {
    fn from(refusal: TransferRefusal) -> Self {
        let kind = match refusal {
            TransferRefusal::UnknownRegion(_) => RefusalKind::NotFound,
            TransferRefusal::NoLeader(_) => RefusalKind::Unavailable,
            TransferRefusal::NotAble { .. } => RefusalKind::FailedPrecondition,
            TransferRefusal::Operator(refused) => return refused.into(),
        };
        Self::new(kind, refusal.to_string())
    }
}
