//! The value of `backup restore --at`, and the warnings about later data that a restore leaves out.

use std::{fmt, str::FromStr};

use quorate_proto::Tso;

use super::change_log::{ChangeLogs, show_end};
use super::manifest::BackupManifest;
use super::repository::Repository;
use super::timeline::ReplayPlan;
use crate::exit::CliResult;
use crate::kv::as_of::AsOf;

/// The time to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestorePoint {
    /// The end of the last restorable window.
    Latest,
    Time(AsOf),
}

impl FromStr for RestorePoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim() {
            "latest" => Ok(Self::Latest),
            time => time.parse().map(Self::Time).map_err(|help| format!("{help}; or `latest`")),
        }
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("latest"),
            Self::Time(time) => time.fmt(f),
        }
    }
}

/// Describes the repository's data that is newer than a restore of `backup`, followed by `plan`.
pub(super) async fn omissions(
    repository: &Repository,
    backup: &BackupManifest,
    plan: Option<&ReplayPlan>,
) -> CliResult<Vec<String>> {
    let mut logs = ChangeLogs::read(repository, &[]).await?;
    let timeline = logs.timelines.remove(&backup.cluster_id).unwrap_or_default();
    let restored = plan.map_or(Tso(backup.snapshot_ts().as_u64()), |plan| plan.target_ts);
    let restorable = timeline.latest(None).unwrap_or_default().max(restored);
    let mut omissions = Vec::new();
    // A running stream extends the chain that a plan has replayed, which is no omission.
    let is_replayed =
        plan.is_some_and(|it| timeline.plan(restorable, Some(&it.base.name)).is_some());
    if restorable > restored && !is_replayed {
        omissions.push(format!(
            "this restore leaves out the changes from {} to {}, which are in the change log: \
             to include them, restore with `--at latest` instead of a backup name",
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
