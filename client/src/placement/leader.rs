//! Sends calls to the placement leader, with redirects and retries.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quorate_proto::{tls::Dialer, wire::pdpb};
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
};
use tonic::{Response, Status, transport::Channel};
use tracing::debug;

use super::PlacementOptions;
use super::classify::{PlacementFailure, classify};
use super::discovery::{GET_MEMBERS_TIMEOUT, get_members};
use crate::{
    base::{
        backoff::{BackoffKind, RetryDelays},
        error::{Error, Result},
    },
    connection::{
        grpc::{endpoint, strip_scheme},
        link::{Alarm, Link},
        runtime::RuntimeWatch,
    },
};

#[cfg(test)]
#[path = "leader_tests.rs"]
mod tests;

/// Timeout of one attempt, because a member may be paused or partitioned.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum time for asking who has rejected a call, even if its deadline passes meanwhile.
const MIN_IDENTITY_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of cached member addresses.
const MAX_ENDPOINTS: usize = 64;

/// The connections and leader cache that all clones of a placement client share.
pub(super) struct LeaderClient {
    options: PlacementOptions,
    runtime: Handle,
    pub(super) runtime_watch: RuntimeWatch,
    pub(super) dialer: Dialer,
    /// Direct connections to all members, for discovery.
    pub(super) channels: Mutex<BTreeMap<Arc<str>, Channel>>,
    pub(super) leader: watch::Sender<Option<Arc<str>>>,
    /// The result of the last attempt to connect to the leader.
    pub(super) link: watch::Sender<Result<Link, String>>,
    /// Requests another such attempt.
    pub(super) link_wanted: Notify,
    /// Shared by all links of this client, also those to stores.
    pub(super) alarm: Alarm,
    /// The addresses that the client was configured with.
    pub(super) configured_endpoints: Vec<String>,
    /// The most recently reported member addresses.
    pub(super) members: Mutex<Vec<String>>,
    pub(super) cluster_id: AtomicU64,
    /// True once the cluster is known to serve at or above the floor. Its version never falls.
    pub(super) has_reached_floor: AtomicBool,
}

impl LeaderClient {
    pub(super) fn new(
        endpoints: &[String],
        options: PlacementOptions,
        dialer: Dialer,
    ) -> Result<Self> {
        let runtime = Handle::try_current().map_err(|_| {
            Error::InvalidArgument("a client must be connected on a tokio runtime".to_owned())
        })?;
        let configured =
            endpoints.iter().map(|address| strip_scheme(address.trim()).to_owned()).collect();
        let core = Self {
            options,
            runtime_watch: RuntimeWatch::new(&runtime),
            runtime,
            dialer,
            channels: Mutex::default(),
            leader: watch::Sender::default(),
            link: watch::Sender::new(Err("not connected".to_owned())),
            link_wanted: Notify::new(),
            alarm: Alarm::default(),
            configured_endpoints: configured,
            members: Mutex::default(),
            cluster_id: AtomicU64::new(0),
            has_reached_floor: AtomicBool::new(false),
        };
        for address in &core.configured_endpoints {
            core.channel(address)?;
        }
        Ok(core)
    }

    /// Sets the expected cluster id. With 0, the id of the first member to respond is adopted.
    pub(super) fn with_cluster_id(self, cluster_id: u64) -> Self {
        Self { cluster_id: AtomicU64::new(cluster_id), ..self }
    }

