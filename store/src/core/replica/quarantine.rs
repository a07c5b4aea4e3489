//! Replicas whose data is damaged or differs from that of the other replicas.
//!
//! A quarantined replica serves no request and sends no snapshot. It stays in its Raft group and
//! applies splits, merges and membership changes, but no data writes. Replicas that are split from
//! it, or into which it is merged, are quarantined too. It requests a snapshot, whose installation
//! ends the quarantine (`docs/design/damage.md#rebuilding-a-replica`).
//!
//! Damage is handled in two steps. It is *contained* by quarantining the affected replicas, and
//! then *excised*: the engine drops the damaged range from its files.
//!
//! Invariant: a marker in [`Cf::Meta`] is written before, or together with, the first change that
//! makes the replica's data readable but wrong. The marker is empty, or holds the region as of the
//! time when its data was saved, after which that data need not be [saved](super::release) again.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::DerefMut;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_engine::{Cf, Damage, Engine, EngineError, Reader, WriteBatch};
use quorate_proto::wire::metapb;
use quorate_proto::{KeyRange, RangeSet, Region, RegionId, Role};

use super::apply::{AppliedRegion, Applier};
use crate::core::format::keys;
use crate::core::state::directory::{LocalRegion, RegionDirectory, Visitor};

/// Maximum number of [`DamageFinding`]s queued for reporting. Further ones are only logged.
const MAX_FINDINGS: usize = 64;

/// The result of [`Applier::contain`]: the quarantined replicas and the ranges left to excise.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Containment {
    /// The damaged replicas that wait for space for their copies.
    pub unsaved: Vec<RegionId>,
    /// The replicas that are quarantined. Their Raft groups must be woken to request a snapshot.
    pub quarantined: Vec<RegionId>,
    /// The ranges to excise. Call [`Applier::finish_excision`] after each.
    pub to_excise: Vec<Damage>,
    /// An affected region that has no other voter. It keeps its data, so that its intact keys stay
    /// readable.
    pub only_replica: Option<RegionId>,
}

/// Damage whose replicas were quarantined, to be reported as an event.
#[derive(Debug, PartialEq, Eq)]
pub struct DamageFinding {
    /// A description of the damage, including the file name.
    pub reason: String,
    /// The replicas that were quarantined.
    pub regions: Vec<RegionId>,
}

/// The result of [`repair`].
#[derive(Debug, Default)]
pub struct RepairOutcome {
    /// The damaged replicas that wait for space for their copies.
    pub unsaved: Vec<RegionId>,
    /// True if any range was excised.
    pub has_excised: bool,
    /// For each damage that stays, a region whose only voter has it, and the reason.
    pub unrepairable: Vec<(RegionId, String)>,
}

/// Quarantines the replicas affected by any damage that the engine lists, and excises the damaged
/// ranges. An excision may block, so the applier is unlocked during it, and `on_quarantine` is
/// called before it. See [`Applier::contain`] for `installing`.
///
/// # Errors
/// An engine error: stop the process.
pub fn repair<G: DerefMut<Target = Applier>>(
    engine: &dyn Engine,
    lock: impl Fn() -> G,
    installing: Option<&Region>,
    on_quarantine: impl Fn(),
) -> Result<RepairOutcome, EngineError> {
    let mut outcome = RepairOutcome::default();
    for damage in engine.damage() {
        let Containment { to_excise: excise, only_replica, unsaved, .. } =
            lock().contain(&damage, installing)?;
        outcome.unsaved.extend(unsaved);
        if let Some(region) = only_replica {
            outcome.unrepairable.push((region, damage.reason));
        }
        for part in excise {
            on_quarantine();
            let result = engine.excise(&part);
            lock().finish_excision(&part);
            match result {
                Ok(()) => outcome.has_excised = true,
                Err(error) if error.is_fatal() => return Err(error),
                Err(error) => tracing::warn!(%error, "could not remove damaged data; will retry"),
            }
        }
    }
    Ok(outcome)
}

impl Applier {
    /// Durably quarantines a replica. Returns false, and changes nothing, if the replica has no
    /// data here or is the only voter of its region.
    ///
    /// # Errors
    /// An engine error: stop the process.
    pub fn quarantine(&mut self, region: RegionId) -> Result<bool, EngineError> {
        let Some(slot) = self.slots.get(&region).filter(|slot| can_rebuild(slot)) else {
            return Ok(false);
        };
        let mut batch = WriteBatch::new();
        self.mark_quarantined(&slot.local, &mut batch)?;
        self.engine.write_synced(batch)?;
        Ok(true)
    }

