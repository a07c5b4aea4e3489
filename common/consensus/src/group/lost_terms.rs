//! Skips the terms that an older copy of a data directory has missed.
//!
//! Raft tells two logs apart by their terms. If a copy helped to elect a leader in a term that the
//! lost history has used too, a replica with that history could keep its own entries unnoticed.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, EngineError, Reader, WriteBatch};
use raft::INVALID_ID;

use super::records;

/// Number of terms to skip: more than a group is likely to have used since any copy.
const LOST_TERMS: u64 = 10_000;

/// Adds to a batch a higher term for every stored group. No group may be running. The term is at
/// least `wall_ms`, so that accepting the same copy again does not repeat the terms of the first time.
///
/// # Errors
/// The engine fails, or a hard state is unreadable.
pub(crate) fn skip_lost_terms(
    reader: &dyn Reader,
    wall_ms: u64,
    batch: &mut WriteBatch,
) -> Result<(), EngineError> {
    let mut from = Bytes::new();
    loop {
        let mut next = None;
        reader.scan(Cf::Raft, &from, b"", Direction::Forward, &mut |key, _| {
            next = records::group_of(key);
            ControlFlow::Break(())
        })?;
        let Some(group) = next else { return Ok(()) };
        if let Some(value) = reader.get(Cf::Raft, &records::hard_state_key(group))? {
            let mut state = records::parse_hard_state(group, &value).map_err(|error| {
                EngineError::Corrupt { what: format!("log of {group}"), reason: error.to_string() }
            })?;
            state.term = state.term.saturating_add(LOST_TERMS).max(wall_ms);
            state.vote = INVALID_ID;
            records::put_hard_state(group, &state, batch);
        }
        from = records::group_bounds(group).1;
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::{Engine, MemoryEngine};
    use quorate_proto::RegionId;
    use raft::eraftpb::HardState;

    use super::*;

    #[test]
    fn each_acceptance_of_a_copy_has_its_own_terms() {
        let accept_at = |wall_ms| {
            let (engine, mut batch, group) = (MemoryEngine::new(), WriteBatch::new(), RegionId(4));
            let stored = HardState { term: 7, vote: 2, ..HardState::default() };
            records::put_hard_state(group, &stored, &mut batch);
            engine.write(std::mem::take(&mut batch)).unwrap();
            skip_lost_terms(&engine, wall_ms, &mut batch).unwrap();
            engine.write(batch).unwrap();
            let value = engine.get(Cf::Raft, &records::hard_state_key(group)).unwrap().unwrap();
            let state = records::parse_hard_state(group, &value).unwrap();
            (state.term, state.vote)
        };
        assert_eq!([0, 50_000, 60_000].map(accept_at), [(10_007, 0), (50_000, 0), (60_000, 0)]);
    }
}
