//! Reads and prunes the change logs of a repository. Its only IO is the `SharedFiles` trait.
//!
//! A log is a chain of files called *segments*, each the child of the one before. A restore replays
//! them over a full backup (a *base*), and a *window* is a period that can be restored. A prune
//! records a time, the *floor*, before it deletes the segments up to that time, and readers list
//! the floors after the segments. A reader that misses a pruned segment therefore sees its floor,
//! and does not report it as lost.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate_proto::Tso;

use crate::error::{BackupError, BackupResult};
use crate::observer::Observer;
use crate::protocol::{self, Inventory, SharedFiles, StoredBackup};
use crate::segment::{Segment, SegmentName, parse_numbers};
use crate::timeline::{BaseBackup, LogTrim, ReplayPlan, Timeline, Window};

/// The timelines of all clusters that have a change log.
#[derive(Debug, Default)]
pub(crate) struct ChangeLogs {
    /// By cluster id.
    pub(crate) timelines: BTreeMap<u64, Timeline>,
    /// The time, cluster id and name of the newest complete backup, even of a cluster without a log.
    newest_backup: Option<(Tso, u64, String)>,
    has_unreadable_manifest: bool,
}

impl ChangeLogs {
    /// Lists the logs, and reads their histories and all manifests except those in `ignored`.
    pub(crate) async fn read(
        files: &impl SharedFiles,
        ignored: &[StoredBackup],
    ) -> BackupResult<Self> {
        let mut logs = Self::list(files).await?;
        if !logs.timelines.is_empty() {
            logs.complete(files, &Inventory::read(files, ignored).await?.backups).await?;
        }
        Ok(logs)
    }

    /// Adds the logs' histories to the result of [`Self::list`], and `backups`, which must have been
    /// listed after the segments.
    pub(crate) async fn complete(
        &mut self,
        files: &impl SharedFiles,
        backups: &[StoredBackup],
    ) -> BackupResult {
        for backup in backups {
            self.add(backup);
        }
        for timeline in self.timelines.values_mut() {
            // The newest readable segment of a log has its whole history.
            for name in timeline.segments.values().rev() {
                if let Entry::Vacant(entry) = timeline.histories.entry(name.origin)
                    && let Ok(segment) = read_segment(files, name).await?
                {
                    entry.insert(segment.history.unwrap_or_default());
                }
            }
        }
        Ok(())
    }

    /// Lists the segments and floors. Reads no manifest, so the timelines have no bases.
    pub(crate) async fn list(files: &impl SharedFiles) -> BackupResult<Self> {
        let mut logs = Self::default();
        for name in segment_names(files).await? {
            logs.timelines
                .entry(name.cluster_id)
                .or_default()
                .segments
                .insert(name.sealed_ts, name);
        }
        if logs.timelines.is_empty() {
            return Ok(logs);
        }
        logs.read_floors(files).await?;
        if !logs.missing_segment_messages(files).is_empty() {
            // A listing can omit a segment that is written meanwhile, and yet include its child.
            // List again, but skip segments newer than the first listing, whose parents could be
            // omitted too.
            for name in segment_names(files).await? {
                if let Some(Timeline { segments, .. }) = logs.timelines.get_mut(&name.cluster_id)
                    && segments.range(name.sealed_ts..).next().is_some()
                {
                    segments.insert(name.sealed_ts, name);
                }
            }
            logs.read_floors(files).await?;
        }
        Ok(logs)
    }

    async fn read_floors(&mut self, files: &impl SharedFiles) -> BackupResult {
        for (cluster_id, floor) in floors(files).await? {
            self.timelines.entry(cluster_id).and_modify(|it| it.floor = it.floor.max(floor));
        }
        Ok(())
    }

    fn add(&mut self, backup: &StoredBackup) {
        self.has_unreadable_manifest |= backup.summary.is_err();
        let Ok(summary) = &backup.summary else { return };
        let at = Tso(summary.snapshot_ts.as_u64());
        let complete = backup.is_published().then(|| (at, summary.cluster_id, backup.name.clone()));
        self.newest_backup = self.newest_backup.take().max(complete);
        let Some(timeline) = self.timelines.get_mut(&summary.cluster_id) else { return };
        if !backup.is_published() {
            timeline.unfinished_backups.push(at);
        } else if let Some(finished) = summary.finished_ts.map(Tso) {
            timeline.bases.push(BaseBackup {
                name: backup.name.clone(),
                snapshot_ts: at,
                finished_ts: finished,
            });
        }
    }

    /// Returns the windows with their cluster ids.
    pub(crate) fn windows(&self) -> impl Iterator<Item = (u64, Window)> {
        self.timelines
            .iter()
            .flat_map(|(id, it)| it.windows().into_iter().map(move |window| (*id, window)))
    }

    /// Returns a message for each lost segment.
    pub(crate) fn missing_segment_messages(&self, files: &impl SharedFiles) -> Vec<String> {
        let mut messages = Vec::new();
        for (cluster_id, timeline) in &self.timelines {
            for sealed in timeline.missing_segments() {
                let what = format!("(written at {}) is missing", show_time(sealed));
                messages
                    .push(files.file_error(&format!("log/{cluster_id}-{sealed}-*"), what).message);
            }
        }
        messages
    }