    /// Like [`Applier::quarantine`], for a replica that a repair has saved elsewhere.
    ///
    /// # Errors
    /// An engine error: stop the process.
    pub fn quarantine_saved(&mut self, region: RegionId) -> Result<bool, EngineError> {
        let Some(slot) = self.slots.get(&region).filter(|slot| can_rebuild(slot)) else {
            return Ok(false);
        };
        let mut batch = WriteBatch::new();
        self.mark_quarantined(&slot.local, &mut batch)?;
        put_saved_marker(&mut batch, &slot.region);
        self.engine.write_synced(batch)?;
        Ok(true)
    }

    /// Durably quarantines the replicas whose applied log contradicts their leader's. Returns those
    /// that were not quarantined before.
    ///
    /// # Errors
    /// An engine error: stop the process.
    pub fn quarantine_diverged(&mut self) -> Result<Vec<RegionId>, EngineError> {
        let views = self.slots.values().map(|slot| slot.local.view());
        let diverged = views.filter(|view| view.is_diverged() && !view.is_quarantined());
        let mut regions: Vec<_> = diverged.map(|view| view.group()).collect();
        regions.sort_unstable();
        let mut quarantined = Vec::new();
        for region in regions {
            if self.quarantine(region)? {
                quarantined.push(region);
            }
        }
        Ok(quarantined)
    }

    /// Quarantines a replica that cannot apply an entry as its leader did, because its store lacks
    /// part of the leader's history. Adds the marker to `batch`.
    pub(in crate::core) fn quarantine_forked(
        &mut self,
        slot: &AppliedRegion,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        if slot.local.view().is_quarantined() {
            return Ok(());
        }
        self.forked.push(slot.region.id);
        self.mark_quarantined(&slot.local, batch)
    }

    /// Returns the replicas that were quarantined since the last call because they lack part of
    /// their leader's history.
    pub fn take_forked(&mut self) -> Vec<RegionId> {
        std::mem::take(&mut self.forked)
    }

    /// Durably quarantines every replica that has keys in a damaged range and can be rebuilt.
    /// `installing` is a region whose data is being replaced, so that its part of the range can be
    /// excised too.
    ///
    /// # Errors
    /// An engine error: stop the process.
    pub fn contain(
        &mut self,
        damage: &Damage,
        installing: Option<&Region>,
    ) -> Result<Containment, EngineError> {
        let affected = self.slots.values().filter(|slot| part_in(damage, &slot.region).is_some());
        let mut affected: Vec<_> = affected.collect();
        affected.sort_by_key(|slot| slot.region.id);
        let only_replica = affected.iter().find(|it| !can_rebuild(it)).map(|it| it.region.id);
        affected.retain(|slot| can_rebuild(slot));
        let (mut replicas, mut unsaved, mut batch) = (Vec::new(), Vec::new(), WriteBatch::new());
        for (local, region) in
            Vec::from_iter(affected.iter().map(|it| (it.local.clone(), it.region.clone())))
        {
            if self.take_space(&region)? {
                replicas.push((local, region));
                continue;
            }
            // Its part of the damage stays until it can be saved.
            unsaved.push(region.id);
            if !local.view().is_quarantined() {
                self.mark_quarantined(&local, &mut batch)?;
                self.engine.write_synced(std::mem::take(&mut batch))?;
            }
        }
        let regions = replicas.iter().map(|(_, region)| &**region).chain(installing);
        let excise: Vec<_> = match only_replica.is_some() || !unsaved.is_empty() {
            true => regions.filter_map(|region| part_in(damage, region)).collect(),
            false => vec![damage.clone()],
        };
        if excise.is_empty() {
            return Ok(Containment { only_replica, unsaved, ..Containment::default() });
        }
        for (local, region) in &replicas {
            self.mark_quarantined(local, &mut batch)?;
            if self.release(region.id, &region.range, &RangeSet::default())?.is_saved {
                put_saved_marker(&mut batch, region);
            }
        }
        self.engine.write_synced(batch)?;
        let quarantined: Vec<_> = replicas.iter().map(|(_, region)| region.id).collect();
        let finding = DamageFinding { reason: damage.reason.clone(), regions: quarantined.clone() };
        if self.findings.len() < MAX_FINDINGS {
            self.findings.push(finding);
        } else {
            tracing::warn!(?finding, "found a damaged file");
        }
        self.excising.extend(excise.iter().cloned());
        Ok(Containment { quarantined, to_excise: excise, only_replica, unsaved })
    }

    /// Returns the damage that was contained since the last call.
    pub fn take_findings(&mut self) -> Vec<DamageFinding> {
        std::mem::take(&mut self.findings)
    }

    /// Records that the engine has finished excising a range, so that snapshots can repair it.
    pub fn finish_excision(&mut self, damage: &Damage) {
        if let Some(at) = self.excising.iter().position(|other| other == damage) {
            self.excising.swap_remove(at);
        }
    }

