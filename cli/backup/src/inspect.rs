//! Lists and verifies a repository, which needs no cluster. Both continue past a damaged file.

use std::collections::BTreeSet;

use quorate_proto::Tso;

use crate::change_log::{self, ChangeLogs};
use crate::error::BackupResult;
use crate::integrity::{ChunkChecker, Evidence, damaged_segments};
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

/// Reads the backup called `only` in full, or else all backups and the change log. `latest` includes
/// the change log since the newest backup.
pub async fn verify(repository: &Repository, only: Option<&str>) -> BackupResult<Verification> {
    let names = match only {
        Some(name) => vec![name.to_owned()],
        None => repository.backups().await?,
    };
    let mut checker = ChunkChecker::new(repository);
    let mut backups = Vec::new();
    let mut log_start = Tso::ZERO;
    for listed in names {
        let (name, problems) = match repository.load_backup(&listed).await {
            Ok(manifest) => {
                if only.is_some() {
                    log_start = Tso(manifest.snapshot_ts().as_u64());
                }
                let damaged = checker.check(&manifest, Evidence::Contents).await?;
                (manifest.name(), damaged.into_iter().map(|chunk| chunk.problem).collect())
            }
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
    let includes_log = only.is_none_or(|name| name == "latest");
    let log = if includes_log { verify_log(repository, log_start).await? } else { None };
    Ok(Verification { backups, log })
}

/// Reads the log segments after `start`. Returns the problems, or `None` if there is no log.
async fn verify_log(repository: &Repository, start: Tso) -> BackupResult<Option<Vec<String>>> {
    let mut logs = ChangeLogs::read(repository, &[]).await?;
    logs.warn_of_forks(&*repository.observer);
    let mut names = Vec::new();
    for timeline in logs.timelines.values_mut() {
        timeline.floor = timeline.floor.max(start);
        names.extend(timeline.segments.values().filter(|name| name.sealed_ts > start));
    }
    let mut problems = logs.missing_segment_messages(repository);
    for (name, problem) in damaged_segments(repository, &names).await? {
        // A concurrent prune may have deleted the segment. It first records a *floor*, the time up
        // to which it deletes segments.
        let floors = change_log::floors(repository).await?;
        if !floors.iter().any(|(id, floor)| *id == name.cluster_id && name.sealed_ts <= *floor) {
            problems.push(problem);
        }
    }
    Ok((!logs.timelines.is_empty()).then_some(problems))
}
