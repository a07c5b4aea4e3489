//! Waits until the stores use a new `cluster_version`, so that the next command can use its features.
//!
//! A store receives the version with the response to its next report, and persists it before it
//! acknowledges that response.

use std::time::Duration;

use quorate_client::PlacementClient;
use quorate_proto::store_state;
use quorate_proto::wire::placement::{StoreReport, StoreStatus};

use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits for the running stores. The version is already raised, so a failure is only a warning.
pub(super) async fn wait_for_stores(placement: &PlacementClient, timeout: Duration) {
    let wait = async {
        let before = placement.status().await.ok()?.stores;
        while placement.status().await.ok()?.stores.iter().any(|now| is_behind(now, &before)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Some(())
    };
    if tokio::time::timeout(timeout, wait).await.ok().flatten().is_none() {
        output::note(
            "warning: not every store has confirmed the new version; see `quorate status`",
        );
    }
}

/// Returns whether a running store has acknowledged no response that is newer than `before`.
fn is_behind(store: &StoreStatus, before: &[StoreStatus]) -> bool {
    // The placement of an older release shows no acknowledgements.
    let Some(now) = store.last.as_ref().filter(|it| it.answered > 0) else { return false };
    let is_same_run =
        |it: &&StoreReport| (it.store_id, it.incarnation) == (now.store_id, now.incarnation);
    let earlier = before.iter().filter_map(|it| it.last.as_ref()).find(is_same_run);
    let acknowledged = now.answered - 1;
    [store_state::UP, store_state::LEAVING].contains(&store.state.as_str())
        && acknowledged <= earlier.map_or(0, |it| it.sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(state: &str, incarnation: u64, sequence: u64, answered: u64) -> StoreStatus {
        let last = Some(StoreReport { incarnation, sequence, answered, ..StoreReport::default() });
        StoreStatus { state: state.to_owned(), last, ..StoreStatus::default() }
    }

    #[test]
    fn a_running_store_must_acknowledge_the_response_to_a_later_report() {
        let before = [store("Up", 1, 7, 7)];
        for behind in [store("Up", 1, 8, 8), store("Leaving", 1, 9, 8), store("Up", 2, 1, 1)] {
            assert!(is_behind(&behind, &before), "{behind:?}");
        }
        let (restarted, older) = (store("Up", 2, 2, 2), store("Up", 1, 0, 0));
        for done in [store("Up", 1, 9, 9), store("Down", 1, 7, 7), restarted, older] {
            assert!(!is_behind(&done, &before), "{done:?}");
        }
    }
}
