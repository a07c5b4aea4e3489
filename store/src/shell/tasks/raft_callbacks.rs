//! Callbacks from the Raft workers: request results, region changes to report, and messages for
//! unknown peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::api::{LeaderChange, OutgoingMessage, Reply, UnknownPeer};
use quorate_consensus::shell::{RaftCallbacks, RecentSyncs};
use quorate_consensus::time::Instant;
use quorate_engine::Reader;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{KeyRange, NodeId, RegionId};
use tokio::sync::{Notify, mpsc};

use crate::core::RegionDirectory;
use crate::core::background::agent::{admit_snapshot, merged_response, replaced_by_snapshot};
use crate::core::replica::release::saved_before_snapshot;
use crate::core::state::placement_time::PlacementTime;
use crate::shell::in_flight::timeline::Stage;
use crate::shell::in_flight::token::RequestToken;
use crate::shell::process::metrics::StoreMetrics;

/// Maximum number of unknown peers queued for a lookup in placement. Further ones are dropped; the
/// next message to such a peer queues it again.
pub(crate) const MAX_UNKNOWN_PEERS: usize = 1_024;

/// A deduplicating queue of the regions that have changed.
#[derive(Debug, Default)]
pub(crate) struct ChangedRegions {
    regions: Mutex<BTreeSet<RegionId>>,
    notify: Notify,
}

impl ChangedRegions {
    /// Queues a region. Blocks only for a short critical section.
    fn add(&self, region: RegionId) {
        if self.regions.lock().insert(region) {
            self.notify.notify_one();
        }
    }

    /// Waits for the next changed region. Supports only one consumer at a time.
    pub(crate) async fn next(&self) -> RegionId {
        loop {
            let next = self.regions.lock().pop_first();
            if let Some(region) = next {
                return region;
            }
            self.notify.notified().await;
        }
    }
}

/// Receives the callbacks of the Raft workers.
pub(crate) struct StoreCallbacks {
    pub(crate) changed_regions: Arc<ChangedRegions>,
    pub(crate) unknown_peers: mpsc::Sender<UnknownPeer>,
    pub(crate) directory: Arc<RegionDirectory>,
    pub(crate) time: Arc<PlacementTime>,
    pub(crate) metrics: Arc<StoreMetrics>,
}

impl RaftCallbacks<RequestToken> for StoreCallbacks {
    fn reply(&self, token: RequestToken, reply: Reply) {
        token.reply(reply);
    }

    fn before_propose(&self, token: &mut RequestToken, now: Instant) {
        // The request's latency stage is unknown until `before_apply` divides the elapsed time into
        // the wait for the local fsync and the wait for the followers. A proposal that is refused
        // or dropped before then may have waited for either.
        token.timeline.enter(Stage::Unknown, now);
    }

    fn before_apply(
        &self,
        tokens: &mut [RequestToken],
        follower: Option<NodeId>,
        syncs: &RecentSyncs,
        now: Instant,
    ) {
        // An entry batches several commands. Its proposal time is that of the last one.
        let Some(proposed) = tokens.last().map(|token| token.timeline.since()) else { return };
        self.metrics.replication.record(now.since(proposed));
        let durable = syncs.durable_at(proposed).unwrap_or(proposed);
        for token in tokens {
            token.timeline.set_follower(follower);
            token.timeline.relabel(Stage::Fsync);
            token.timeline.enter(Stage::Quorum, durable);
            token.timeline.enter(Stage::Apply, now);
        }
    }

    fn leader_changed(&self, change: LeaderChange) {
        if change.is_local {
            self.changed_regions.add(change.group);
        }
    }

    fn on_group_changed(&self, region: RegionId) {
        self.changed_regions.add(region);
    }

    fn unknown_peer(&self, unknown: UnknownPeer) -> Option<OutgoingMessage> {
        let response = merged_response(&self.directory, &unknown);
        if response.is_none() {
            // If the queue is full, the next message to this peer triggers the lookup again.
            let _ = self.unknown_peers.try_send(unknown);
        }
        response
    }

    fn placement_ms(&self, now: Instant) -> u64 {
        self.time.at(now)
    }

    fn placement_contact(&self) -> Option<Instant> {
        Some(self.time.last_response())
    }

    fn admit_snapshot(&self, message: &Envelope) -> Result<(), String> {
        admit_snapshot(&self.directory, message)
    }

    fn replaced_by_snapshot(&self, message: &Envelope) -> Option<KeyRange> {
        replaced_by_snapshot(&self.directory, message)
    }

    fn saved_before_snapshot(&self, reader: &dyn Reader, message: &Envelope) -> Vec<KeyRange> {
        saved_before_snapshot(reader, &self.directory, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::StoreLimitsConfig;
    use crate::shell::in_flight::timeline::Timeline;
    use crate::shell::service::testing::TestStore;

    #[tokio::test]
    async fn only_an_applied_proposal_counts_as_waiting_for_the_quorum() {
        let store = TestStore::new(StoreLimitsConfig::default());
        let callbacks = StoreCallbacks {
            changed_regions: Arc::default(),
            unknown_peers: mpsc::channel(1).0,
            directory: Arc::clone(&store.directory),
            time: Arc::default(),
            metrics: Arc::default(),
        };
        let [start, end] = [1, 8].map(Instant::from_millis);
        for (is_applied, expected) in [(true, [Some(7), None]), (false, [None, Some(7)])] {
            let permit = store.handler.budget().take(0);
            let (mut token, _receiver) = RequestToken::for_call(permit, Timeline::new(start));
            callbacks.before_propose(&mut token, start);
            if is_applied {
                callbacks.before_apply(
                    std::slice::from_mut(&mut token),
                    None,
                    &RecentSyncs::default(),
                    end,
                );
            }
            token.timeline.enter(Stage::Resume, end);
            let millis = |stage| token.timeline.spent(stage).map(|spent| spent.as_millis());
            assert_eq!([Stage::Quorum, Stage::Unknown].map(millis), expected);
        }
    }
}
