//! Deletes backups, which needs no cluster: the manifests first, and then all change log segments
//! and chunks (data files shared between backups) that no remaining backup needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use quorate_proto::{Tso, access::BACKUP_HOLD};

use crate::change_log::{self, ChangeLogs};
use crate::error::{BackupError, BackupResult};
use crate::integrity::{ChunkChecker, Evidence, damaged_segments};
use crate::protocol::{self, GarbageCollectionResult, Inventory, SharedFiles as _, StoredBackup};
use crate::repository::Repository;
use crate::retention::Retention;
use crate::timeline::{LogTrim, Timeline};

/// The backups that are selected for deletion. Only [`Deletion::run`] changes the repository.
pub struct Deletion<'a> {
    repository: &'a Repository,
    /// The manifests of the selected backups.
    manifests: Vec<StoredBackup>,
    keep_log: Option<Duration>,
    /// The names of the selected backups.
    pub selected: BTreeSet<String>,
    /// The names of the complete backups that remain.
    pub kept: BTreeSet<String>,
}

/// The files that a [`Deletion`] removes besides the manifests.
pub struct FreedFiles {
    /// The number of chunks.
    pub chunks: usize,
    /// The size of those chunks.
    pub bytes: u64,
    /// The number of log segments.
    pub segments: usize,
    /// The unreadable and unfinished backups, which keep unused chunks from being deleted.
    pub blockers: Vec<StoredBackup>,
}

impl FreedFiles {
    fn new(garbage: GarbageCollectionResult, trims: &[(u64, LogTrim)]) -> Self {
        Self {
            chunks: garbage.chunks.len(),
            bytes: garbage.chunks.iter().map(|(_, size)| size).sum(),
            segments: trims.iter().map(|(_, trim)| trim.segments.len()).sum(),
            blockers: garbage.blockers,
        }
    }
}

impl<'a> Deletion<'a> {
    /// Selects backups by name. Fails if a name is unknown.
    pub async fn of_names(repository: &'a Repository, selected: &[String]) -> BackupResult<Self> {
        let backups = Inventory::read(repository, &[]).await?.backups;
        let known = names(&backups);
        if let Some(name) = selected.iter().find(|name| !known.contains(*name)) {
            return Err(BackupError::new(format!(
                "no backup is called {name:?}, so nothing was deleted: `quorate backup list` shows the \
             names, and `quorate backup prune` finishes an interrupted deletion"
            )));
        }
        Ok(Self::new(repository, backups, selected.iter().cloned().collect(), None))
    }

    /// Selects the backups that neither `retention` nor the change log needs. With `keep_log`, only
    /// that much of the log stays restorable. Fails if a manifest is unreadable, if all are missing,
    /// or if a remaining backup is damaged.
    pub async fn of_expired(
        repository: &'a Repository,
        retention: &Retention,
        keep_log: Option<Duration>,
    ) -> BackupResult<Self> {
        let backups = Inventory::read(repository, &[]).await?.backups;
        for StoredBackup { name, summary, .. } in &backups {
            if let Err(error) = summary {
                let advice = unreadable_advice(name, error);
                return Err(BackupError::new(format!("nothing was deleted: {advice}")));
            }
        }
        if backups.is_empty() {
            let has_rule = *retention != Retention::default() || keep_log.is_some();
            check_manifests_were_deleted(repository, has_rule).await?;
        }
        let id = |backup: &StoredBackup| {
            let summary = backup.summary.as_ref().ok().filter(|_| backup.is_published())?;
            Some((summary.cluster_id, summary.snapshot_ts.physical_ms))
        };
        let expired = retention.expired(&backups.iter().filter_map(id).collect(), now_ms());
        let mut expired =
            names(backups.iter().filter(|it| id(it).is_some_and(|id| expired.contains(&id))));
        let logs = read_logs(repository, &[]).await?;
        // Point-in-time restore replays the change log on top of a full backup, so keep the backups
        // that it needs even if they have expired.
        let mut bases = Vec::from_iter(logs.timelines.values().flat_map(Timeline::newest_bases));
        if let Some(keep) = keep_log {
            let now = Tso::of_ms(now_ms());
            bases.extend(logs.timelines.values().flat_map(|it| it.bases_within(keep, now)));
        }
        for base in bases {
            if expired.remove(&base.name) {
                repository.note(&format!("keeping backup {}: the change log needs it", base.name));
            }
        }
        if !expired.is_empty() || keep_log.is_some() {
            let kept = backups.iter().filter(|it| it.is_published() && !expired.contains(&it.name));
            check_kept_backups(repository, &Vec::from_iter(kept), &logs).await?;
        }
        Ok(Self::new(repository, backups, expired, keep_log))
    }

    fn new(
        repository: &'a Repository,
        backups: Vec<StoredBackup>,
        selected: BTreeSet<String>,
        keep_log: Option<Duration>,
    ) -> Self {
        let (manifests, kept): (Vec<_>, Vec<_>) =
            backups.into_iter().partition(|backup| selected.contains(&backup.name));
        let kept = names(kept.iter().filter(|backup| backup.is_published()));
        Self { repository, manifests, keep_log, selected, kept }
    }

