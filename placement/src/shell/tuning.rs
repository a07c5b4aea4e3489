//! Applies the [dynamic settings](crate::config::DYNAMIC) of a placement member.

use std::sync::Arc;

use quorate_consensus::shell::Monitor;
use quorate_engine::RocksEngine;
use quorate_proto::wire::placement::ProcessId;
use quorate_server::EventSink;
use quorate_server::config::ConfigTarget;

use super::context::ServiceContext;
use crate::config::PlacementConfig;

/// The components of a member that have dynamic settings.
pub(super) struct DynamicSettings {
    pub(super) context: Arc<ServiceContext>,
    pub(super) engine: RocksEngine,
    pub(super) monitor: Arc<Monitor>,
}

impl ConfigTarget<PlacementConfig> for DynamicSettings {
    fn id(&self) -> ProcessId {
        let (cluster_id, node_id) = (self.context.cluster_id(), self.context.local.me.id.0);
        ProcessId { cluster_id, node_id, placement: true }
    }

    fn apply(&self, config: &PlacementConfig) {
        self.engine.resize_cache(config.engine.options().block_cache_bytes);
    }

    fn events(&self) -> &dyn EventSink {
        self.monitor.as_ref()
    }
}