    pub(super) fn options(&self) -> &PlacementOptions {
        &self.options
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.cluster_id() })
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.channels.lock().keys().map(ToString::to_string).collect()
    }

    pub(super) fn members(&self) -> Vec<String> {
        self.members.lock().clone()
    }

    pub(super) fn leader(&self) -> Option<Arc<str>> {
        self.leader.borrow().clone()
    }

    /// Retries `call` at the leader until it succeeds, fails permanently, or `deadline` passes.
    pub(super) async fn call<T, F, Fut>(
        &self,
        operation: &'static str,
        deadline: Instant,
        call: F,
    ) -> Result<T>
    where
        F: Fn(Link) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_timeout(operation, ATTEMPT_TIMEOUT, deadline, call).await
    }

    /// Like [`Self::call`], with a custom timeout per attempt, for calls that block on the server.
    pub(super) async fn call_with_timeout<T, F, Fut>(
        &self,
        operation: &'static str,
        timeout: Duration,
        deadline: Instant,
        call: F,
    ) -> Result<T>
    where
        F: Fn(Link) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut backoff = RetryDelays::new(rand::random());
        let mut redirects = 0;
        // The deadline can cut the last attempt short, which must not hide why the others failed.
        let mut response = String::new();
        loop {
            let attempt = (Instant::now() + timeout).min(deadline);
            let failure = match self.attempt(operation, attempt, &call).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let last_error = match failure {
                PlacementFailure::Final(error) => return Err(error),
                PlacementFailure::Redirect(leader, last_error) => {
                    self.set_leader(&leader);
                    redirects += 1;
                    // Back off after every third redirect, in case two members redirect to each
                    // other.
                    if redirects % 3 != 0 && Instant::now() < deadline {
                        continue;
                    }
                    last_error
                }
                PlacementFailure::NotReady(last_error) => {
                    response = format!("{last_error}; then ");
                    last_error
                }
                PlacementFailure::Lost(last_error) => match self.discover(deadline).await {
                    Ok(()) => format!("{response}{last_error}"),
                    Err(error) => format!("{response}{last_error}; {error}"),
                },
            };
            let wait = backoff.next(BackoffKind::Ordinary, Duration::ZERO);
            if Instant::now() + wait >= deadline {
                return Err(self.unavailable_error(last_error));
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Makes one attempt at the leader. After a failure, updates the cached leader for the next
    /// call.
    pub(super) async fn call_once<T, F, Fut>(&self, operation: &'static str, call: F) -> Result<T>
    where
        F: FnOnce(Link) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        let failure = match self.attempt(operation, deadline, call).await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        match failure {
            PlacementFailure::Final(error) => Err(error),
            PlacementFailure::Redirect(leader, last_error) => {
                self.set_leader(&leader);
                Err(self.unavailable_error(last_error))
            }
            PlacementFailure::NotReady(last_error) => Err(self.unavailable_error(last_error)),
            PlacementFailure::Lost(last_error) => {
                // The caller retries whether or not discovery succeeds.
                let _ = self.discover(Instant::now() + ATTEMPT_TIMEOUT).await;
                Err(self.unavailable_error(last_error))
            }
        }
    }

    /// Makes one call to the cached leader. Another cluster may have taken over its address, so an
    /// error from a member of another cluster triggers leader discovery instead of failing the
    /// call.
    async fn attempt<T, F, Fut>(
        &self,
        operation: &'static str,
        until: Instant,
        call: F,
    ) -> Result<T, PlacementFailure>
    where
        F: FnOnce(Link) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.runtime_watch.check().map_err(PlacementFailure::Final)?;
        let lost = |why: &str| Err(PlacementFailure::Lost(why.to_owned()));
        let link = match tokio::time::timeout_at(until.into(), self.link()).await {
            Ok(Ok(link)) => link,
            Ok(Err(why)) => return lost(&why),
            Err(_) => {
                let leader = self.leader().unwrap_or_default();
                return lost(&format!("{leader}: no response in time"));
            }
        };
        let leader = link.target().to_owned();
        let failure = match tokio::time::timeout_at(until.into(), call(link.clone())).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => classify(operation, &leader, &status),
            Err(_) => return lost(&format!("{leader}: no response in time")),
        };
        if let PlacementFailure::Redirect(..) | PlacementFailure::Lost(_) = failure {
            return Err(failure);
        }
        let now = Instant::now();
        let until = until.clamp(now + MIN_IDENTITY_TIMEOUT, now + GET_MEMBERS_TIMEOUT);
        match get_members(link, until).await.map_err(|it| classify(operation, &leader, &it)) {
            Ok(members) => match self.check_cluster(&leader, &members) {
                Ok(()) => Err(failure),
                Err(wrong_cluster) => lost(&wrong_cluster.to_string()),
            },
            // The member refuses every call of this client.
            Err(PlacementFailure::Final(_)) => Err(failure),
            Err(unidentified) => Err(unidentified),
        }
    }

    /// Returns the channel to a member, which connects on first use.
    pub(super) fn channel(&self, address: &str) -> Result<Channel> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        if channels.len() >= MAX_ENDPOINTS {
            // Evict the addresses of former members.
            let members = self.members.lock();
            let should_keep = |known: &Arc<str>| {
                let is_same_address = |other: &String| other.as_str() == known.as_ref();
                self.configured_endpoints.iter().chain(members.iter()).any(is_same_address)
            };
            channels.retain(|known, _| should_keep(known));
        }
        if channels.len() >= MAX_ENDPOINTS {
            return Err(Error::InvalidArgument(format!(
                "more than {MAX_ENDPOINTS} placement addresses; list only the placement members"
            )));
        }
        let channel = self.lazy_channel(address)?;
        channels.insert(Arc::from(address), channel.clone());
        Ok(channel)
    }

    /// Closes the discovery connection to a member. It reopens on its next use.
    pub(super) fn close_channel(&self, address: &str) {
        if let Ok(unconnected) = self.lazy_channel(address)
            && let Some(channel) = self.channels.lock().get_mut(address)
        {
            *channel = unconnected;
        }
    }

    fn lazy_channel(&self, address: &str) -> Result<Channel> {
        let endpoint = endpoint(address, self.options.connect_timeout, self.options.keepalive)
            .ok()
            .filter(|endpoint| endpoint.uri().port_u16().is_some())
            .ok_or_else(|| {
                Error::InvalidArgument(format!(
                    "{address} is not a valid address; expected HOST:PORT"
                ))
            })?;
        let _runtime = self.runtime.enter();
        Ok(self.dialer.connect_lazy(&endpoint))
    }

    pub(super) fn set_leader(&self, leader: &Arc<str>) {
        let replace = |it: &mut Option<_>| it.replace(Arc::clone(leader)).as_ref() != Some(leader);
        if self.leader.send_if_modified(replace) {
            debug!(%leader, "placement leader changed");
        }
    }

    pub(super) fn unavailable_error(&self, last: String) -> Error {
        Error::Unavailable { what: format!("placement at {}", self.endpoints().join(", ")), last }
    }
}
