//! Builds new regions from *retired* replicas: those that unsafe recovery removes because their
//! groups have no quorum. Works directly on the engine, without Raft.
//!
//! A follower learns late that an entry is committed, so the unapplied part of its log may contain
//! acknowledged writes. The whole log is therefore applied, by a separate applier that knows only
//! the retired replicas. Regions that those replicas split off or merge are visible only to that
//! applier and are retired too.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use quorate_consensus::api::{ApplyTask, CommittedEntry};
use quorate_consensus::multi_raft::{durable_entries, last_entry};
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::wire::command::{ApplyState, PeerState, RegionState};
use quorate_proto::{KeyRange, LogIndex, RangeSet, Region, RegionId, StoreId};

use super::survey::changes_epoch;
use super::{ORDER_KEY, ParsedOrder};
use crate::core::format::command::Commands;
use crate::core::format::keys;
use crate::core::replica::apply::{AppliedRegion, Applier, BATCH_BYTES};
use crate::core::replica::snapshot::{serving_state, tombstone_state};
use crate::core::state::directory::PendingMerge;
use crate::core::state::history_gaps;
use crate::core::state::journal::RegionJournal;

/// Applies the retired replicas' logs and creates the new regions (steps 2 and 3 in the parent
/// module). `order`, this store's part of the recovery plan, must already be persisted.
pub(super) fn finish(
    engine: &Arc<dyn Engine>,
    store: StoreId,
    order: &ParsedOrder,
) -> Result<(), EngineError> {
    let mut old = Applier::empty(Arc::clone(engine), store);
    old.directory.disputes().load(engine.as_ref(), true)?;
    // Select by range, because an attempt before a crash may have split the regions.
    for (id, state) in keys::region_states(engine.as_ref())? {
        let has_data = state.state() != PeerState::Tombstone;
        let range = state.region.map(|region| KeyRange::new(region.start_key, region.end_key));
        if has_data
            && range.is_some_and(|range| !overlapping(&order.retired_regions, &range).is_empty())
        {
            old.load_region(id)?;
        }
    }
    // A merge's target cannot apply `CommitMerge` until its source has applied `PrepareMerge`, so
    // replay may take several rounds.
    let mut made_progress = !order.to_create.is_empty();
    while std::mem::take(&mut made_progress) {
        for (id, _) in &order.to_retire {
            while old.replay_batch(*id)? {
                made_progress = true;
            }
        }
    }

    for (region, _) in order.to_retire.iter().filter(|_| !order.to_create.is_empty()) {
        let last = last_entry(engine.as_ref(), *region)?.unwrap_or_default();
        if let Some(slot) = old.slots.get(region).filter(|slot| slot.index < last) {
            tracing::warn!(%region, applied = %slot.index, %last, "log replay stopped early; later entries are lost");
        }
    }

    let mut slots: Vec<AppliedRegion> = old.slots.drain().map(|(_, slot)| *slot).collect();
    slots.sort_by(|one, other| one.region.range.start.cmp(&other.region.range.start));
    let regions: Vec<Region> = slots.iter().map(|slot| slot.region.as_ref().clone()).collect();
    let mut batch = WriteBatch::new();
    for region in &regions {
        erase(&old, region, &order.to_create, &mut batch)?;
    }
    let erased: BTreeSet<RegionId> = regions.iter().map(|region| region.id).collect();
    // `to_tombstone` lists replicas that have no data here and must never be initialized.
    for (id, peer) in order.to_retire.iter().chain(&order.to_tombstone) {
        let known = keys::read_region_state(engine.as_ref(), *id)?.map_or(0, |it| it.peer_id);
        if known <= peer.0 || erased.contains(id) {
            let state = RegionState { retired: true, ..tombstone_state(None, *peer, None) };
            keys::put_region_state(&mut batch, *id, &state);
        }
    }
    for region in &order.to_create {
        let before = &slots[overlapping(&regions, &region.range)];
        if before.iter().any(|slot| slot.local.view().is_quarantined()) {
            tracing::error!(region = %region.id, "recovered from a damaged replica: keys may be missing");
        }
        let journals: Vec<_> = before.iter().map(|it| &it.journal).collect();
        let (range, reader) = (&region.range, engine.as_ref());
        let journal =
            RegionJournal::recovered(&journals, range, order.time_ms, reader, &mut batch)?;
        let applied = ApplyState {
            index: INITIAL_INDEX,
            term: INITIAL_INDEX,
            time_ms: before.iter().map(|slot| slot.time_ms).max().unwrap_or(0),
            safe_point: before.iter().map(|slot| slot.safe_point).max().unwrap_or(0),
            raw: journal.state(),
            // The lost replicas may have had commits that change feeds have already delivered.
            history_gaps: vec![history_gaps::open(range)],
        };
        keys::put_region_state(&mut batch, region.id, &serving_state(region, region.peers[0].id));
        keys::put_apply_state(&mut batch, region.id, &applied);
    }
    batch.delete(Cf::Meta, ORDER_KEY);
    engine.write_synced(batch)
}

