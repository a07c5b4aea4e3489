//! The time to restore, and the warnings about data that a restore may leave out.

use quorate_client::Client;
use quorate_proto::Tso;

use crate::change_log::{ChangeLogs, read_segment, show_end, show_time};
use crate::clock::ClockLead;
use crate::error::BackupResult;
use crate::manifest::BackupManifest;
use crate::repository::Repository;
use crate::timeline::BaseBackup;
use crate::timeline::ReplayPlan;

/// The smallest difference between clocks that a restore reports, in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// The time to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The end of the last restorable window.
    Latest,
    /// A time within a restorable window.
    Time {
        /// The last timestamp whose changes are restored.
        at: Tso,
        /// The time as the user gave it. A rerun with the same text, such as `5m ago`, resumes
        /// with the timestamp of the first run.
        argument: String,
        /// Whether the user gave a time or a duration, whose meaning depends on placement's clock.
        is_by_clock: bool,
    },
}

impl RestorePoint {
    /// Returns the text that identifies this point in a checkpoint.
    pub(crate) fn argument(&self) -> &str {
        match self {
            Self::Latest => "latest",
            Self::Time { argument, .. } => argument,
        }
    }
}

/// Warns if placement's clock differs from real time now, or did at the restored time. Without a
/// `plan`, checks the end of each log instead, which may explain why the time is not restorable.
pub(crate) async fn warn_of_clocks(
    client: &Client,
    repository: &Repository,
    logs: &ChangeLogs,
    plan: Option<&ReplayPlan>,
) {
    let segments = match plan {
        Some(plan) => Vec::from_iter(plan.segments.last().copied()),
        None => logs.timelines.values().filter_map(|timeline| timeline.head()).collect(),
    };
    let mut findings = Vec::new();
    for name in segments {
        // The restore itself reports an unreadable segment.
        if let Ok(Ok(segment)) = read_segment(repository, &name).await
            && let Some(clock) = segment.clock
            && let Some(lead) = clock.describe("the backup stream's machine", CLOCK_TOLERANCE_MS)
        {
            findings.push(format!("at {} it was {lead}", show_time(name.sealed_ts)));
        }
    }
    if let Some(clock) = ClockLead::measure(client.placement()).await
        && let Some(lead) = clock.describe("this machine", CLOCK_TOLERANCE_MS)
    {
        findings.push(format!("in this cluster it is {lead}"));
    }
    if !findings.is_empty() {
        repository.note(&format!(
            "warning: --at is a time on placement's clock, which dates all changes: {}",
            findings.join("; ")
        ));
    }
}

/// Describes the repository's data that is newer than a restore of `backup`, followed by `plan`.
pub(crate) async fn omissions(
    repository: &Repository,
    backup: &BackupManifest,
    plan: Option<&ReplayPlan>,
) -> BackupResult<Vec<String>> {
    let mut logs = ChangeLogs::read(repository, &[]).await?;
    let timeline = logs.timelines.remove(&backup.cluster_id).unwrap_or_default();
    let restored = plan.map_or(Tso(backup.snapshot_ts().as_u64()), |plan| plan.target_ts);
    let restorable = timeline.latest(None).unwrap_or_default().max(restored);
    if timeline.forked_backups().any(|it| it.name == backup.name()) {
        return Ok(vec![
            "this backup and the change log belong to histories that have forked; `--at` would \
             restore the other one"
                .to_owned(),
        ]);
    }
    // Times of different histories cannot be compared, so any of these backups may be newer.
    let forked = timeline.forked_backups().map(|BaseBackup { name, .. }| {
        format!("this restore leaves out backup {name}, whose history has forked from the log's")
    });
    let mut omissions = Vec::from_iter(forked);
    // A running stream extends the chain that a plan has replayed, which is no omission.
    let is_replayed =
        plan.is_some_and(|it| timeline.plan(restorable, Some(&it.base.name)).is_some());
    if restorable > restored && !is_replayed {
        omissions.push(format!(
            "this restore leaves out the changes from {} to {}, which are in the change log: \
             to include them, restore with `--at latest` instead of a backup name, into an empty \
             cluster or an unused `--into-prefix`",
            show_end(restored),
            show_end(restorable)
        ));
    }
    if let Some(head) = timeline.head().filter(|head| head.until_ts > restorable) {
        omissions.push(format!(
            "the change log reaches {}, but `--at` cannot restore its changes after {}, because \
             a segment or a full backup is missing",
            show_end(head.until_ts),
            show_end(restorable)
        ));
    }
    let newer = timeline.bases.iter().filter(|it| plan.is_some() && it.snapshot_ts > restorable);
    omissions.extend(newer.max_by_key(|it| it.snapshot_ts).map(|newest| {
        format!("backup {} is newer than the restored time: restore it without --at", newest.name)
    }));
    Ok(omissions)
}
