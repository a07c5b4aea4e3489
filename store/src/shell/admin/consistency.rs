//! Connects [consistency checks](quorate_consensus::consistency) to the regions of this store.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_consensus::consistency::{CheckId, ThrottleCallback, checksum, mark};
use quorate_consensus::members::GroupMember;
use quorate_consensus::shell::clock;
use quorate_consensus::shell::consistency::{CheckHost, ConsistencyService, LocalChecks};
use quorate_consensus::snapshot::SnapshotSource;
use quorate_engine::EngineError;
use quorate_proto::wire::consistency::StateChecksum;
use quorate_proto::wire::placement::CheckFinding;
use quorate_proto::{KeyRange, NodeId, PeerId, RegionId};

use crate::core::Applier;
use crate::core::execution::result::RequestFailure;
use crate::core::format::command::{self, Stamp};
use crate::core::state::directory::members;
use crate::core::state::placement_time::PlacementTime;
use crate::shell::cluster::PlacementHandle;
use crate::shell::service::RequestHandler;
use crate::shell::tasks::damage::DamageHandler;
use crate::shell::tasks::driver::AgentDriver;

/// Creates the store's consistency check service. `checks` is shared with its state machine.
pub(crate) fn service(
    store: &AgentDriver,
    time: &Arc<PlacementTime>,
    checks: Arc<LocalChecks>,
    damage: DamageHandler,
) -> ConsistencyService {
    let host = StoreCheckHost {
        handler: Arc::clone(&store.handler),
        placement: Arc::clone(&store.placement),
        time: Arc::clone(time),
        damage,
    };
    let (addresses, monitor) = (store.joiner.addresses.clone(), Arc::clone(store.node.monitor()));
    ConsistencyService::new(Arc::new(host), checks, addresses, monitor)
}

struct StoreCheckHost {
    handler: Arc<RequestHandler>,
    placement: Arc<PlacementHandle>,
    time: Arc<PlacementTime>,
    damage: DamageHandler,
}

impl CheckHost for StoreCheckHost {
    fn node(&self) -> NodeId {
        self.handler.directory().store().into()
    }

    fn peer(&self, region: RegionId) -> Option<PeerId> {
        let local = self.handler.directory().get(region)?;
        local.replicated_region().map(|_| local.peer())
    }

    fn led_members(&self, region: RegionId) -> Option<Vec<GroupMember>> {
        let local = self.handler.directory().get(region).filter(|it| it.view().is_leader())?;
        local.region().map(|region| members(&region))
    }

    fn keys(&self, region: RegionId) -> Option<KeyRange> {
        Some(self.handler.directory().get(region)?.replicated_region()?.range.clone())
    }

    fn record_check(&self, finding: CheckFinding) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(async move {
            let recorded = self.placement.client().await.record_check(finding).await;
            recorded.map_err(|error| error.to_string())
        })
    }

    fn propose_marker(&self, region: RegionId, id: CheckId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let current = self.handler.directory().get(region).and_then(|local| local.region());
            let current = current.ok_or_else(|| format!("{region} is not hosted on this store"))?;
            // The marker is a no-op command with the check's id. Replicas checksum their data at
            // its log index.
            let tick = command::tick(Stamp::of(&current, self.time.at(clock::now())));
            match self.handler.replicate(region, mark(tick, id)).await {
                Ok(()) => Ok(()),
                Err(RequestFailure::Region(error)) => Err(error.to_string()),
                Err(_) => Err(format!("{region} has lost its leader")),
            }
        })
    }

    fn checksum(
        &self,
        source: SnapshotSource,
        throttle: ThrottleCallback<'_>,
    ) -> Result<Option<StateChecksum>, EngineError> {
        checksum(&source, |_| true, throttle)
    }

    fn on_diverged(&self, region: RegionId, peer: PeerId, reason: String) {
        tracing::error!(%region, %peer, reason, "rebuilding a divergent replica");
        self.damage.rebuild(region, peer, Applier::quarantine);
    }

    fn on_repair(&self, region: RegionId, peer: PeerId) {
        tracing::warn!(%region, %peer, "rebuilding a replica for a repair");
        self.damage.rebuild(region, peer, Applier::quarantine_saved);
    }

    fn on_verdict(&self, region: RegionId, is_disputed: bool) {
        if let Some(keys) = self.keys(region) {
            self.damage.on_verdict(keys, is_disputed);
        }
    }
}
