//! Ingests sorted records into a region as SST files, so that each replica writes them only once
//! (`docs/design/feeds.md#restore`).
//!
//! 1. **Every** replica *stages* the records (writes them to SST files) at one region epoch:
//!    [`IngestWriter`].
//! 2. The leader proposes a command that names the files. It is valid only at that epoch and raises
//!    the epoch's version, so it is applied at most once, and only by replicas that have the files.
//! 3. Applying it writes a marker key atomically with the applied index. The files are then
//!    ingested and the marker is deleted. A store that finds the marker at startup resumes the
//!    ingestion.
//!
//! [`remove_stale_files`] removes files that were staged for an earlier epoch.

mod writer;

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::wire::command::{IngestFiles, PeerState};
use quorate_proto::{Epoch, Region, RegionId};

pub use self::writer::{IngestError, IngestPlan, IngestWriter};
use crate::core::format::command::{self, Stamp};
use crate::core::format::keys::{self, corrupt};
use crate::core::state::commit_log;
use crate::core::state::directory::RegionDirectory;

/// Key in [`Cf::Meta`] of the marker that lists the files being ingested.
const MARKER_KEY: &[u8] = b"files";

/// Error message for ingestion into a watched region.
pub(in crate::core) const WATCHED_REGION_ERROR: &str =
    "the region is watched, and watchers would miss ingested files";

fn file_name(region: &Region, id: u64, cf: Cf) -> String {
    let Epoch { version, conf_ver } = region.epoch;
    format!("ingest-{}-{version}-{conf_ver}-{id}-{}", region.id.0, cf.name())
}

/// Returns the region and epoch that a file was staged for, or `None` for a snapshot file.
pub(in crate::core) fn parse_staged_name(name: &str) -> Option<(RegionId, Epoch)> {
    let mut numbers = name.strip_prefix("ingest-")?.split('-').map_while(|it| it.parse().ok());
    let region = RegionId(numbers.next()?);
    Some((region, Epoch { version: numbers.next()?, conf_ver: numbers.next()? }))
}

/// Adds the ingestion marker to a batch. Once the batch is written, call [`complete`] before
/// applying anything else.
pub(in crate::core) fn mark(batch: &mut WriteBatch, files: &IngestFiles) {
    batch.put(Cf::Meta, MARKER_KEY, files.encode_to_vec());
}

/// Ingests the files that the marker lists, if any. Idempotent. Returns true if they overlapped
/// corrupt data, in which case their replica is quarantined: it serves nothing until a snapshot
/// replaces it.
pub(in crate::core) fn complete(engine: &dyn Engine) -> Result<bool, EngineError> {
    let what = "the files of a restore";
    let Some(mark) = engine.get(Cf::Meta, MARKER_KEY)? else { return Ok(false) };
    let names = IngestFiles::decode(mark).map_err(|error| corrupt(what, &error))?.names;
    let (mut batch, mut found_damage) = (WriteBatch::new(), false);
    for name in &names {
        match (engine.ingest_overwriting(name), parse_staged_name(name)) {
            (Err(EngineError::Damaged { .. }), Some((region, _))) => {
                super::quarantine::put_first_marker(engine, &mut batch, region)?;
                found_damage = true;
            }
            (Err(EngineError::NotStaged { .. } | EngineError::BadStaged { .. }), _) => {
                return Err(corrupt(what, &format!("{name} is missing or damaged")));
            }
            (result, _) => result?,
        }
        commit_log::record_ingested(engine, name, &mut batch)?;
    }
    batch.delete(Cf::Meta, MARKER_KEY);
    engine.write_synced(batch)?;
    names.iter().try_for_each(|name| engine.discard_staged(name))?;
    Ok(found_damage)
}

/// Removes staged files that no command can refer to any more, and returns the regions that still
/// have usable ones. May run concurrently with the applier.
///
/// # Errors
/// Returns an engine error.
pub fn remove_stale_files(engine: &dyn Engine) -> Result<BTreeSet<RegionId>, EngineError> {
    let mut waiting = BTreeSet::new();
    for name in engine.staged_files()? {
        let Some((region, epoch)) = parse_staged_name(&name) else { continue };
        let state = keys::read_region_state(engine, region)?;
        let state = state.filter(|state| state.state() != PeerState::Tombstone);
        if state.and_then(|state| state.region?.region_epoch) == Some(epoch.into()) {
            waiting.insert(region);
        } else if engine.get(Cf::Meta, MARKER_KEY)?.is_none() {
            // Sync first. Otherwise a crash could undo the epoch change, and replaying the Raft log
            // could then need the file.
            engine.sync()?;
            engine.discard_staged(&name)?;
        }
    }
    Ok(waiting)
}

/// Returns a command that invalidates the files staged on all replicas of `region`, by raising its
/// epoch version. Returns `None` unless this store leads the region.
pub fn abort_command(directory: &RegionDirectory, region: RegionId, time_ms: u64) -> Option<Bytes> {
    let region = directory.get(region).filter(|local| local.view().is_leader())?.region()?;
    // No merge is involved: `RefuseMerge` is used because it raises the version.
    command::refuse_merge(Stamp::of(&region, time_ms)).ok()
}