    /// Stops a replica from serving, and adds its marker to a batch.
    pub(in crate::core) fn mark_quarantined(
        &self,
        local: &LocalRegion,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        local.view().set_quarantined(true);
        put_first_marker(self.engine.as_ref(), batch, local.id())
    }

    /// Handles the `result` of ingesting a snapshot's file. An installation cannot be abandoned once
    /// it has begun, so damage that made the ingestion fail is excised at once, and it is retried.
    pub(in crate::core) fn retry_despite_damage(
        &mut self,
        mut result: Result<(), EngineError>,
        name: &str,
        region: &Region,
    ) -> Result<(), EngineError> {
        let KeyRange { start, end } = &region.range;
        // Each attempt reveals only the first damaged file.
        loop {
            let error = match result {
                Err(error @ EngineError::Damaged { .. }) => error,
                result => return result,
            };
            let engine = self.engine.clone();
            let this = RefCell::new(&mut *self);
            let borrow = || RefMut::map(this.borrow_mut(), |this| &mut **this);
            if !repair(engine.as_ref(), borrow, Some(region), || ())?.has_excised {
                return Err(error);
            }
            result = engine.ingest(name, start, end);
        }
    }

    /// Returns true if an excision in progress may still change keys of the region.
    pub(in crate::core) fn is_being_excised(&self, region: &Region) -> bool {
        self.excising.iter().any(|damage| part_in(damage, region).is_some())
    }
}

/// Returns the local replicas that have diverged or wait for a rebuild.
pub(crate) fn damaged_replicas(directory: &RegionDirectory) -> Vec<Arc<LocalRegion>> {
    let is_damaged =
        |local: &LocalRegion| local.view().needs_rebuild() || local.view().is_diverged();
    let mut replicas = directory.visit_while(Visitor::Damage, is_damaged).replicas;
    replicas.retain(|local| is_damaged(local));
    replicas
}

/// Returns the initialized local replicas that wait for a rebuild, in key order.
pub fn rebuilding_regions(directory: &RegionDirectory) -> Vec<RegionId> {
    let locals = damaged_replicas(directory).into_iter().filter(|it| it.view().needs_rebuild());
    let regions = locals.filter_map(|it| Some((it.state().region()?.range.start.clone(), it.id())));
    BTreeMap::from_iter(regions).into_values().collect()
}

/// Returns true if another voter can lead the region and send a snapshot.
fn can_rebuild(slot: &AppliedRegion) -> bool {
    slot.region.peers.iter().any(|peer| peer.id != slot.local.peer() && peer.role != Role::Learner)
}

/// Returns true if the replica has a quarantine marker.
pub(in crate::core) fn has_marker(
    reader: &dyn Reader,
    region: RegionId,
) -> Result<bool, EngineError> {
    Ok(reader.get(Cf::Meta, &keys::quarantine(region))?.is_some())
}

/// Adds a quarantine marker to a batch, and raises the data directory's format so that releases
/// without markers refuse to open it. Only the recovery of an old directory can find it lower.
pub(in crate::core) fn put_first_marker(
    reader: &dyn Reader,
    batch: &mut WriteBatch,
    region: RegionId,
) -> Result<(), EngineError> {
    if !has_marker(reader, region)? {
        put_marker(batch, region);
    }
    keys::require_version(reader, batch, keys::QUARANTINE_FORMAT)
}

/// Adds a quarantine marker to a batch. The data directory's format must already support markers.
pub(in crate::core) fn put_marker(batch: &mut WriteBatch, region: RegionId) {
    batch.put(Cf::Meta, keys::quarantine(region), Bytes::new());
}

/// Adds a quarantine marker to a batch that says that the replica's data is saved.
fn put_saved_marker(batch: &mut WriteBatch, region: &Region) {
    batch.put(Cf::Meta, keys::quarantine(region.id), metapb::Region::from(region).encode_to_vec());
}

/// Returns true if a replica is quarantined, and its data in `range` was saved since.
pub(super) fn is_saved(
    reader: &dyn Reader,
    region: RegionId,
    range: &KeyRange,
) -> Result<bool, EngineError> {
    let marker = reader.get(Cf::Meta, &keys::quarantine(region))?.unwrap_or_default();
    let saved = metapb::Region::decode(marker).unwrap_or_default();
    Ok(saved.id == region.0 && KeyRange::new(saved.start_key, saved.end_key).covers(range))
}

/// Returns the part of the damage that lies in a region.
fn part_in(damage: &Damage, region: &Region) -> Option<Damage> {
    let mut parts = Cf::region(&region.range.start, &region.range.end).into_iter();
    parts.find_map(|(cf, range)| damage.intersection(cf, &range))
}
