//! Selects the full backup and the log segments that a restore uses, and checks them before the
//! restore writes anything.
//!
//! A damaged backup is replaced by an older one only if the change log then leads to the same time.
//! `latest` never settles for older data than the repository has: it fails, and names the newest
//! state that has passed the checks.

use std::collections::BTreeMap;

use quorate_client::Client;
use quorate_proto::Tso;

use crate::change_log::{self, ChangeLogs, show_end, show_time};
use crate::error::{BackupError, BackupResult};
use crate::integrity::{ChunkChecker, Evidence, damaged_segments};
use crate::manifest::{BackupManifest, backup_name};
use crate::protocol::{SharedFiles as _, StoredBackup, published_backups};
use crate::repository::Repository;
use crate::restore_point::{TimeForm, check_clocks};
use crate::timeline::{BaseBackup, ReplayPlan, Timeline};

/// A full backup, and the part of the change log to replay over it.
pub(crate) struct Selection {
    pub(crate) manifest: BackupManifest,
    pub(crate) plan: Option<ReplayPlan>,
}

impl Selection {
    fn restored_ts(&self) -> Tso {
        self.plan.as_ref().map_or(Tso(self.manifest.snapshot_ts().as_u64()), |it| it.target_ts)
    }

    /// Tells the user how to ask for this selection.
    fn advice(&self) -> String {
        let name = self.manifest.name();
        let words = match &self.plan {
            Some(plan) => format!("{name} --at {}", plan.target_ts),
            None => name,
        };
        format!("ask for the older data of {} by name: `{words}`", show_time(self.restored_ts()))
    }
}

/// A request for the newest state.
#[derive(Clone, Copy)]
pub(crate) struct LatestRequest<'a> {
    /// The backup to start from, which also selects the cluster.
    pub(crate) base: Option<&'a str>,
    /// Whether the user has asked for the change log with `--at`, which decides between clusters
    /// or histories of which only one has a log.
    pub(crate) prefers_log: bool,
    pub(crate) overwrite: bool,
}

/// The names of one cluster's complete backups, by snapshot timestamp.
type FullBackups = BTreeMap<Tso, String>;

/// Makes one selection.
pub(crate) struct Selector<'a> {
    repository: &'a Repository,
    /// `None` skips all checks.
    evidence: Option<Evidence>,
    checker: ChunkChecker<'a>,
    /// The problems that the checks have found.
    damage: Vec<String>,
}

impl<'a> Selector<'a> {
    pub(crate) fn new(repository: &'a Repository, evidence: Option<Evidence>) -> Self {
        Self { repository, evidence, checker: ChunkChecker::new(repository), damage: Vec::new() }
    }

    /// Selects a full backup without the change log.
    pub(crate) async fn backup(mut self, name: &str) -> BackupResult<Selection> {
        let manifest = self.repository.load_backup(name).await?;
        if !self.is_intact(&manifest).await? {
            return Err(BackupError::new(format!(
                "{}; put that file back from a copy, or choose a backup that `quorate backup \
                 verify` finds intact",
                self.damage.join("; ")
            )));
        }
        // An unreadable change log must not prevent the restore of a full backup.
        match describe_omission(self.repository, &manifest).await {
            Ok(None) => {}
            Ok(Some(text)) | Err(BackupError { message: text, .. }) => {
                self.repository.note(&format!("warning: {text}"));
            }
        }
        Ok(Selection { manifest, plan: None })
    }

    /// Selects the files that restore the time `at`, optionally from the backup called `base`.
    pub(crate) async fn time(
        mut self,
        client: &Client,
        at: Tso,
        form: TimeForm,
        base: Option<&str>,
    ) -> BackupResult<Selection> {
        let repository = self.repository;
        let mut logs = ChangeLogs::read(repository, &[]).await?;
        let mut plan = logs.plan(repository, at, base);
        check_clocks(client, repository, &logs, plan.as_ref().ok(), form).await?;
        if let (Ok(plan), None) = (&plan, base)
            && let Some(newest) = logs.newest_of_other_cluster(&plan.base)
        {
            repository.note(&format!(
                "warning: this restores the cluster of backup {}, but the newest backup, \
                 {newest}, is of another cluster: see `quorate backup list`",
                plan.base.name
            ));
        }
        loop {
            let candidate = plan.map_err(|failure| {
                BackupError::new([&[failure.message], &self.damage[..]].concat().join("\n  "))
            })?;
            let manifest = repository.load_backup(&candidate.base.name).await?;
            let timeline = logs.timelines.entry(manifest.cluster_id).or_default();
            let selection = Selection { manifest, plan: Some(candidate) };
            if self.check(&selection, timeline).await? {
                return Ok(self.accept(selection));
            }
            plan = logs.plan(repository, at, base);
        }
    }

