//! Replicas whose data is damaged or differs from that of the other replicas.
//!
//! A quarantined replica serves no request and sends no snapshot. It stays in its Raft group and applies
//! splits, merges and membership changes, but no data. Regions that split off it or absorb it are
//! quarantined too. Installing a snapshot ends the quarantine; the group asks for one by itself
//! (`docs/adr/0055-damaged-replicas-are-rebuilt-in-place.md`).
//!
//! Invariant: a marker in [`Cf::Meta`] is written before, or together with, the first change that makes
//! the replica's data readable but wrong.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::engine::{Cf, Damage, Direction, EngineError, Reader, Visit, WriteBatch};
use quorate_consensus::view::GroupView;
use quorate_proto::{KeyRange, Region, RegionId, Role};

use super::applier::{AppliedRegion, Applier};
use super::directory::{LocalRegion, RegionDirectory};
use super::keys;

/// The first directory format whose programs know the marker. Older ones would serve the replica.
const MARKER_SINCE: u32 = 11;

/// What has to happen next about damaged storage.
#[derive(Debug, PartialEq, Eq)]
pub enum Containment {
    /// These replicas are quarantined. Wake their groups, excise the damage, then call
    /// [`Applier::excised`].
    Quarantined(Vec<RegionId>),
    /// This region has no other voter. Nothing was changed, so that its intact keys stay readable.
    OnlyReplica(RegionId),
}

impl Applier {
    /// Durably quarantines a replica. Returns false, and changes nothing, if the replica has no data
    /// here or is the only voter of its region.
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

    /// Durably quarantines every replica that has keys in a damaged range.
    ///
    /// # Errors
    /// An engine error: stop the process.
    pub fn contain(&mut self, damage: &Damage) -> Result<Containment, EngineError> {
        let mut affected: Vec<_> =
            self.slots.values().filter(|slot| overlaps(damage, &slot.region)).collect();
        affected.sort_by_key(|slot| slot.region.id);
        if let Some(slot) = affected.iter().find(|slot| !can_rebuild(slot)) {
            return Ok(Containment::OnlyReplica(slot.region.id));
        }
        let mut batch = WriteBatch::new();
        for slot in &affected {
            self.mark_quarantined(&slot.local, &mut batch)?;
        }
        self.engine.write_synced(batch)?;
        let regions = affected.iter().map(|slot| slot.region.id).collect();
        self.excising.push(damage.clone());
        Ok(Containment::Quarantined(regions))
    }

    /// Records that the engine has finished excising a range, so that snapshots can repair it.
    pub fn excised(&mut self, damage: &Damage) {
        if let Some(at) = self.excising.iter().position(|other| other == damage) {
            self.excising.swap_remove(at);
        }
    }

    /// Stops a replica from serving, and adds its marker to a batch.
    pub(super) fn mark_quarantined(
        &self,
        local: &LocalRegion,
        batch: &mut WriteBatch,
    ) -> Result<(), EngineError> {
        local.view().set_quarantined(true);
        put_first_marker(self.engine.as_ref(), batch, local.id())
    }

    /// Ingests a snapshot's file. An installation cannot be taken back, so damage in its way is excised
    /// at once.
    pub(super) fn ingest_despite_damage(
        &mut self,
        name: &str,
        region: &Region,
    ) -> Result<(), EngineError> {
        let KeyRange { start, end } = &region.range;
        // Each attempt reveals only the first damaged file.
        loop {
            let error = match self.engine.ingest(name, start, end) {
                Err(error @ EngineError::Damaged { .. }) => error,
                result => return result,
            };
            let mut has_excised = false;
            for damage in self.engine.damage() {
                if let Containment::Quarantined(_) = self.contain(&damage)? {
                    let result = self.engine.excise(&damage);
                    self.excised(&damage);
                    result?;
                    has_excised = true;
                }
            }
            if !has_excised {
                return Err(error);
            }
        }
    }

    /// Returns true if an excision in progress may still change keys of the region.
    pub(super) fn is_being_excised(&self, region: &Region) -> bool {
        self.excising.iter().any(|damage| overlaps(damage, region))
    }
}

/// Returns the local replicas that wait for a rebuild, in key order.
pub fn rebuilding(directory: &RegionDirectory) -> Vec<RegionId> {
    let locals = directory.all().into_iter();
    locals.filter(|local| local.view().needs_rebuild()).map(|local| local.id()).collect()
}

/// Returns true if another voter can lead the region and send a snapshot.
fn can_rebuild(slot: &AppliedRegion) -> bool {
    slot.region.peers.iter().any(|peer| peer.id != slot.local.peer() && peer.role != Role::Learner)
}

/// Returns true if the replica has a marker.
pub(super) fn has_marker(reader: &dyn Reader, region: RegionId) -> Result<bool, EngineError> {
    Ok(reader.get(Cf::Meta, &keys::quarantine(region))?.is_some())
}

/// Adds a marker to a batch, and makes older programs refuse the directory.
pub(super) fn put_first_marker(
    reader: &dyn Reader,
    batch: &mut WriteBatch,
    region: RegionId,
) -> Result<(), EngineError> {
    put_marker(batch, region);
    keys::require_version(reader, batch, MARKER_SINCE)
}

/// Adds a marker to a batch in a directory that has one already.
pub(super) fn put_marker(batch: &mut WriteBatch, region: RegionId) {
    batch.put(Cf::Meta, keys::quarantine(region), Bytes::new());
}

fn overlaps(damage: &Damage, region: &Region) -> bool {
    let damaged = KeyRange::new(damage.start.clone(), damage.end.clone());
    let mut parts = Cf::region(&region.range.start, &region.range.end).into_iter();
    parts.any(|(cf, range)| cf == damage.cf && range.overlaps(&damaged))
}

/// An engine snapshot whose reads fail once its replica has been quarantined. An excision also changes
/// what older engine snapshots see, and a divergent replica must not finish a transfer.
pub(super) struct IntactReader {
    reader: Box<dyn Reader + Send>,
    view: Arc<GroupView>,
    quarantines: u64,
}

impl IntactReader {
    /// Returns `None` if the replica is quarantined already.
    pub(super) fn new(reader: Box<dyn Reader + Send>, view: &Arc<GroupView>) -> Option<Self> {
        let quarantines = view.quarantine_changes();
        (!view.is_quarantined()).then(|| Self { reader, view: Arc::clone(view), quarantines })
    }

    fn check(&self, cf: Cf) -> Result<(), EngineError> {
        if self.view.quarantine_changes() == self.quarantines {
            return Ok(());
        }
        let reason = format!("the replica of {} was quarantined", self.view.group());
        Err(EngineError::Damaged { cf, reason })
    }

    /// Checks before each entry, because the visitor may send it at once.
    fn checked_scan(
        &self,
        cf: Cf,
        visit: Visit<'_>,
        scan: impl FnOnce(Visit<'_>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        scan(&mut |key, value| match self.check(cf) {
            Ok(()) => visit(key, value),
            Err(_) => ControlFlow::Break(()),
        })?;
        self.check(cf)
    }
}

impl Reader for IntactReader {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.reader.get(cf, key)?;
        self.check(cf).map(|()| value)
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        let values = self.reader.multi_get(cf, keys)?;
        self.check(cf).map(|()| values)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.checked_scan(cf, visit, |visit| self.reader.scan(cf, start, end, direction, visit))
    }

    fn sweep(&self, cf: Cf, start: &[u8], end: &[u8], visit: Visit<'_>) -> Result<(), EngineError> {
        self.checked_scan(cf, visit, |visit| self.reader.sweep(cf, start, end, visit))
    }
}
