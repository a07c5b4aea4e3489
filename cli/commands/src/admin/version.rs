//! Waits until the stores use a new `cluster_version`, so that the next command can use its features.
//!
//! A store receives the version with the response to its next report, and persists it before it
//! acknowledges that response.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::PlacementClient;
use quorate_proto::wire::placement::StoreStatus;

use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A store that has been silent for this long is not awaited. It gets the version when it returns.
const MAX_SILENCE_MS: u64 = 5_000;

/// Waits for the running stores. The version is already raised, so a failure is only a warning.
pub(super) async fn wait_for_stores(placement: &PlacementClient, timeout: Duration) {
    let wait = async {
        let mut reports = FirstReports::default();
        while reports.count_unconfirmed(&placement.status().await.ok()?.stores) > 0 {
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

/// The sequence number of the first report seen, by store and incarnation.
#[derive(Default)]
struct FirstReports(BTreeMap<(u64, u64), u64>);

impl FirstReports {
    /// Counts the running stores that have not acknowledged the response to a later report.
    fn count_unconfirmed(&mut self, stores: &[StoreStatus]) -> usize {
        let is_unconfirmed = |store: &&StoreStatus| {
            // A new placement leader has no report yet.
            let Some(last) = &store.last else { return true };
            let first = *self.0.entry((last.store_id, last.incarnation)).or_insert(last.sequence);
            // `answered` is one plus the acknowledged sequence number.
            last.answered.saturating_sub(1) <= first
        };
        stores.iter().filter(|it| it.silent_ms < MAX_SILENCE_MS).filter(is_unconfirmed).count()
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::placement::StoreReport;

    use super::*;

    fn store(incarnation: u64, sequence: u64, answered: u64) -> StoreStatus {
        let last = Some(StoreReport { incarnation, sequence, answered, ..StoreReport::default() });
        StoreStatus { last, ..StoreStatus::default() }
    }

    #[test]
    fn a_store_must_acknowledge_a_later_response_also_after_a_failover_or_restart() {
        let mut reports = FirstReports::default();
        let mut count = |store| reports.count_unconfirmed(&[store]);
        let failover = [StoreStatus::default(), store(1, 7, 7), store(1, 9, 8), store(1, 10, 9)];
        assert_eq!(failover.map(&mut count), [1, 1, 1, 0]);
        assert_eq!([store(2, 1, 1), store(2, 3, 3)].map(count), [1, 0]);
    }

    #[test]
    fn a_dead_store_is_not_awaited_but_one_without_any_response_is() {
        let dead = StoreStatus { silent_ms: MAX_SILENCE_MS, ..store(1, 7, 7) };
        assert_eq!(FirstReports::default().count_unconfirmed(&[dead, store(2, 0, 0)]), 1);
    }
}
