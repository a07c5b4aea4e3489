//! The service by which settings of a running process are read and changed.
//!
//! Where values come from and how they are kept is the program's matter ([`ConfigSource`]), what they
//! do is that of the store or the member ([`ConfigTarget`]).

use std::sync::Arc;

use quorate_proto::wire::placement::config_server::{Config, ConfigServer};
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{
    ChangeConfigRequest, ConfigEntry, ConfigResponse, GetConfigRequest, ProcessId,
};
use tonic::{Request, Response, Status};

use super::listen::Caller;
use super::{Monitor, Node, SnapshotOptions};

/// Largest request, in bytes.
const REQUEST_BYTES: usize = 16 << 10;

/// Knows the settings of a process whose configuration is a `C`. Calls may block.
pub trait ConfigSource<C>: Send + Sync {
    /// These settings as they stand; all, where none is named.
    ///
    /// # Errors
    /// An unknown key, in words.
    fn get(&self, keys: &[String]) -> Result<Vec<ConfigEntry>, String>;

    /// Checks the changes, keeps them, and calls `apply` with the new configuration and with what
    /// differs, in words. One change ends before the next begins.
    ///
    /// # Errors
    /// Why nothing was changed.
    fn change(
        &self,
        request: &ChangeConfigRequest,
        apply: &dyn Fn(&C, &str),
    ) -> Result<Vec<ConfigEntry>, String>;
}

/// The running parts of a process.
pub trait ConfigTarget<C>: Send + Sync {
    /// Who it is.
    fn id(&self) -> ProcessId;
    /// Puts the dynamic settings of a valid configuration into effect.
    fn apply(&self, config: &C);
    /// Makes events of changes.
    fn monitor(&self) -> &Monitor;
}

/// See the module.
pub struct ConfigService<C> {
    source: Option<Arc<dyn ConfigSource<C>>>,
    target: Arc<dyn ConfigTarget<C>>,
}

impl<C: 'static> ConfigService<C> {
    /// To be added to the process's server. Without a source it refuses all calls.
    pub fn server(
        source: Option<Arc<dyn ConfigSource<C>>>,
        target: Arc<dyn ConfigTarget<C>>,
    ) -> ConfigServer<Self> {
        ConfigServer::new(Self { source, target }).max_decoding_message_size(REQUEST_BYTES)
    }

    async fn answer(
        &self,
        meant: Option<ProcessId>,
        ask: impl FnOnce(&dyn ConfigSource<C>) -> Result<Vec<ConfigEntry>, String> + Send + 'static,
    ) -> Result<Response<ConfigResponse>, Status> {
        if meant != Some(self.target.id()) {
            return Err(Status::unavailable("another process has its address"));
        }
        let fixed = || Status::failed_precondition("the program that embeds it fixes its settings");
        let source = self.source.clone().ok_or_else(fixed)?;
        match tokio::task::spawn_blocking(move || ask(source.as_ref())).await {
            Ok(Ok(entries)) => Ok(Response::new(ConfigResponse { entries })),
            Ok(Err(words)) => Err(Status::invalid_argument(words)),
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
        self.answer(process, move |source| source.get(&keys)).await
    }

    async fn change(
        &self,
        request: Request<ChangeConfigRequest>,
    ) -> Result<Response<ConfigResponse>, Status> {
        let caller = Caller::of(request.extensions())?.clone();
        let (request, target) = (request.into_inner(), Arc::clone(&self.target));
        let apply = move |config: &C, what: &str| {
            target.apply(config);
            caller.security().record(&caller, &format!("a change of {what}"));
            target.monitor().tell(Level::Info, "config-changed", format!("changed {what}"));
        };
        self.answer(request.process, move |source| source.change(&request, &apply)).await
    }
}

impl<T> Node<T> {
    /// Takes over how many snapshots travel at once, and how fast. Those under way go on at the new rate.
    pub fn limit_snapshots(&self, options: &SnapshotOptions) {
        self.transmitter.set_limits(options);
        self.receiver.set_limits(options);
    }
}
