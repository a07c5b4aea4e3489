//! The wire form of blind commits, which are prewrites with Quorate's own fields.

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::alignment::{MAX_SEQUENCE_BYTES, MAX_SEQUENCE_VALUES};
use quorate_proto::limits::check_value;
use quorate_proto::wire::kvrpcpb::atomic_write::{Condition, Update};
use quorate_proto::wire::kvrpcpb::{
    AtomicMismatch, AtomicWrite, Fence, PrewriteRequest, PrewriteResponse, ValueSequence,
};

use super::requests::check_limit;
use super::{parse_prewrite, prewrite_response};
use crate::core::mvcc::{
    Assertion, BlindCommit, BlindOutcome, BlindWrite, CommitMode, Key, Mutation, MutationKind,
    MvccError, Prewrite, PrewriteOutcome, ValueUpdate, WriteCondition,
};

/// Parses a prewrite that has `blind` or `atomic` set.
///
/// # Errors
/// The request exceeds a limit or violates the protocol.
pub fn parse_blind_commit(mut request: PrewriteRequest) -> Result<BlindCommit, MvccError> {
    let atomic = request.atomic.take();
    let Prewrite {
        start_ts,
        primary,
        min_commit_ts,
        for_update_ts,
        mutations,
        mode,
        alignment,
        known_gap_ts,
        ..
    } = parse_prewrite(request)?;
    if for_update_ts.is_some() || mode != (CommitMode::OnePhase { max_commit_ts: Tso::ZERO }) {
        let reason = "a blind commit needs try_one_pc, without for_update_ts or max_commit_ts";
        return Err(MvccError::Invalid(reason));
    }
    let writes = match atomic {
        None => mutations.into_iter().map(parse_mutation).collect::<Result<_, _>>()?,
        Some(atomic) if mutations.is_empty() => vec![parse_atomic(primary, atomic)?],
        Some(_) => return Err(MvccError::Invalid("an atomic write cannot have mutations")),
    };
    let proposed_commit_ts =
        Some(min_commit_ts).filter(|at| *at > start_ts.next() && alignment.allows(*at));
    Ok(BlindCommit { start_ts, known_gap_ts, proposed_commit_ts, alignment, writes })
}

fn parse_mutation(mutation: Mutation) -> Result<BlindWrite, MvccError> {
    let update = match (mutation.kind, mutation.assertion) {
        (MutationKind::Put(value), Assertion::None) => ValueUpdate::Set(Some(value)),
        (MutationKind::Delete, Assertion::None) => ValueUpdate::Set(None),
        _ => return Err(MvccError::Invalid("a blind commit takes only plain puts and deletes")),
    };
    Ok(BlindWrite { key: Key::new(&mutation.key), user_key: mutation.key, condition: None, update })
}

fn parse_atomic(user_key: Bytes, atomic: AtomicWrite) -> Result<BlindWrite, MvccError> {
    let checked = |value: Bytes| check_value(&value).map(|()| Some(value));
    let update = match atomic.update {
        Some(Update::Put(value)) => ValueUpdate::Set(checked(value)?),
        Some(Update::Delete(_)) => ValueUpdate::Set(None),
        Some(Update::Add(by)) => ValueUpdate::Add(by),
        Some(Update::Sequence(sequence)) => parse_sequence(sequence)?,
        None => return Err(MvccError::Invalid("the atomic write has no supported update")),
    };
    let condition = match atomic.condition {
        Some(Condition::Always(_)) => None,
        Some(Condition::Value(value)) => Some(WriteCondition::Value(checked(value)?)),
        Some(Condition::Absent(_)) => Some(WriteCondition::Value(None)),
        Some(Condition::CommitTs(at)) => Some(WriteCondition::CommittedAt(Tso(at))),
        Some(Condition::Fence(Fence { commit_ts, since })) => {
            let value = Some(Tso(commit_ts)).filter(|at| !at.is_zero());
            Some(WriteCondition::Fence { value, since: Tso(since) })
        }
        None => return Err(MvccError::Invalid("the atomic write has no supported condition")),
    };
    Ok(BlindWrite { key: Key::new(&user_key), user_key, condition, update })
}

fn parse_sequence(sequence: ValueSequence) -> Result<ValueUpdate, MvccError> {
    check_limit("the number of values in a sequence", sequence.values.len(), MAX_SEQUENCE_VALUES)?;
    let values: Vec<_> = sequence.values.into_iter().map(|it| it.value).collect();
    values.iter().flatten().try_for_each(|value| check_value(value))?;
    match &values[..] {
        [] => Err(MvccError::Invalid("a sequence needs a value")),
        [only] => Ok(ValueUpdate::Set(only.clone())),
        _ => {
            let bytes = values.iter().flatten().map(Bytes::len).sum();
            check_limit("the bytes of a sequence", bytes, MAX_SEQUENCE_BYTES)?;
            Ok(ValueUpdate::Sequence(values))
        }
    }
}

/// Builds the response to a blind commit.
pub fn blind_commit_response(outcome: BlindOutcome) -> PrewriteResponse {
    match outcome {
        BlindOutcome::Committed(at, sum) => {
            PrewriteResponse { one_pc_commit_ts: at.0, sum, ..PrewriteResponse::default() }
        }
        BlindOutcome::Mismatch(found) => {
            let found =
                found.map(|it| AtomicMismatch { value: it.value, commit_ts: it.commit_ts.0 });
            PrewriteResponse { mismatch: Some(found.unwrap_or_default()), ..Default::default() }
        }
        BlindOutcome::Locked(locks) => prewrite_response(Ok(PrewriteOutcome::Locked(locks))),
        BlindOutcome::Failed(error) => prewrite_response(Err(error)),
    }
}
