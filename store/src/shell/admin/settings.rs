//! Applies changed settings to a running store.

use std::sync::Arc;

use quorate_consensus::shell::Node;
use quorate_engine::RocksEngine;
use quorate_proto::wire::placement::ProcessId;
use quorate_server::EventSink;
use quorate_server::config::{ConfigSource, ConfigTarget};
use tokio::sync::watch;

use crate::config::{DEFAULT_SLOW_REQUEST_MS, SplitConfig, StoreConfig};
use crate::shell::in_flight::token::RequestToken;
use crate::shell::service::RequestHandler;
use crate::shell::tasks::driver::AgentDriver;

/// The components of a store that have dynamic settings.
pub(crate) struct DynamicSettings {
    id: ProcessId,
    engine: RocksEngine,
    node: Arc<Node<RequestToken>>,
    handler: Arc<RequestHandler>,
    split: watch::Sender<SplitConfig>,
    source: Arc<dyn ConfigSource<StoreConfig>>,
}

impl DynamicSettings {
    /// Creates the store's `ConfigTarget`, and the channel on which its background `Agent`
    /// receives changes of the split settings.
    pub(crate) fn new(
        driver: &AgentDriver,
        engine: &RocksEngine,
        config: &StoreConfig,
        source: Arc<dyn ConfigSource<StoreConfig>>,
    ) -> (Arc<Self>, watch::Receiver<SplitConfig>) {
        let (cluster_id, node_id) = (driver.identity.cluster_id, driver.identity.store.0);
        let id = ProcessId { cluster_id, node_id, placement: false };
        let (node, handler) = (Arc::clone(&driver.node), Arc::clone(&driver.handler));
        let (split, changes) = watch::channel(config.split.clone());
        let settings = Self { id, engine: engine.clone(), node, handler, split, source };
        settings.apply_slow_request_threshold();
        (Arc::new(settings), changes)
    }

    fn apply_slow_request_threshold(&self) {
        let millis = self.source.slow_request_ms();
        self.handler.slow_log.set_threshold_ms(millis.unwrap_or(DEFAULT_SLOW_REQUEST_MS));
    }
}

impl ConfigTarget<StoreConfig> for DynamicSettings {
    fn id(&self) -> ProcessId {
        self.id
    }

    fn apply(&self, config: &StoreConfig) {
        self.engine.resize_cache(config.engine.options().block_cache_bytes);
        self.handler.limits.set(&config.limits);
        self.apply_slow_request_threshold();
        self.node.limit_snapshots(&config.snapshot);
        self.split.send_replace(config.split.clone());
    }

    fn events(&self) -> &dyn EventSink {
        self.node.monitor().as_ref()
    }
}