/// Deletes a region's metadata, its journal (recent raw write history) and the data that no new
/// region covers.
fn erase(
    applier: &Applier,
    old: &Region,
    create: &[Region],
    batch: &mut WriteBatch,
) -> Result<(), EngineError> {
    batch.delete(Cf::Meta, keys::region_state(old.id));
    keys::delete_apply_state(batch, old.id);
    for (cf, range) in Cf::region(&old.range.start, &old.range.end) {
        if cf == Cf::Journal {
            keys::delete_range(batch, cf, range);
        }
    }
    let kept = create[overlapping(create, &old.range)].iter().map(|new| &new.range);
    if old.range.first_hole(kept.clone()).is_some() {
        applier.release(old.id, &old.range, &RangeSet::default())?.delete(kept, batch);
    }
    Ok(())
}

/// Returns the indexes of the `regions`, which are sorted and disjoint, that overlap `range`.
pub(super) fn overlapping(regions: &[Region], range: &KeyRange) -> Range<usize> {
    let from =
        regions.partition_point(|it| !it.range.end.is_empty() && it.range.end <= range.start);
    from..regions.partition_point(|it| range.end.is_empty() || it.range.start < range.end)
}

impl Applier {
    /// Applies the next entries of a replica's log, committed or not. Returns false if no entry can
    /// be applied.
    fn replay_batch(&mut self, group: RegionId) -> Result<bool, EngineError> {
        let Some(slot) = self.slots.get(&group) else { return Ok(false) };
        let log = self.engine.snapshot();
        let last = last_entry(log.as_ref(), group)?.filter(|last| *last > slot.index);
        let Some(last) = last else { return Ok(false) };
        let mut entries =
            durable_entries::<()>(log.as_ref(), group, slot.index, last, BATCH_BYTES)?;
        let changes = |entry: &CommittedEntry<()>| {
            Commands::new(entry.data.clone()).flatten().any(|command| changes_epoch(&command))
        };
        match entries.iter().position(changes) {
            Some(0) if !self.can_apply(slot, &entries[0])? => return Ok(false),
            Some(at) => entries.truncate(at.max(1)),
            None => {}
        }
        self.apply(vec![ApplyTask { group, entries }], &mut Vec::new())?;
        Ok(true)
    }

    /// Returns false if the entry removes the local replica, splits off a region that already
    /// exists here, or merges a source that is not a retired replica that has prepared that merge.
    fn can_apply(
        &self,
        slot: &AppliedRegion,
        entry: &CommittedEntry<()>,
    ) -> Result<bool, EngineError> {
        let (target, epoch) = (slot.region.id, slot.region.epoch);
        for command in Commands::new(entry.data.clone()).flatten() {
            if command.version < epoch.version || command.conf_ver < epoch.conf_ver {
                // The command is rejected, as on every replica.
                continue;
            }
            let local_peer = slot.local.peer().0;
            if command
                .change_peers
                .is_some_and(|it| it.peers.iter().all(|peer| peer.id != local_peer))
            {
                return Ok(false);
            }
            for child in command.split.iter().flat_map(|split| &split.children) {
                let id = RegionId(child.region_id);
                if keys::read_region_state(self.engine.as_ref(), id)?.is_some() {
                    return Ok(false);
                }
            }
            if let Some(merge) = command.commit_merge {
                let (source, frozen) =
                    (merge.source.unwrap_or_default(), LogIndex(merge.frozen_index));
                let expected_merge =
                    Some(PendingMerge { target, target_epoch: epoch, frozen_index: frozen });
                let source_slot = self.slots.get(&RegionId(source.id));
                if !source_slot.is_some_and(|it| {
                    it.merging == expected_merge && source == it.region.as_ref().into()
                }) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
