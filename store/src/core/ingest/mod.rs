//! Sorted records that go into a region as files, so that each replica writes them once
//! (`docs/adr/0053-restore-by-ingestion.md`).
//!
//! 1. **Every** replica stages the records at one epoch of the region: [`IngestWriter`].
//! 2. The leader proposes a command that names the files. It counts at that epoch only, and raises the
//!    version: so it is applied at most once, and only by those who have the files.
//! 3. Applying it leaves a mark with the applied index; then the files are added, and the mark goes. A store
//!    that finds the mark at its start goes on from there.
//!
//! Files of an epoch that has passed are of no use to anybody: [`sweep`].

mod writer;

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use quorate_consensus::engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::{Epoch, Region, RegionId};
use quorate_wire::command::{IngestFiles, PeerState};

pub use self::writer::{IngestError, IngestPlan, IngestWriter};
use super::RegionDirectory;
use super::command::{self, Stamp};
use super::keys::{self, corrupt};

/// In [`Cf::Meta`]: the files that are being added.
const MARK: &[u8] = b"files";

/// What is said of a region whose changes are recorded.
pub(super) const WATCHED: &str = "the region is watched, and its watchers would not hear of files";

fn file_name(region: &Region, id: u64, cf: Cf) -> String {
    let Epoch { version, conf_ver } = region.epoch;
    format!("ingest-{}-{version}-{conf_ver}-{id}-{}", region.id.0, cf.name())
}

/// What a file was staged for; `None` for a snapshot.
pub(super) fn staged_for(name: &str) -> Option<(RegionId, Epoch)> {
    let mut numbers = name.strip_prefix("ingest-")?.split('-').map_while(|it| it.parse().ok());
    let region = RegionId(numbers.next()?);
    Some((region, Epoch { version: numbers.next()?, conf_ver: numbers.next()? }))
}

/// Once the batch is written, [`complete`] comes before anything else is applied.
pub(super) fn mark(batch: &mut WriteBatch, files: &IngestFiles) {
    batch.put(Cf::Meta, MARK, files.encode_to_vec());
}

/// Adds the files that are marked, if any. Can be repeated after a crash. Returns true if damaged data was
/// in their way; their replica then has a quarantine marker.
pub(super) fn complete(engine: &dyn Engine) -> Result<bool, EngineError> {
    let what = "the files of a restore";
    let Some(mark) = engine.get(Cf::Meta, MARK)? else { return Ok(false) };
    let names = IngestFiles::decode(mark).map_err(|error| corrupt(what, &error))?.names;
    let (mut batch, mut met_damage) = (WriteBatch::new(), false);
    for name in &names {
        match (engine.ingest_over(name), staged_for(name)) {
            (Err(EngineError::Damaged { .. }), Some((region, _))) => {
                super::quarantine::put_first_marker(engine, &mut batch, region)?;
                met_damage = true;
            }
            (Err(EngineError::NotStaged { .. } | EngineError::BadStaged { .. }), _) => {
                return Err(corrupt(what, &format!("{name} is gone or damaged")));
            }
            (result, _) => result?,
        }
    }
    batch.delete(Cf::Meta, MARK);
    engine.write_synced(batch)?;
    names.iter().try_for_each(|name| engine.discard_staged(name))?;
    Ok(met_damage)
}

/// Removes the files that no command can ask for any more, and returns the regions for which others wait.
/// May run beside the applier.
///
/// # Errors
/// The engine.
pub fn sweep(engine: &dyn Engine) -> Result<BTreeSet<RegionId>, EngineError> {
    let mut waiting = BTreeSet::new();
    for name in engine.staged()? {
        let Some((region, epoch)) = staged_for(&name) else { continue };
        let state = keys::read_region_state(engine, region)?;
        let state = state.filter(|state| state.state() != PeerState::Tombstone);
        if state.and_then(|state| state.region?.region_epoch) == Some(epoch.into()) {
            waiting.insert(region);
        } else if engine.get(Cf::Meta, MARK)?.is_none() {
            // Or a crash could bring that epoch back.
            engine.sync()?;
            engine.discard_staged(&name)?;
        }
    }
    Ok(waiting)
}

/// The command that gives up whatever is staged for a region, on all of its replicas: it raises the version.
/// `None` unless the region is led here.
pub fn abort(directory: &RegionDirectory, region: RegionId, time_ms: u64) -> Option<Bytes> {
    let region = directory.get(region).filter(|local| local.view().is_leader())?.region()?;
    command::refuse_merge(Stamp::of(&region, time_ms)).ok()
}
