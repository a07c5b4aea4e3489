//! Shows the progress of a store's removal until it completes.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_client::placement::RegionInfo;
use quorate_proto::StoreId;
use quorate_proto::store_state;
use quorate_proto::wire::placement::OperatorStatus;

use super::progress::{RemovalProgress, RemovalSample, longest_wait};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::names::Names;
use crate::screen::Screen;

/// Interval for polling placement.
const POLL: Duration = Duration::from_secs(1);
/// Consecutive failed polls that are tolerated, for example during a placement election.
const MAX_FAILED_POLLS: u32 = 5;
/// Maximum number of regions scanned.
const MAX_REGIONS: usize = 1_000_000;
/// If no replica moves for this long, the reason is fetched from placement.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// Shows progress until the store has left the cluster. Nodes get their names from `names`.
///
/// # Errors
/// Placement stops responding, or the removal is cancelled.
pub(crate) async fn watch(
    placement: &PlacementClient,
    names: &Names,
    store: StoreId,
    total: u64,
    connection: &ConnectArgs,
) -> CliResult {
    let placement = &placement.until(None);
    // A call that fails has already been retried for the whole timeout.
    let has_timed_out = |failure: &CliFailure| {
        connection.given_timeout().is_some() && failure.code == Code::Unavailable
    };
    let mut screen = Screen::new();
    let mut watcher = RemovalWatcher::new(store, total);
    let mut failures = 0;
    loop {
        match watcher.poll(placement).await {
            Ok(None) => {
                screen.clear();
                let name = names.name(store);
                screen.println(&format!("{name} has left: its process can be stopped permanently"));
                return Ok(());
            }
            Ok(Some(rows)) => {
                failures = 0;
                screen.set_rows(rows.iter().map(|row| names.annotate(row)).collect());
            }
            Err(failure) if failures >= MAX_FAILED_POLLS || has_timed_out(&failure) => {
                return Err(match failure.cause.is_some() {
                    true => failure.after(&format!("the removal of {store} continues")),
                    false => failure,
                });
            }
            Err(_) => failures += 1,
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Polls the progress of one store's removal.
pub struct RemovalWatcher {
    store: StoreId,
    started_at: Instant,
    progress: RemovalProgress,
}

impl RemovalWatcher {
    /// Creates a watcher for a store with `total` replicas.
    pub fn new(store: StoreId, total: u64) -> Self {
        Self { store, started_at: Instant::now(), progress: RemovalProgress::new(total) }
    }

    /// Returns the current progress as display rows, or `None` if the store has left.
    ///
    /// # Errors
    /// Placement does not respond, or the removal was cancelled.
    pub async fn poll(&mut self, placement: &PlacementClient) -> CliResult<Option<Vec<String>>> {
        let store = self.store;
        let status = placement.status().await?;
        let mut entries = status.stores.iter();
        let entry =
            entries.find(|entry| entry.store.as_ref().is_some_and(|known| known.id == store.get()));
        match entry.map_or(store_state::LEFT, |entry| entry.state.as_str()) {
            store_state::LEFT => return Ok(None),
            state @ (store_state::UP | store_state::JOINING) => {
                return Err(CliFailure::error(format!(
                    "{store} is {} again: its removal was cancelled",
                    state.to_lowercase()
                )));
            }
            _ => {}
        }
        let regions = placement.scan_regions(Bytes::new(), Bytes::new(), MAX_REGIONS).await?;
        let hosted: Vec<&RegionInfo> =
            regions.iter().filter(|info| has_replica_on(info, store)).collect();
        let leads =
            hosted.iter().filter(|info| info.leader.is_some_and(|peer| peer.store == store));
        self.progress.sample(RemovalSample {
            at: self.started_at.elapsed(),
            remaining_replicas: hosted.len() as u64,
            leaders: leads.count() as u64,
        });
        let mut rows = vec![self.progress.line()];
        match entry.filter(|_| hosted.is_empty()) {
            Some(entry) if entry.not_left_because.is_empty() => {}
            Some(entry) => {
                rows.push(format!("{store} has not left yet: {}", entry.not_left_because));
            }
            None => rows.extend(self.describe_wait(placement, &hosted).await?),
        }
        Ok(Some(rows))
    }

    /// Describes the longest-waiting operator. If none waits and the removal has stalled, describes
    /// the last scheduling decision about a region that has no operator.
    async fn describe_wait(
        &self,
        placement: &PlacementClient,
        hosted: &[&RegionInfo],
    ) -> CliResult<Option<String>> {
        let operators = placement.operators(0, false).await?;
        let is_for_region = |operator: &&OperatorStatus, info: &RegionInfo| {
            operator.region_id == info.region.id.get()
        };
        let relevant: Vec<&OperatorStatus> = operators
            .iter()
            .filter(|operator| hosted.iter().any(|info| is_for_region(operator, info)))
            .collect();
        if let Some(message) = longest_wait(&relevant) {
            return Ok(Some(message));
        }
        let mut idle =
            hosted.iter().filter(|info| !relevant.iter().any(|one| is_for_region(one, info)));
        match idle.next().filter(|_| self.progress.stalled_for() >= STALL_THRESHOLD) {
            Some(info) => reason(placement, info).await.map(Some),
            None => Ok(None),
        }
    }
}

fn has_replica_on(info: &RegionInfo, store: StoreId) -> bool {
    info.region.peers.iter().any(|peer| peer.store == store)
}

/// Explains why a region is not moving, using the last scheduling decision about it.
async fn reason(placement: &PlacementClient, info: &RegionInfo) -> CliResult<String> {
    let id = info.region.id;
    let response = placement.explain_region(id).await?;
    Ok(match response.decisions.last() {
        Some(decision) => format!("{id} waits: {} ({})", decision.what, decision.by),
        None => format!("{id} waits to be scheduled"),
    })
}
