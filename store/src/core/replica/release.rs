//! The gate that a replica's data passes before it is overwritten or removed
//! (`docs/design/damage.md#disputed-keys`).
//!
//! A disputed replica may be the only right one, so `release` first [saves](super::saved) a copy
//! of it. Only its result can delete a replica's data. These are all the callers:
//!
//! | Caller | Releases |
//! |---|---|
//! | the installation of a snapshot | the replica, and those that were merged into it |
//! | a removal, also one that a restart finishes | the replica |
//! | a split | a part whose replica has been removed from this store |
//! | the containment of damage | the replicas whose damaged keys are to be excised |
//! | unsafe recovery | the replicas that new regions do not fully take over |
//!
//! Deliberately absent: a refusal. Neither Raft nor placement can take back what led here. Instead,
//! a store admits a snapshot only if it has space for the copy ([`saved_before_snapshot`]), and
//! postpones a removal or an excision until it has.

use quorate_engine::{Cf, Engine, EngineError, Reader, WriteBatch};
use quorate_proto::wire::consistency::saved_replica::State;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{KeyRange, RangeSet, Region, RegionId};

use super::snapshot::parse_state;
use super::{quarantine, saved};
use crate::core::format::keys;
use crate::core::state::directory::RegionDirectory;
use crate::core::state::disputes::{Disputes, Standing};

/// The presumed size of a replica that is too damaged for an estimate: that of a large region.
const DAMAGED_BYTES: u64 = 96 << 20;

/// Keys whose local data may be destroyed.
#[must_use]
pub(in crate::core) struct Released {
    keys: KeyRange,
    /// True if a copy was made.
    pub(in crate::core) is_saved: bool,
}

impl Released {
    /// Adds the deletion of the data to a batch, except for the sorted ranges in `kept`.
    pub(in crate::core) fn delete<'a>(
        self,
        kept: impl IntoIterator<Item = &'a KeyRange>,
        batch: &mut WriteBatch,
    ) {
        for hole in self.keys.holes(kept) {
            for (cf, range) in Cf::region(&hole.start, &hole.end) {
                keys::delete_range(batch, cf, range);
            }
        }
    }
}

/// Releases the data that the local replica of `region` has in `keys`, after durably saving it if
/// it may be disputed. `reported` are the disputed keys according to another store.
pub(in crate::core) fn release(
    engine: &dyn Engine,
    disputes: &Disputes,
    (region, keys): (RegionId, &KeyRange),
    reported: &RangeSet,
) -> Result<Released, EngineError> {
    let state = copy_to_make(engine, disputes, (region, keys), reported)?;
    if let Some(state) = state {
        saved::save(engine, region, keys, state)?;
        // The replica still exists, so every report counts either it or its copy.
        saved::recount(engine, disputes)?;
    }
    disputes.on_saved(keys);
    Ok(Released { keys: keys.clone(), is_saved: state.is_some() })
}

/// Returns the space that the copy of a local replica would need, or `None` if it gets no copy.
pub(in crate::core) fn copy_bytes(
    engine: &dyn Engine,
    disputes: &Disputes,
    Region { id, range, .. }: &Region,
) -> Result<Option<u64>, EngineError> {
    let copy = copy_to_make(engine, disputes, (*id, range), &RangeSet::default())?;
    let size = || engine.approximate_region_size(&range.start, &range.end);
    // The copy is in the write-ahead log until it is flushed.
    Ok(copy.map(|_| 2 * size().unwrap_or(DAMAGED_BYTES)))
}

/// Returns the ranges that the installation of an incoming snapshot would copy.
pub fn saved_before_snapshot(
    reader: &dyn Reader,
    directory: &RegionDirectory,
    message: &Envelope,
) -> Vec<KeyRange> {
    let Some(Ok(new)) = message.snapshot.as_ref().map(|it| parse_state(it.state.clone())) else {
        return Vec::new();
    };
    let is_undisputed = directory.disputes().standing(&KeyRange::default()) == Standing::Undisputed;
    if is_undisputed && new.disputed.is_empty() {
        return Vec::new();
    }
    let all = directory.all().into_iter().filter_map(|local| local.state().region().cloned());
    let replaced = all.filter(|old| {
        old.id == new.region.id
            || new.merged_regions.contains(&old.id)
            || old.range.overlaps(&new.region.range)
    });
    let copied = replaced.filter(|old| {
        copy_to_make(reader, directory.disputes(), (old.id, &old.range), &new.disputed) != Ok(None)
    });
    copied.map(|old| old.range.clone()).collect()
}

fn copy_to_make(
    reader: &dyn Reader,
    disputes: &Disputes,
    (region, keys): (RegionId, &KeyRange),
    reported: &RangeSet,
) -> Result<Option<State>, EngineError> {
    let state = match disputes.standing(keys) {
        Standing::Disputed => State::Disputed,
        Standing::Unknown | Standing::Undisputed if reported.overlaps(keys) => State::Disputed,
        Standing::Unknown => State::Presumed,
        Standing::Undisputed => return Ok(None),
    };
    Ok((!quarantine::is_saved(reader, region, keys)?).then_some(state))
}