    /// Selects the newest state of a cluster.
    pub(crate) async fn latest(mut self, request: LatestRequest<'_>) -> BackupResult<Selection> {
        let repository = self.repository;
        let with_advice = |failure: BackupError| {
            let advice = "to restore a full backup without the change log, pass its name";
            BackupError { message: format!("{}; {advice}", failure.message), ..failure }
        };
        let mut logs = ChangeLogs::list(repository).await.map_err(with_advice)?;
        let stored = published_backups(repository).await?;
        logs.complete(repository, &stored).await.map_err(with_advice)?;
        let (cluster_id, mut backups) = self.choose_cluster(&stored, &logs, request).await?;
        logs.timelines.retain(|id, _| *id == cluster_id);
        let missing_segments = logs.missing_segment_messages(repository);
        let mut timeline = logs.timelines.remove(&cluster_id).unwrap_or_default();
        self.leave_out_forks(&timeline, &mut backups, request)?;

        let log_end = timeline.head().map(|head| head.until_ts);
        let newest = backups.last_key_value().map(|(at, name)| (*at, name.clone()));
        let wanted = log_end.max(newest.as_ref().map(|(at, _)| *at)).unwrap_or_default();
        let unknown = self.find_unknown_data(&stored, cluster_id, log_end, wanted).await?;
        if request.overwrite {
            if let Some((_, name)) = newest.filter(|(at, _)| *at < wanted) {
                return Err(BackupError::new(format!(
                    "`latest` includes the change log up to {}, which --overwrite cannot replay: \
                     restore into an empty cluster or an unused --into-prefix, or overwrite with \
                     the older data of the newest full backup by its name: `{name}`",
                    show_end(wanted)
                )));
            }
            timeline = Timeline::default();
        }

        let mut found = self.search(&mut timeline, &mut backups, request.base).await?;
        if unknown.is_none()
            && let Some(selection) = found.take_if(|it| it.restored_ts() >= wanted)
        {
            return Ok(self.accept(selection));
        }
        if request.base.is_some() {
            found = self.search(&mut timeline, &mut backups, None).await?;
        }
        let extent = if unknown.is_some() { "after" } else { "up to" };
        let mut lines = vec![format!(
            "the repository has data {extent} {}, but `latest` cannot restore all of it",
            show_end(wanted)
        )];
        lines.extend(self.damage.into_iter().chain(unknown).chain(missing_segments));
        lines.push(match lines.len() {
            1 => "no unbroken change log leads there from the backup".to_owned(),
            _ => "if you have a copy of the repository, put these files back".to_owned(),
        });
        lines.push(match found {
            Some(found) if found.restored_ts() >= wanted && request.base.is_some() => {
                format!("or start from backup {} instead", found.manifest.name())
            }
            Some(found) => format!("otherwise, {}", found.advice()),
            None => "no backup of this cluster can be restored: if the cluster still runs, take a \
                     new one"
                .to_owned(),
        });
        Err(BackupError::new(lines.join("\n  ")))
    }

    /// Returns the id and the backups of the cluster that `latest` refers to.
    async fn choose_cluster(
        &self,
        stored: &[StoredBackup],
        logs: &ChangeLogs,
        request: LatestRequest<'_>,
    ) -> BackupResult<(u64, FullBackups)> {
        let readable =
            || stored.iter().filter_map(|it| Some((&it.name, it.summary.as_ref().ok()?)));
        let cluster_id = match (request.base, readable().next_back()) {
            (Some(name), _) => self.repository.load_backup(name).await?.cluster_id,
            // This reports why there is no readable backup.
            (None, None) => self.repository.load_backup("latest").await?.cluster_id,
            (None, Some((newest, summary))) => {
                let cluster_id = summary.cluster_id;
                let has_only_log = logs.timelines.keys().eq([&cluster_id]);
                // After a disaster, the newest backup may be of the empty replacement cluster.
                if !(request.prefers_log && has_only_log)
                    && let Some((other, _)) = readable().rfind(|it| it.1.cluster_id != cluster_id)
                {
                    let at = if request.overwrite { "" } else { " --at latest" };
                    return Err(BackupError::new(format!(
                        "{newest} and {other} are the latest backups of different clusters: \
                         choose one with `{newest}{at}` or `{other}{at}`"
                    )));
                }
                cluster_id
            }
        };
        let own = readable().filter(|(_, summary)| summary.cluster_id == cluster_id);
        let backups = own.map(|(name, it)| (Tso(it.snapshot_ts.as_u64()), name.clone()));
        Ok((cluster_id, backups.collect()))
    }

    /// Removes the backups of other histories than the log's. Fails if the newest is one of them,
    /// because the times of two histories do not tell which one has survived.
    fn leave_out_forks(
        &self,
        timeline: &Timeline,
        backups: &mut FullBackups,
        request: LatestRequest<'_>,
    ) -> BackupResult {
        let newest = backups.keys().next_back().copied();
        for BaseBackup { name, snapshot_ts, .. } in timeline.forked_backups() {
            if Some(*snapshot_ts) == newest && !request.prefers_log {
                let without = if request.overwrite { " without --overwrite" } else { "" };
                return Err(BackupError::new(format!(
                    "the newest backup and the change log belong to histories that have forked: \
                     pass `--at latest`{without} for the log's, or `{name}` for the backup's"
                )));
            }
            backups.remove(snapshot_ts);
            self.repository.note(&format!(
                "warning: this restore leaves out backup {name}, whose history has forked from \
                 the log's"
            ));
        }
        Ok(())
    }