    /// Warns of each backup that belongs to another history than the log around it.
    pub(crate) fn warn_of_forks(&self, observer: &dyn Observer) {
        for BaseBackup { name, .. } in self.timelines.values().flat_map(Timeline::forked_backups) {
            observer.note(&format!(
                "warning: backup {name} belongs to a history that has forked from the change \
                 log's, so `restore --at` does not use it"
            ));
        }
    }

    /// Returns the name of the newest backup, if it is of another cluster than `base`.
    pub(crate) fn newest_of_other_cluster(&self, base: &BaseBackup) -> Option<&str> {
        let (_, cluster_id, name) = self.newest_backup.as_ref()?;
        let mut bases = self.timelines.get(cluster_id).into_iter().flat_map(|it| &it.bases);
        bases.all(|it| it.name != base.name).then_some(name.as_str())
    }

    /// Plans a restore of the time `at`, optionally from the backup called `base`.
    pub(crate) fn plan(
        &self,
        files: &impl SharedFiles,
        at: Tso,
        base: Option<&str>,
    ) -> BackupResult<ReplayPlan> {
        let mut plans = self.timelines.values().filter_map(|timeline| timeline.plan(at, base));
        let why = match (plans.next(), plans.next(), base) {
            (Some(plan), None, _) => return Ok(plan),
            (Some(one), Some(other), _) => format!(
                "is covered by the change logs of several clusters: also name a backup, \
                 such as {} or {}",
                one.base.name, other.base.name
            ),
            (None, ..) if self.timelines.is_empty() => {
                "cannot be restored: the repository has no change log, which \
                 `quorate backup stream` writes"
                    .to_owned()
            }
            (None, _, Some(name)) => format!("cannot be restored from the backup {name:?}"),
            (None, _, None) if self.windows().next().is_none() => {
                "cannot be restored: the change log covers no full backup from start to finish"
                    .to_owned()
            }
            (None, _, None) => "is outside every restorable window; a running stream extends the \
                 last one after each --interval"
                .to_owned(),
        };
        let mut lines = vec![format!("{} {why}", show_time(at))];
        lines.extend(
            self.windows().map(describe_window).chain(self.missing_segment_messages(files)),
        );
        Err(BackupError::new(lines.join("\n  ")))
    }

    /// Selects the segments to delete, by cluster id. Selects none if a manifest is unreadable.
    pub(crate) fn plan_trims(&self, keep: Option<Duration>, now: Tso) -> Vec<(u64, LogTrim)> {
        let trims =
            self.timelines.iter().filter_map(|(id, it)| Some((*id, it.plan_trim(keep, now)?)));
        trims
            .filter(|(_, trim)| !trim.segments.is_empty() && !self.has_unreadable_manifest)
            .collect()
    }
}

/// Deletes the segments that [`ChangeLogs::plan_trims`] selected.
pub(crate) async fn delete_segments(
    files: &impl SharedFiles,
    trims: &[(u64, LogTrim)],
) -> BackupResult {
    for (cluster_id, LogTrim { floor, segments }) in trims {
        let floor_path = |floor: Tso| format!("floors/{cluster_id}-{floor}");
        protocol::announce(files, &floor_path(*floor), Bytes::new()).await?;
        let lower =
            floors(files).await?.into_iter().filter(|(id, at)| id == cluster_id && at < floor);
        let mut paths: Vec<_> = segments.iter().map(SegmentName::path).collect();
        paths.extend(lower.map(|(_, at)| floor_path(at)));
        files.remove(&Vec::from_iter(paths.iter().map(String::as_str))).await?;
    }
    Ok(())
}

/// Returns the path of the file that a stream of this cluster writes before its first segment.
pub(crate) fn owner_path(cluster_id: u64) -> String {
    format!("streams/{cluster_id}")
}

/// Returns the floors with their cluster ids. A cluster's highest floor applies.
pub(crate) async fn floors(files: &impl SharedFiles) -> BackupResult<Vec<(u64, Tso)>> {
    let names =
        files.list("floors").await?.into_iter().filter_map(|file| parse_numbers(&file.name));
    Ok(names.map(|[cluster_id, floor]| (cluster_id, Tso(floor))).collect())
}

/// Reads and verifies a segment. Separates repository errors (outer) from file errors (inner).
pub(crate) async fn read_segment(
    files: &impl SharedFiles,
    name: &SegmentName,
) -> BackupResult<BackupResult<Segment>> {
    let path = name.path();
    let file =
        files.load(&path).await?.unwrap_or_else(|| Err(files.file_error(&path, "is missing")));
    Ok(file.and_then(|file| {
        Segment::from_file(name, &file).map_err(|why| files.file_error(&path, why))
    }))
}

async fn segment_names(files: &impl SharedFiles) -> BackupResult<Vec<SegmentName>> {
    Ok(files.list("log").await?.iter().filter_map(|file| SegmentName::parse(&file.name)).collect())
}

/// Formats a timestamp in UTC: `2026-01-31T09:30:05.120Z`.
pub fn show_time(at: Tso) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(at.physical_ms()))
        .to_string()
}

/// Formats the end of a window as its last whole millisecond, which `--at` accepts.
pub fn show_end(until: Tso) -> String {
    show_time(Tso::of_ms(until.next().physical_ms()).prev())
}

/// Describes a window of the cluster with this id.
pub fn describe_window((cluster_id, Window { from, until }): (u64, Window)) -> String {
    format!("restorable from {} to {} (cluster {cluster_id})", show_time(from), show_end(until))
}
