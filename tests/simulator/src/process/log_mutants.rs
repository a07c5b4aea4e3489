//! Mutants (deliberate bugs) that alter the writes of Raft's log and hard state.

use quorate_engine::{MemoryEngine, Op, Reader, WriteBatch};

use crate::checks::disks::{ENTRY, HARD_STATE, VOTE_OFFSET};
use crate::cx::SimContext;
use crate::mutant::Mutant;

/// Mutates a Raft worker's write.
pub(super) fn mutate_write(batch: WriteBatch, disk: &MemoryEngine, cx: &SimContext) -> WriteBatch {
    let drops_votes = cx.has_mutant(Mutant::VoteNotPersisted);
    let keeps_entries = cx.has_mutant(Mutant::OverwriteNotPersisted);
    if !drops_votes && !keeps_entries {
        return batch;
    }
    let mut mutated = WriteBatch::new();
    for op in batch.into_ops() {
        match op {
            // A key's tag follows the group id.
            Op::Put { cf, key, value } => match (key[8], disk.get(cf, &key)) {
                (HARD_STATE, _) if drops_votes => {
                    let mut value = value.to_vec();
                    value[VOTE_OFFSET..][..8].fill(0);
                    mutated.put(cf, key, value);
                }
                (ENTRY, Ok(Some(old))) if keeps_entries => mutated.put(cf, key, old),
                _ => mutated.put(cf, key, value),
            },
            Op::Delete { cf, key } => mutated.delete(cf, key),
            Op::DeleteRange { cf, start, end } => mutated.delete_range(cf, start, end),
        }
    }
    mutated
}
