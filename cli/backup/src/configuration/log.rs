//! Records the changes of the configuration in the change log, and finds the one of a past time.
//!
//! A stream polls placement, and adds each configuration that differs from the last to its next
//! segment. Every segment also names the newest earlier one that has a configuration, so a restore
//! reads only a few segments to find the two configurations around its time.

use std::convert::Infallible;
use std::time::Duration;

use quorate_client::Client;
use quorate_proto::wire::placement::SavedConfiguration;
use tokio::sync::Mutex;

use super::{PARTS, excludes_older_releases};
use crate::change_log::{ChangeLogs, read_segment};
use crate::error::{BackupError, BackupResult};
use crate::manifest::BackupManifest;
use crate::repository::Repository;
use crate::segment::{CONFIGURATION_FORMAT, Segment, SegmentName};
use crate::timeline::ReplayPlan;

/// Of several changes to one part within this time, only the result may be logged.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of configurations in a segment. A further one replaces the last.
const MAX_PER_SEGMENT: usize = 64;

/// Collects the configurations for the segments of one stream.
pub(crate) struct ConfigurationLog {
    client: Client,
    repository: Repository,
    /// Locked during a poll, so that responses are recorded in order.
    state: Mutex<LogState>,
}

#[derive(Default)]
struct LogState {
    /// The checksum of the newest configuration that has been read.
    checksum: Option<u64>,
    cluster_version: u32,
    /// The configurations that are in no segment yet, oldest first.
    unlogged: Vec<SavedConfiguration>,
    /// See [`Segment::previous_configuration`].
    previous: u64,
}

impl ConfigurationLog {
    pub(crate) fn new(client: Client, repository: Repository) -> Self {
        Self { client, repository, state: Mutex::default() }
    }

    /// Forgets what has been read and logged, so that the next segment gets a configuration.
    pub(crate) async fn reset(&self) {
        *self.state.lock().await = LogState::default();
    }

    /// Records that the next segment follows this stored one.
    pub(crate) async fn continue_after(&self, name: &SegmentName, segment: &Segment) {
        self.state.lock().await.previous = if segment.configurations.is_empty() {
            segment.previous_configuration
        } else {
            name.sealed_ts.0
        };
    }

    /// Reads the configuration, and keeps it if it has changed.
    pub(crate) async fn poll(&self) -> BackupResult {
        let mut state = self.state.lock().await;
        let response = super::request(&self.client, &self.repository, state.checksum).await?;
        if let Some(response) = response
            && let Some(configuration) = response.configuration
        {
            state.checksum = Some(response.checksum);
            state.cluster_version = configuration.cluster_version;
            state.unlogged.truncate(MAX_PER_SEGMENT - 1);
            state.unlogged.push(configuration);
        }
        Ok(())
    }

    /// Polls between segments. It ignores failures, because the poll for each segment reports them.
    pub(crate) async fn poll_forever(&self) -> Infallible {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let _ = self.poll().await;
        }
    }

    /// Moves the collected configurations into `segment`. Call [`Self::poll`] first, after the
    /// segment's last change has been received.
    pub(crate) async fn add_to(&self, segment: &mut Segment) {
        let mut state = self.state.lock().await;
        segment.configurations = std::mem::take(&mut state.unlogged);
        segment.previous_configuration = state.previous;
        if excludes_older_releases(state.cluster_version) {
            segment.format = CONFIGURATION_FORMAT;
        }
    }
}

/// Returns the configuration of a restore of `base`, followed by `plan`. Returns `None` if an older
/// release has written those files.
///
/// Fails if the base has one, but the log ends without any: a grant may have changed since the base.
pub(crate) async fn find(
    repository: &Repository,
    base: &BackupManifest,
    plan: Option<&ReplayPlan>,
) -> BackupResult<Option<SavedConfiguration>> {
    let of_base = base.configuration.clone().map(|it| it.0);
    let Some(plan) = plan else { return Ok(of_base) };
    let target_ms = plan.target_ts.physical_ms();
    // The base's configuration is newer than those in earlier segments, if it has one.
    let mut segments = plan.segments.clone();
    if of_base.is_none() {
        let timeline = ChangeLogs::list(repository).await?.timelines.remove(&base.cluster_id);
        segments.extend(timeline.unwrap_or_default().segments.into_values());
    }
    let mut found = Vec::from_iter(of_base);
    let mut next = plan.segments.last();
    while let Some(name) = next {
        let segment = read_segment(repository, name).await??;
        let is_unrecorded =
            segment.configurations.is_empty() && segment.previous_configuration == 0;
        if is_unrecorded && base.configuration.is_some() && plan.segments.last() == Some(name) {
            return Err(BackupError::new(format!(
                "a stream of an older release wrote the change log of that time, so the {PARTS} \
                 are unknown: restore the full backup alone by its name, `{}`, or pass --data-only \
                 and set them before clients can connect",
                base.name()
            )));
        }
        let reaches_back = segment.configurations.iter().any(|it| it.read_ms <= target_ms);
        found.extend(segment.configurations);
        if reaches_back {
            break;
        }
        let mut earlier = segments.iter().filter(|it| it.sealed_ts < name.sealed_ts);
        next = earlier.find(|it| it.sealed_ts.0 == segment.previous_configuration);
    }
    Ok(as_of(target_ms, found))
}

/// Returns the configuration at `target_ms`, given some that were read before and after. Does no IO.
///
/// Each part is taken from the first later configuration if it had not changed since that time, and
/// else from the last earlier one.
pub(super) fn as_of(
    target_ms: u64,
    mut known: Vec<SavedConfiguration>,
) -> Option<SavedConfiguration> {
    known.sort_by_key(|it| it.read_ms);
    let (earlier, later) = known.split_at(known.partition_point(|it| it.read_ms <= target_ms));
    let mut result = earlier.last().or(later.first())?.clone();
    if let Some(next) = later.first() {
        if next.grants_since_ms <= target_ms {
            result.grants.clone_from(&next.grants);
        }
        if next.passwords_since_ms <= target_ms {
            result.passwords.clone_from(&next.passwords);
        }
        if next.quotas_since_ms <= target_ms {
            result.quotas.clone_from(&next.quotas);
            result.cluster_version = next.cluster_version;
        }
        if next.settings_since_ms <= target_ms {
            result.settings.clone_from(&next.settings);
        }
    }
    if result.grants.is_empty() {
        result.passwords.clear();
    }
    // The full backup may have been taken with the role `admin`, and the log without it.
    for password in result.passwords.iter_mut().filter(|it| it.hash.is_empty()) {
        let mut hashed = known.iter().flat_map(|it| &it.passwords).filter(|it| !it.hash.is_empty());
        if let Some(same) =
            hashed.find(|it| it.name == password.name && it.set_ms == password.set_ms)
        {
            password.hash.clone_from(&same.hash);
        }
    }
    Some(result)
}