    /// Describes a sign that the repository had data after the time `known`.
    async fn find_unknown_data(
        &self,
        stored: &[StoredBackup],
        cluster_id: u64,
        log_end: Option<Tso>,
        known: Tso,
    ) -> BackupResult<Option<String>> {
        let known_name = backup_name(known.physical_ms());
        let mut later = stored.iter().filter(|backup| backup.name > known_name);
        if let Some(failure) = later.find_map(|backup| backup.summary.as_ref().err()) {
            return Ok(Some(failure.message.clone()));
        }
        // A prune never deletes the last segment of a log.
        let owner = change_log::owner_path(cluster_id);
        if log_end.is_none() && self.repository.size(&owner).await?.is_some() {
            let what = "shows that a stream has run, but its segments in `log` are missing; if \
                        you have deleted them, delete this file too";
            return Ok(Some(self.repository.file_error(&owner, what).message));
        }
        Ok(None)
    }

    /// Returns the newest state that passes the checks, optionally from the backup called `base`.
    /// Removes what fails them from `timeline` and `backups`.
    async fn search(
        &mut self,
        timeline: &mut Timeline,
        backups: &mut FullBackups,
        base: Option<&str>,
    ) -> BackupResult<Option<Selection>> {
        loop {
            let full = backups.iter().rfind(|(_, name)| base.is_none_or(|base| base == *name));
            let plan = timeline.latest(base).and_then(|end| timeline.plan(end, base));
            let plan = plan.filter(|plan| full.is_none_or(|(at, _)| plan.target_ts >= *at));
            let Some(name) = plan.as_ref().map(|it| &it.base.name).or(full.map(|it| it.1)) else {
                return Ok(None);
            };
            let name = name.clone();
            let selection = Selection { manifest: self.repository.load_backup(&name).await?, plan };
            if self.check(&selection, timeline).await? {
                return Ok(Some(selection));
            }
            // If only a segment is damaged, the backup can still be restored by itself.
            if selection.plan.is_none() || timeline.bases.iter().all(|it| it.name != name) {
                backups.retain(|_, other| *other != name);
            }
        }
    }

    /// Returns whether all selected files are intact. Otherwise removes the damaged base or
    /// segments from `timeline`.
    async fn check(
        &mut self,
        selection: &Selection,
        timeline: &mut Timeline,
    ) -> BackupResult<bool> {
        if !self.is_intact(&selection.manifest).await? {
            let snapshot_ts = Tso(selection.manifest.snapshot_ts().as_u64());
            timeline.bases.retain(|base| base.snapshot_ts != snapshot_ts);
            return Ok(false);
        }
        let (Some(plan), Some(_)) = (&selection.plan, self.evidence) else { return Ok(true) };
        let damaged = damaged_segments(self.repository, &plan.segments).await?;
        damaged.iter().for_each(|(segment, _)| timeline.discard(segment));
        self.damage.extend(damaged.first().map(|(_, problem)| problem.clone()));
        Ok(damaged.is_empty())
    }

    async fn is_intact(&mut self, manifest: &BackupManifest) -> BackupResult<bool> {
        let Some(evidence) = self.evidence else { return Ok(true) };
        let Some(problem) = self.checker.first_problem(manifest, evidence).await? else {
            return Ok(true);
        };
        self.damage.push(format!("backup {} cannot be restored: {problem}", manifest.name()));
        Ok(false)
    }

    /// Reports the damage that `selection` avoids.
    fn accept(self, selection: Selection) -> Selection {
        for problem in self.damage {
            self.repository.note(&format!("{problem}; other files restore the same data"));
        }
        selection
    }
}

/// Describes the part of the change log that a restore of `backup` alone leaves out.
async fn describe_omission(
    repository: &Repository,
    backup: &BackupManifest,
) -> BackupResult<Option<String>> {
    let mut logs = ChangeLogs::read(repository, &[]).await?;
    let timeline = logs.timelines.remove(&backup.cluster_id).unwrap_or_default();
    if timeline.forked_backups().any(|it| it.name == backup.name()) {
        let text = "this backup and the change log belong to histories that have forked";
        return Ok(Some(text.to_owned()));
    }
    let restored = Tso(backup.snapshot_ts().as_u64());
    Ok(timeline.latest(None).filter(|end| *end > restored).map(|end| {
        format!(
            "this restore leaves out the changes from {} to {}, which are in the change log: \
             to include them, restore `latest` into an empty cluster or an unused --into-prefix",
            show_end(restored),
            show_end(end)
        )
    }))
}
