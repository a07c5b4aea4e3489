//! Runs a starting store's [`FloorWait`]: polls placement, reports the wait, and meanwhile serves the
//! calls that rebuild a lost placement.

use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_server::status::StatusPages as _;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;
use tonic::service::Routes;

use super::{Store, accept_failed};
use crate::core::RegionDirectory;
use crate::core::background::backoff::RetryState;
use crate::core::state::floor::FloorWait;
use crate::error::StoreError;
use crate::shell::admin::recovery::StoreRecoveryService;
use crate::shell::admin::status_pages::StorePhase;
use crate::shell::cluster::{self, PlacementHandle, is_permanent, witness};

/// Interval between polls while placement is below the floor.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Time until the first warning. A wait for processes that start together is usually shorter.
const FIRST_WARNING: Duration = Duration::from_secs(1);
/// Interval between later warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

impl Store {
    /// Returns once this store has recorded the floor. `directory` lists its replicas, unless it has
    /// never joined.
    ///
    /// # Errors
    /// Fails if placement rejects this store, or if the engine fails.
    pub(super) async fn wait_for_floor(
        &self,
        placement: &PlacementHandle,
        listener: &TcpListener,
        directory: Option<Arc<RegionDirectory>>,
    ) -> Result<(), StoreError> {
        let addresses = &self.joiner.addresses;
        let Some(wait) = FloorWait::begin(self.identity.store, &addresses.cluster) else {
            return Ok(());
        };
        let _stop_on_drop =
            directory.map(|it| self.serve_recovery(it, placement, listener)).transpose()?;
        let (reason, latest_reason) = watch::channel(None);
        tokio::select! {
            recorded = self.poll_floor(wait, placement, reason) => recorded?,
            never = warn_periodically(latest_reason) => match never {},
            never = witness::show_presence(addresses, &self.identity) => match never {},
        }
        addresses.placement_connected.store(false, Ordering::Relaxed);
        self.pages.set_phase(StorePhase::Starting);
        Ok(())
    }

    async fn poll_floor(
        &self,
        mut wait: FloorWait,
        placement: &PlacementHandle,
        published_reason: watch::Sender<Option<String>>,
    ) -> Result<(), StoreError> {
        let addresses = &self.joiner.addresses;
        let publish = |wait: FloorWait| {
            if let Some(reason) = wait.reason() {
                self.pages.set_phase(StorePhase::BelowFloor(reason.clone()));
                published_reason.send_replace(Some(reason));
            }
        };
        publish(wait);
        let client = placement.client().await;
        let mut backoff = RetryState::default();
        loop {
            let response = client.settings().await;
            addresses.placement_connected.store(response.is_ok(), Ordering::Relaxed);
            match response {
                Ok(settings) => {
                    if wait.on_settings(&settings, &addresses.cluster)? {
                        return Ok(());
                    }
                    publish(wait);
                    sleep(POLL_INTERVAL).await;
                }
                Err(error) if is_permanent(&error) => {
                    return Err(StoreError::Refused(error.to_string()));
                }
                Err(error) => {
                    cluster::wait(&mut backoff, &format!("cannot join yet: {error}")).await;
                }
            }
        }
    }

    /// Serves the survey and the fence until the returned sender is dropped. That also closes the
    /// connections, so that their clients reconnect to the full server.
    fn serve_recovery(
        &self,
        directory: Arc<RegionDirectory>,
        placement: &PlacementHandle,
        listener: &TcpListener,
    ) -> Result<watch::Sender<bool>, StoreError> {
        let incoming = self.accept_on(listener.try_clone().map_err(accept_failed)?)?;
        let recovery = StoreRecoveryService::without_raft(
            &self.joiner,
            &self.identity,
            directory,
            &placement.time,
            &self.fatal,
        );
        // Callers do not retry the default response, `UNIMPLEMENTED`.
        let pages = Arc::clone(&self.pages);
        let refuse = move || {
            let reason = pages.ready().err().unwrap_or_else(|| "starting".to_owned());
            std::future::ready(Status::unavailable(reason).into_http::<tonic::body::Body>())
        };
        let routes = Routes::new(recovery.server()).into_axum_router().fallback(refuse);
        Ok(self.spawn_server(routes.into(), incoming).0)
    }
}

async fn warn_periodically(reason: watch::Receiver<Option<String>>) -> Infallible {
    sleep(FIRST_WARNING).await;
    loop {
        if let Some(reason) = &*reason.borrow() {
            tracing::warn!("{reason}");
        }
        sleep(WARNING_INTERVAL).await;
    }
}
