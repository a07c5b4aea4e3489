//! The gRPC service that reads and changes the settings of a running process.
//!
//! The binary loads and persists the values ([`ConfigSource`]). The store or placement member puts
//! them into effect ([`ConfigTarget`]).

use std::sync::Arc;

use quorate_proto::wire::placement::config_server::{Config, ConfigServer};
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{
    ChangeConfigRequest, ConfigEntry, ConfigResponse, GetConfigRequest, ProcessId,
};
use tonic::{Request, Response, Status};

use crate::EventSink;
use crate::listen::Caller;

/// Maximum request size, in bytes.
const REQUEST_BYTES: usize = 16 << 10;

/// Loads and persists a configuration of type `C`. Calls may block.
pub trait ConfigSource<C>: Send + Sync {
    /// Returns the current values of `keys`, or of all settings if `keys` is empty.
    ///
    /// # Errors
    /// Fails if a key is unknown. The message names it.
    fn get(&self, keys: &[String]) -> Result<Vec<ConfigEntry>, String>;

    /// Validates and persists the changes, then calls `apply` with the new configuration and a
    /// description of the differences. Changes are serialized.
    ///
    /// # Errors
    /// Returns the reason if the changes are rejected. Nothing is changed in that case.
    fn change(
        &self,
        request: &ChangeConfigRequest,
        apply: &dyn Fn(&C, &str),
    ) -> Result<Vec<ConfigEntry>, String>;

    /// Returns the current value of `log.slow_request_ms`, which is not a field of `C`, or `None`
    /// for the default. It may be called from the `apply` callback of [`Self::change`].
    fn slow_request_ms(&self) -> Option<u64> {
        None
    }
}

/// A running process to which changed settings are applied.
pub trait ConfigTarget<C>: Send + Sync {
    /// Returns the id of the process.
    fn id(&self) -> ProcessId;
    /// Puts the dynamic settings of a valid configuration into effect.
    fn apply(&self, config: &C);
    /// Returns the sink that records configuration changes as events.
    fn events(&self) -> &dyn EventSink;
}

/// The gRPC service for dynamic configuration.
pub struct ConfigService<C> {
    source: Option<Arc<dyn ConfigSource<C>>>,
    target: Arc<dyn ConfigTarget<C>>,
}

impl<C: 'static> ConfigService<C> {
    /// Creates the service. Without a `source` it rejects all calls.
    pub fn server(
        source: Option<Arc<dyn ConfigSource<C>>>,
        target: Arc<dyn ConfigTarget<C>>,
    ) -> ConfigServer<Self> {
        ConfigServer::new(Self { source, target }).max_decoding_message_size(REQUEST_BYTES)
    }

    async fn handle(
        &self,
        target_id: Option<ProcessId>,
        operation: impl FnOnce(&dyn ConfigSource<C>) -> Result<Vec<ConfigEntry>, String>
        + Send
        + 'static,
    ) -> Result<Response<ConfigResponse>, Status> {
        if target_id != Some(self.target.id()) {
            return Err(Status::unavailable(
                "a different process is listening at the target's address",
            ));
        }
        let unsupported = || {
            Status::failed_precondition(
                "this process does not support changing settings at runtime",
            )
        };
        let source = self.source.clone().ok_or_else(unsupported)?;
        match tokio::task::spawn_blocking(move || operation(source.as_ref())).await {
            Ok(Ok(entries)) => Ok(Response::new(ConfigResponse { entries })),
            Ok(Err(message)) => Err(Status::invalid_argument(message)),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}

#[tonic::async_trait]
impl<C: 'static> Config for ConfigService<C> {
    async fn get(
        &self,
        request: Request<GetConfigRequest>,
    ) -> Result<Response<ConfigResponse>, Status> {
        let GetConfigRequest { process, keys } = request.into_inner();
        self.handle(process, move |source| source.get(&keys)).await
    }

    async fn change(
        &self,
        request: Request<ChangeConfigRequest>,
    ) -> Result<Response<ConfigResponse>, Status> {
        let caller = Caller::of(request.extensions())?.clone();
        let (request, target) = (request.into_inner(), Arc::clone(&self.target));
        let apply = move |config: &C, description: &str| {
            target.apply(config);
            caller.security().record(&caller, &format!("a change of {description}"));
            target.events().record_event(
                Level::Info,
                "config-changed",
                format!("changed {description}"),
            );
        };
        self.handle(request.process, move |source| source.change(&request, &apply)).await
    }
}
