//! Reports this machine's problems to placement. It uses a separate call, because the heartbeat
//! stream may be blocked on the disk.

use std::sync::Arc;

use quorate_consensus::shell::Monitor;
use quorate_proto::wire::placement::ConditionReport;

use super::driver::AgentDriver;
use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::shell::cluster::PlacementHandle;

/// Sends the problems (*conditions*) that the monitor detects, such as a full or stalled disk, to
/// placement.
#[derive(Clone)]
pub(crate) struct ConditionReporter {
    placement: Arc<PlacementHandle>,
    monitor: Arc<Monitor>,
    cluster_id: u64,
}

impl ConditionReporter {
    /// Starts monitoring the machine and reporting its conditions until the process exits.
    pub(crate) fn start(driver: &AgentDriver, config: &StoreConfig) -> Result<Self, StoreError> {
        let AgentDriver { node, placement, joiner, identity, fatal, .. } = driver;
        joiner.security.report_to(node.monitor());
        node.watch_machine(&joiner.engine, &config.data, config.engine.reserve_mib << 20)
            .and_then(|()| node.monitor().watch_pressure(&joiner.engine))
            .map_err(|error| StoreError::System { what: "start the machine monitor", error })?;
        let (placement, monitor) = (Arc::clone(placement), Arc::clone(node.monitor()));
        let reporter = Self { placement, monitor, cluster_id: identity.cluster_id };
        let task = reporter.clone();
        fatal.spawn(async move { task.monitor.report_loop(|report| task.send(report)).await });
        Ok(reporter)
    }

    /// Returns the store's exit `result`, after reporting it to placement if it is a storage
    /// failure.
    pub(crate) async fn report_exit(
        &self,
        result: Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if let Err(StoreError::Engine(error)) = &result {
            self.monitor.report_failure(error, |report| self.send(report)).await;
        }
        result
    }

    async fn send(&self, report: ConditionReport) -> bool {
        let report = ConditionReport { cluster_id: self.cluster_id, ..report };
        let sent = self.placement.client().await.report_conditions(report).await;
        sent.inspect_err(|error| tracing::debug!(%error, "failed to report health conditions"))
            .is_ok()
    }
}
