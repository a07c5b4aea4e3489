//! The time to restore, and the check of the clock that gives it its meaning.

use quorate_client::Client;
use quorate_proto::Tso;

use crate::change_log::{ChangeLogs, read_segment, show_time};
use crate::clock::ClockLead;
use crate::error::{BackupError, BackupResult};
use crate::repository::Repository;
use crate::timeline::ReplayPlan;

/// The smallest difference between clocks that a restore reports, in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 1_000;
/// The largest error of the restored time that a restore accepts, in milliseconds. Elections alone
/// move placement's clock by a few seconds.
const MAX_CLOCK_ERROR_MS: u64 = 60_000;

/// The time to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The newest state in the repository.
    Latest,
    /// A time within a restorable window.
    Time {
        /// The last timestamp whose changes are restored.
        at: Tso,
        /// The time as the user gave it. A rerun with the same text, such as `5m ago`, resumes
        /// with the timestamp of the first run.
        argument: String,
        /// How the user gave the time.
        form: TimeForm,
    },
}

/// The ways to give a time, which depend on different clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeForm {
    /// A timestamp, which depends on no clock.
    Timestamp,
    /// A date and a time of day, which depend on placement's clock at that time.
    Date,
    /// A duration ago, which also depends on the present clock of the target's placement.
    Ago,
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
///
/// Fails if the difference moves the restored time by more than [`MAX_CLOCK_ERROR_MS`].
pub(crate) async fn check_clocks(
    client: &Client,
    repository: &Repository,
    logs: &ChangeLogs,
    plan: Option<&ReplayPlan>,
    form: TimeForm,
) -> BackupResult {
    if form == TimeForm::Timestamp {
        return Ok(());
    }
    let segments = match plan {
        Some(plan) => Vec::from_iter(plan.segments.last().copied()),
        None => logs.timelines.values().filter_map(|timeline| timeline.head()).collect(),
    };
    let mut findings = Vec::new();
    let mut error_ms = 0;
    for name in segments {
        // The restore itself reports an unreadable segment.
        if let Ok(Ok(segment)) = read_segment(repository, &name).await
            && let Some(clock) = segment.clock
            && let Some(lead) = clock.describe("the backup stream's machine", CLOCK_TOLERANCE_MS)
        {
            findings.push(format!("at {} it was {lead}", show_time(name.sealed_ts)));
            error_ms = clock.largest_ms();
        }
    }
    if let Some(clock) = ClockLead::measure(client.placement()).await
        && let Some(lead) = clock.describe("this machine", CLOCK_TOLERANCE_MS)
    {
        findings.push(format!("in this cluster it is {lead}"));
        if form == TimeForm::Ago {
            error_ms = error_ms.saturating_sub(clock.largest_ms());
        }
    }
    let finding = format!(
        "--at is a time on placement's clock, which dates all changes: {}",
        findings.join("; ")
    );
    if let Some(ReplayPlan { target_ts: given, .. }) = plan
        && error_ms.unsigned_abs() > MAX_CLOCK_ERROR_MS
    {
        let corrected = Tso::of_ms(given.physical_ms().saturating_add_signed(error_ms));
        return Err(BackupError::new(format!(
            "{finding}; pass `--at {corrected}` if you mean real time, or `--at {given}` if you \
             mean placement's, as `quorate backup list` prints it"
        )));
    }
    if !findings.is_empty() {
        repository.note(&format!("warning: {finding}"));
    }
    Ok(())
}
