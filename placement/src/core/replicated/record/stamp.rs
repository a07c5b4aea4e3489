//! The *stamp* of each record: the cluster version that introduced its format.
//!
//! A stamp is part of the record's bytes, which consistency checks hash. Members of different
//! releases would therefore diverge if a stamp changed, so none ever does, even below the floor. A
//! new kind of record, or a value in a new field, gets the version that introduces it.

use quorate_proto::Role;

use super::StoredRecord;
use crate::core::changes::lifecycle::{LearnerPurpose, MemberRecord};
use crate::core::cluster::slow_stores::SlowStore;
use crate::core::cluster::stores::PersistedStoreState;

impl StoredRecord {
    /// Returns the version that a release must know to load this record.
    pub(super) fn stamp(&self) -> u32 {
        match self {
            // This stamp keeps a release from opening the data of a cluster that is too new for it.
            Self::Cluster(cluster) if cluster.version >= 9 => cluster.version,
            Self::Cluster(_) => 1,
            Self::InitialRegions(_) | Self::Region(_) | Self::FormerRegion(_) => 1,
            Self::Counters(counters) if counters.min_epoch_version > 0 => 17,
            Self::Counters(counters) if counters.members_version > 0 => 3,
            Self::Counters(_) => 1,
            Self::Member(member) => match member.role {
                Role::Voter => 1,
                Role::Learner | Role::IncomingVoter | Role::DemotingVoter => 3,
            },
            Self::Candidate(_) => 3,
            Self::Store(store) => match store.persisted_state {
                PersistedStoreState::Joining | PersistedStoreState::Active => 1,
                PersistedStoreState::Leaving { to: None, .. } | PersistedStoreState::Left => 2,
                PersistedStoreState::Leaving { to: Some(_), .. } => 5,
            },
            Self::Event(_) | Self::Settings(_) => 2,
            Self::Operator(operator) if operator.goal.merge_target().is_some() => 4,
            Self::Operator(_) => 2,
            Self::EndedOperator(..) => 5,
            Self::Lifecycle(_, members) => members.iter().map(member_stamp).max().unwrap_or(2),
            Self::SafePoints(..) => 7,
            Self::Roles(_) => 9,
            Self::Keyspace(_) => 11,
            Self::SlowStores(stores) if stores.values().any(SlowStore::is_failing) => 17,
            Self::SlowStores(_) => 11,
            Self::History(_) | Self::Receipt(_) => 13,
            Self::Node(_) => 14,
            Self::DisputedKeys(_) | Self::LeaderChoices(_) => 17,
            Self::Passwords(_) | Self::Quotas(_) => 18,
        }
    }
}

fn member_stamp(member: &MemberRecord) -> u32 {
    if member.purpose != LearnerPurpose::Unknown || member.span.is_some() {
        17
    } else if member.is_for_rule {
        14
    } else if member.was_ready_ms.is_some() {
        5
    } else {
        2
    }
}
