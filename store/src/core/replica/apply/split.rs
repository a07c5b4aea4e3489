//! Applies a split atomically, in one batch.

use std::sync::Arc;

use quorate_consensus::api::NewGroup;
use quorate_engine::EngineError;
use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::wire::command::{ApplyState, Split};
use quorate_proto::{Epoch, KeyRange, LogIndex, Peer, PeerId, RangeSet, Region, RegionId, Term};

use super::damage::empty_journals;
use super::{AppliedRegion, Applier, ApplyBatch, RegionChange};
use crate::core::format::keys;
use crate::core::format::region_error::RegionError;
use crate::core::replica::quarantine;
use crate::core::replica::snapshot::serving_state;
use crate::core::state::directory::{LocalRegion, RegionDirectory, ReplicaState, new_group};
use crate::core::state::history_gaps;
use crate::core::state::journal::RegionJournal;

/// A split whose batch is being written.
pub(super) struct AppliedSplit {
    /// The parent after the split.
    parent: Arc<Region>,
    /// The new regions that have a replica here, ascending.
    children: Vec<(Arc<Region>, PeerId)>,
    /// The initial apply state of each child.
    applied: Vec<ApplyState>,
}

impl<T> ApplyBatch<T> {
    pub(super) fn split(
        &mut self,
        slot: &mut AppliedRegion,
        applier: &Applier,
        conf_ver: u64,
        split: Split,
    ) -> Result<Result<(), RegionError>, EngineError> {
        if conf_ver != slot.region.epoch.conf_ver {
            return Ok(Err(RegionError::EpochNotMatch { current: vec![Arc::clone(&slot.region)] }));
        }
        let (parent, children) = match split_region(&slot.region, split) {
            Ok(parts) => parts,
            Err(reason) => {
                return Ok(Err(RegionError::BadSplit { region: slot.region.id, reason }));
            }
        };
        let (directory, engine) = (&applier.directory, applier.engine.as_ref());
        let ranges: Vec<_> =
            children.iter().chain([&parent]).map(|part| part.range.clone()).collect();
        // A gap would lose keys; an overlap would give them two leaders.
        let (whole, id) = (&slot.region.range, slot.region.id);
        let are_adjacent =
            |pair: &[KeyRange]| !pair[0].end.is_empty() && pair[0].end == pair[1].start;
        assert!(ranges.windows(2).all(are_adjacent), "the parts of {id} are not contiguous");
        let covers_range = ranges[0].start == whole.start && parent.range.end == whole.end;
        assert!(covers_range, "the parts of {id} do not cover its range");
        let journals = applier.if_intact(slot, self, |slot, pending| {
            let old = &mut [&mut slot.journal];
            RegionJournal::repartition(old, &ranges, slot.time_ms, engine, &mut pending.batch)
        })?;
        let mut journals = journals.unwrap_or_else(|| empty_journals(&ranges));
        slot.journal = journals.pop().expect("there is one journal for each range");
        let (mut hosted, mut applied) = (Vec::new(), Vec::new());
        for (child, journal) in children.into_iter().zip(journals) {
            let peer = child.peer_on(directory.store()).map(|peer| peer.id);
            match local_child_peer(directory, child.id, peer)? {
                Some(peer) => {
                    keys::put_region_state(&mut self.batch, child.id, &serving_state(&child, peer));
                    let (index, term, raw) = (INITIAL_INDEX, INITIAL_INDEX, journal.state());
                    let mut state = ApplyState { index, term, raw, ..slot.apply_state() };
                    if journal.feed.keeps_history {
                        history_gaps::clip(&mut state.history_gaps, &child.range);
                    }
                    keys::put_apply_state(&mut self.batch, child.id, &state);
                    if slot.local.view().is_quarantined() {
                        quarantine::put_marker(&mut self.batch, child.id);
                    }
                    applied.push(state);
                    hosted.push((Arc::new(child), peer));
                }
                // The child has no replica here any more, so delete its orphaned data.
                None => applier
                    .release(child.id, &child.range, &RangeSet::default())?
                    .delete(None, &mut self.batch),
            }
        }
        if slot.journal.feed.keeps_history {
            // Do not publish this yet: until the batch is written, feeds read the whole old range.
            history_gaps::clip(&mut slot.history_gaps, &parent.range);
        }
        let parent = Arc::new(parent);
        slot.set_region(Arc::clone(&parent));
        keys::put_region_state(&mut self.batch, parent.id, &slot.state());
        self.changes.push(RegionChange::Split(AppliedSplit { parent, children: hosted, applied }));
        Ok(Ok(()))
    }
}

