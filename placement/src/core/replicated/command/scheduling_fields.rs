//! The encoding of the scheduling fields that both commands and stored records contain: the state of
//! a store, and the outcome of an operator.
//!
//! Later releases added values to these fields. This file therefore also computes the minimum
//! cluster version that can represent them, and a [`Plan`] that contains them.

use quorate_proto::StoreId;
use quorate_proto::version::Feature;
use quorate_proto::wire::placement_state as wire;

use super::{BadCommand, Plan};
use crate::core::changes::lifecycle::{LearnerPurpose, MemberRecord};
use crate::core::changes::operators::{EndedOperator, Operator, OperatorOutcome};
use crate::core::cluster::slow_stores::{SlowStore, SlowStores};
use crate::core::cluster::stores::PersistedStoreState;

impl Plan {
    /// Returns the minimum cluster version that can represent this plan.
    pub(super) fn min_cluster_version(&self) -> u32 {
        let lifecycles = self.lifecycles.iter().map(|(_, records)| lifecycle_min_version(records));
        let operators = self.operators.iter().map(Operator::min_cluster_version);
        let outcomes = self.outcomes.first().map(|_| Feature::OperatorOutcomes.since());
        let slow_stores = self.slow_stores.as_ref().map(slow_stores_min_version);
        let receipts = self.receipts.first().map(|_| Feature::Receipts.since());
        let all = operators.chain(lifecycles).chain(outcomes).chain(slow_stores).chain(receipts);
        all.max().unwrap_or(Feature::Plans.since())
    }
}

/// Returns the minimum cluster version that can represent a list of slow stores.
pub(crate) fn slow_stores_min_version(stores: &SlowStores) -> u32 {
    match stores.values().any(SlowStore::is_failing) {
        true => Feature::LeaderEviction.since(),
        false => Feature::SlowStores.since(),
    }
}

/// Returns the minimum cluster version that can represent the records of a Raft group's joining and
/// leaving members.
pub(crate) fn lifecycle_min_version(records: &[MemberRecord]) -> u32 {
    if records.iter().any(|it| it.purpose != LearnerPurpose::Unknown || it.span.is_some()) {
        return Feature::LearnerPurposes.since();
    }
    if records.iter().any(|record| record.is_for_rule) {
        return Feature::RuleLearners.since();
    }
    match records.iter().any(|record| record.was_ready_ms.is_some()) {
        true => Feature::OperatorOutcomes.since(),
        false => Feature::Plans.since(),
    }
}

pub(crate) fn ended_to_wire(ended: &EndedOperator, number: u64) -> wire::EndedOperator {
    let (end, why) = match &ended.outcome {
        OperatorOutcome::Done => (wire::End::Done, ""),
        OperatorOutcome::Superseded => (wire::End::Overtaken, ""),
        OperatorOutcome::TimedOut => (wire::End::TimedOut, ""),
        OperatorOutcome::Cancelled => (wire::End::Cancelled, ""),
        OperatorOutcome::Refused(why) => (wire::End::Refused, why.as_str()),
        OperatorOutcome::Failed(why) => (wire::End::Failed, why.as_str()),
    };
    wire::EndedOperator {
        operator: Some((&ended.operator).into()),
        end: end.into(),
        why: why.to_owned(),
        at_ms: ended.at_ms,
        number,
    }
}

pub(crate) fn ended_from_wire(
    wire: wire::EndedOperator,
) -> Result<(u64, EndedOperator), BadCommand> {
    let end = wire::End::try_from(wire.end);
    let end = match end.map_err(|_| BadCommand::Bound("an operator's outcome"))? {
        wire::End::Done => OperatorOutcome::Done,
        wire::End::Overtaken => OperatorOutcome::Superseded,
        wire::End::TimedOut => OperatorOutcome::TimedOut,
        wire::End::Cancelled => OperatorOutcome::Cancelled,
        wire::End::Refused => OperatorOutcome::Refused(wire.why),
        wire::End::Failed => OperatorOutcome::Failed(wire.why),
    };
    let operator = wire.operator.ok_or(BadCommand::Missing("the operator that ended"))?;
    Ok((
        wire.number,
        EndedOperator { operator: operator.try_into()?, outcome: end, at_ms: wire.at_ms },
    ))
}

/// Returns the minimum cluster version that can represent a store's state.
pub(crate) fn store_state_min_version(persisted_state: PersistedStoreState) -> u32 {
    match persisted_state {
        PersistedStoreState::Joining | PersistedStoreState::Active => 1,
        PersistedStoreState::Leaving { to: None, .. } | PersistedStoreState::Left => {
            Feature::Plans.since()
        }
        PersistedStoreState::Leaving { to: Some(_), .. } => Feature::OperatorOutcomes.since(),
    }
}

/// Encodes a store's state and the id of its replacement store (0 for none).
pub(crate) fn store_state_to_wire(persisted_state: PersistedStoreState) -> (wire::StoreLife, u64) {
    match persisted_state {
        PersistedStoreState::Joining => (wire::StoreLife::Joining, 0),
        PersistedStoreState::Active => (wire::StoreLife::Active, 0),
        PersistedStoreState::Leaving { dead, to } => {
            let wire_state = if dead { wire::StoreLife::Dead } else { wire::StoreLife::Leaving };
            (wire_state, to.map_or(0, StoreId::get))
        }
        PersistedStoreState::Left => (wire::StoreLife::Left, 0),
    }
}

pub(crate) fn store_state_from_wire(
    wire_state: i32,
    to: u64,
) -> Result<PersistedStoreState, BadCommand> {
    let wire_state =
        wire::StoreLife::try_from(wire_state).map_err(|_| BadCommand::Bound("a store's state"))?;
    let to = (to != 0).then_some(StoreId(to));
    Ok(match wire_state {
        wire::StoreLife::Joining => PersistedStoreState::Joining,
        wire::StoreLife::Active => PersistedStoreState::Active,
        wire::StoreLife::Leaving => PersistedStoreState::Leaving { dead: false, to },
        wire::StoreLife::Dead => PersistedStoreState::Leaving { dead: true, to },
        wire::StoreLife::Left => PersistedStoreState::Left,
    })
}
