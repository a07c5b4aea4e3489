//! Lists and verifies a repository, which needs no cluster. Both continue past a damaged file.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};

use crate::change_log::{self, ChangeLogs};
use crate::error::BackupResult;
use crate::manifest::BackupManifest;
use crate::max_transfers;
use crate::protocol::{Inventory, StoredBackup};
use crate::repository::Repository;
use crate::timeline::Window;

/// The contents of a repository.
pub struct Listing {
    /// The complete backups, oldest first, and then the unfinished ones.
    pub backups: Vec<StoredBackup>,
    /// The restorable periods, with their cluster ids.
    pub windows: Vec<(u64, Window)>,
    /// Whether a manifest is unreadable or a log segment is missing.
    pub is_damaged: bool,
}

/// The result of [`verify`]. A backup or log without problems is intact.
pub struct Verification {
    /// The name and the problems of each backup.
    pub backups: Vec<(String, Vec<String>)>,
    /// The problems of the change log, or `None` if there is no log or it was not verified.
    pub log: Option<Vec<String>>,
}

/// Lists the backups and the windows. Reports damaged, missing and stray files as notes.
pub async fn list(repository: &Repository) -> BackupResult<Listing> {
    let logs = ChangeLogs::read(repository, &[]).await?;
    logs.warn_of_forks(&*repository.observer);
    let missing = logs.missing_segment_messages(repository);
    missing.iter().for_each(|message| repository.note(message));
    for dir in ["backups", "pending"] {
        for stray in repository.listing(dir).await?.1 {
            let stray = quorate_proto::key::display(stray.as_bytes());
            repository.note(&format!("ignoring {dir}/{stray}: not the name of a backup"));
        }
    }
    let mut backups = Inventory::read(repository, &[]).await?.backups;
    backups.sort_by_key(|backup| !backup.is_published());
    let (mut listed, mut is_damaged) = (BTreeSet::new(), !missing.is_empty());
    backups.retain(|backup| match &backup.summary {
        // One backup can have a manifest in each of `backups/` (complete), `pending/`
        // (checkpoint) and `claims/` (being published) at once.
        Ok(summary) => listed.insert((backup.name.clone(), summary.cluster_id)),
        Err(failure) => {
            repository.note(&failure.message);
            is_damaged = true;
            true
        }
    });
    Ok(Listing { backups, windows: logs.windows().collect(), is_damaged })
}

/// Reads the backup called `only` in full, or else all backups and the change log.
pub async fn verify(repository: &Repository, only: Option<&str>) -> BackupResult<Verification> {
    let names = match only {
        Some(name) => vec![name.to_owned()],
        None => repository.backups().await?,
    };
    let (mut checked, mut backups) = (BTreeMap::new(), Vec::new());
    for listed in names {
        let (name, problems) = match repository.load_backup(&listed).await {
            Ok(manifest) => (manifest.name(), problems(repository, &manifest, &mut checked).await?),
            Err(failure) => (listed.clone(), vec![failure.message]),
        };
        if !problems.is_empty()
            && only.is_none()
            && !repository.manifest_names("backups").await?.contains(&listed)
        {
            repository.note(&format!("skipping backup {listed}: it has just been deleted"));
            continue;
        }
        backups.push((name, problems));
    }
    let log = if only.is_none() { verify_log(repository).await? } else { None };
    Ok(Verification { backups, log })
}

/// Reads every log segment. Returns the problems, or `None` if there is no log.
async fn verify_log(repository: &Repository) -> BackupResult<Option<Vec<String>>> {
    let logs = ChangeLogs::read(repository, &[]).await?;
    logs.warn_of_forks(&*repository.observer);
    let mut problems = logs.missing_segment_messages(repository);
    let names = logs.timelines.values().flat_map(|timeline| timeline.segments.values());
    let reads =
        names.map(|name| async move { (name, change_log::read_segment(repository, name).await) });
    let mut reads = stream::iter(reads).buffered(max_transfers());
    while let Some((name, read)) = reads.next().await {
        let Err(failure) = read? else { continue };
        // A concurrent prune may have deleted the segment. It first records a *floor*, the time up
        // to which it deletes segments.
        let floors = change_log::floors(repository).await?;
        if !floors.iter().any(|(id, floor)| *id == name.cluster_id && name.sealed_ts <= *floor) {
            problems.push(failure.message);
        }
    }
    Ok((!logs.timelines.is_empty()).then_some(problems))
}

/// Returns the problems of a backup's chunks. Shared chunks already in `checked` are not reread.
async fn problems(
    repository: &Repository,
    manifest: &BackupManifest,
    checked: &mut BTreeMap<String, Option<String>>,
) -> BackupResult<Vec<String>> {
    let new: Vec<_> =
        manifest.chunks.iter().filter(|chunk| !checked.contains_key(&chunk.path())).collect();
    let mut progress =
        repository.observer.progress("verify", Some(new.iter().map(|chunk| chunk.bytes).sum()));
    let reads = stream::iter(new)
        .map(|entry| async move { (entry, repository.try_read_chunk(entry).await) });
    let (mut reads, mut position) = (reads.buffer_unordered(max_transfers()), 0);
    while let Some((entry, read)) = reads.next().await {
        checked.insert(entry.path(), read?.err().map(|failure| failure.message));
        position += entry.bytes;
        progress.advance(entry.keys, position);
    }
    Ok(manifest.chunks.iter().filter_map(|chunk| checked[&chunk.path()].clone()).collect())
}