impl AppliedSplit {
    /// Updates the in-memory `RegionDirectory` after the split's batch is written, and returns the
    /// children's Raft groups for the caller to create.
    pub(super) fn publish(
        self,
        slot: &AppliedRegion,
        directory: &RegionDirectory,
        created: &mut Vec<AppliedRegion>,
    ) -> Vec<NewGroup> {
        let campaign = slot.local.view().is_leader();
        let at = (LogIndex(INITIAL_INDEX), Term(INITIAL_INDEX));
        let regions: Vec<Arc<Region>> =
            self.children.iter().map(|(region, _)| Arc::clone(region)).collect();
        let locals = directory.split(&slot.local, self.parent, self.children);
        let host = |((local, region), applied): ((Arc<LocalRegion>, Arc<Region>), _)| {
            let group = new_group(&local, &region, at, campaign);
            created.push(AppliedRegion::new(local, region, (None, Vec::new()), applied));
            group
        };
        locals.into_iter().zip(regions).zip(&self.applied).map(host).collect()
    }
}

/// Returns the shrunken parent and its children in key order. All get the same version: the
/// parent's plus the number of children.
fn split_region(region: &Region, split: Split) -> Result<(Region, Vec<Region>), &'static str> {
    if split.children.is_empty() {
        return Err("no new region is specified");
    }
    let version = region.epoch.version + split.children.len() as u64;
    let epoch = Epoch { version, ..region.epoch };
    let mut start = region.range.start.clone();
    let mut children: Vec<Region> = Vec::with_capacity(split.children.len());
    for child in split.children {
        let id = RegionId(child.region_id);
        if child.region_id == 0 || id == region.id || children.iter().any(|other| other.id == id) {
            return Err("an id of a new region is zero or used twice");
        }
        if child.key <= start || !region.range.contains(&child.key) {
            return Err("a split key is outside the region or out of order");
        }
        if child.peer_ids.len() != region.peers.len() || child.peer_ids.contains(&0) {
            return Err("a new region has a zero peer id, or not one peer id for each replica");
        }
        let peer = |(old, id): (&Peer, u64)| Peer { id: PeerId(id), ..*old };
        let peers = region.peers.iter().zip(child.peer_ids).map(peer).collect();
        let range = KeyRange::new(start, child.key.clone());
        start = child.key;
        children.push(Region { id, range, epoch, peers });
    }
    let range = KeyRange::new(start, region.range.end.clone());
    let parent = Region { range, epoch, id: region.id, peers: region.peers.clone() };
    Ok((parent, children))
}

/// Returns the local peer of a child, unless it was removed or replaced by a newer peer before the
/// local parent applied the split.
fn local_child_peer(
    directory: &RegionDirectory,
    child: RegionId,
    peer: Option<PeerId>,
) -> Result<Option<PeerId>, EngineError> {
    let Some(peer) = peer else { return Ok(None) };
    if directory.tombstone(child).is_some_and(|removed| peer <= removed) {
        return Ok(None);
    }
    let Some(local) = directory.get(child) else { return Ok(Some(peer)) };
    match &*local.state() {
        ReplicaState::Uninitialized { .. } if local.peer() == peer => Ok(Some(peer)),
        ReplicaState::Uninitialized { .. } | ReplicaState::Tombstone => Ok(None),
        ReplicaState::Serving(other)
        | ReplicaState::Merging(other, _)
        | ReplicaState::Installing(other)
        | ReplicaState::Removing(other) => Err(keys::corrupt(
            "the cluster's region map",
            &format!("split child {child} already exists here with range {}", other.range),
        )),
    }
}