    /// Returns what [`Self::run`] would free.
    pub async fn preview(&self) -> BackupResult<FreedFiles> {
        let rest = Inventory::read(self.repository, &self.manifests).await?;
        let (chunks, blockers) = (rest.garbage(self.repository).await?, rest.blockers());
        Ok(FreedFiles::new(GarbageCollectionResult { chunks, blockers }, &self.trims().await?))
    }

    /// Deletes the selected backups, and the files that no other backup needs.
    pub async fn run(&self) -> BackupResult<FreedFiles> {
        protocol::delete_backups(self.repository, &self.manifests).await?;
        self.clean_up().await.map_err(|failure| match self.manifests.is_empty() {
            true => failure,
            false => failure.after("the backups are deleted"),
        })
    }

    async fn clean_up(&self) -> BackupResult<FreedFiles> {
        let trims = self.trims().await?;
        change_log::delete_segments(self.repository, &trims).await?;
        self.repository.remove_partial_chunks(BACKUP_HOLD).await?;
        let collected = protocol::collect_garbage(self.repository, rand::random).await;
        let hint = "after fixing that, `quorate backup prune` deletes the remaining chunks";
        let collected =
            collected.map_err(|it| BackupError::new(format!("{}; {hint}", it.message)))?;
        Ok(FreedFiles::new(collected, &trims))
    }

    async fn trims(&self) -> BackupResult<Vec<(u64, LogTrim)>> {
        let logs = read_logs(self.repository, &self.manifests).await?;
        Ok(logs.plan_trims(self.keep_log, Tso::of_ms(now_ms())))
    }
}

/// Fails if a repository without manifests has chunks, unless the caller is finishing a deletion.
///
/// The manifests may be absent only for now, as during a copy of the repository. A prune would then
/// take all chunks for unused. A deletion leaves the directory of the manifests in place, and a
/// prune that finishes it needs no rule.
async fn check_manifests_were_deleted(repository: &Repository, has_rule: bool) -> BackupResult {
    let lacks_dir = repository.local_dir().is_some_and(|dir| !dir.join("backups").is_dir());
    if (!has_rule && !lacks_dir) || repository.stored_chunks().await?.is_empty() {
        return Ok(());
    }
    let step = if lacks_dir { "create that directory, and prune" } else { "prune" };
    Err(repository.error(format!(
        "has chunks, but no manifest in `backups`, so nothing was deleted: put the manifests back; \
         if you have deleted all backups, {step} without a --keep option"
    )))
}

/// Reads the logs, without the damaged segments that keep their newest bases from being replayed.
/// An older base then restores the last restorable time, or a time near it.
async fn read_logs(repository: &Repository, ignored: &[StoredBackup]) -> BackupResult<ChangeLogs> {
    let mut logs = ChangeLogs::read(repository, ignored).await?;
    for timeline in logs.timelines.values_mut() {
        while let Some(plan) = timeline.plan_newest_base() {
            let damaged = damaged_segments(repository, &plan.segments).await?;
            if damaged.is_empty() {
                break;
            }
            damaged.iter().for_each(|(segment, _)| timeline.discard(segment));
        }
    }
    Ok(logs)
}

/// Fails if one of the `kept` backups, oldest first, is damaged. An expired backup or the older log
/// may then be needed for the last restorable state.
///
/// The backups that restore that state are checked by checksum, and the others by size.
async fn check_kept_backups(
    repository: &Repository,
    kept: &[&StoredBackup],
    logs: &ChangeLogs,
) -> BackupResult {
    let by_cluster = kept.iter().filter_map(|it| Some((it.summary.as_ref().ok()?.cluster_id, *it)));
    let mut newest = names(by_cluster.collect::<BTreeMap<_, _>>().into_values());
    let bases = logs.timelines.values().flat_map(Timeline::newest_bases);
    newest.extend(bases.map(|base| base.name.clone()));
    let mut checker = ChunkChecker::new(repository);
    for backup in kept {
        let Some(manifest) = backup.manifest(repository).await? else { continue };
        let evidence =
            if newest.contains(&backup.name) { Evidence::Checksum } else { Evidence::Size };
        // A backup that has been deleted meanwhile needs no chunks.
        if let Some(problem) = checker.first_problem(&manifest, evidence).await?
            && backup.manifest(repository).await?.is_some()
        {
            return Err(BackupError::new(format!(
                "nothing was deleted, because backup {0} would be kept, but {problem}; take a new \
                 backup, which rewrites the chunk if its data is unchanged. Otherwise put that file \
                 back from a copy, or remove {0} with `quorate backup delete`",
                backup.name
            )));
        }
    }
    Ok(())
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn names<'a>(backups: impl IntoIterator<Item = &'a StoredBackup>) -> BTreeSet<String> {
    backups.into_iter().map(|backup| backup.name.clone()).collect()
}

/// Explains what to do about the backup `name`, whose manifest is unreadable.
pub fn unreadable_advice(name: &str, error: &BackupError) -> String {
    format!(
        "{}; replace it from a copy, or remove {name} with `quorate backup delete`",
        error.message
    )
}
