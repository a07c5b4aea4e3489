//! The encoding of the scheduling fields that both commands and stored records contain: the state of
//! a store, and the outcome of an operator.

use quorate_proto::StoreId;
use quorate_proto::wire::placement_state as wire;

use super::BadCommand;
use crate::core::changes::operators::{EndedOperator, OperatorOutcome};
use crate::core::cluster::stores::PersistedStoreState;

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
