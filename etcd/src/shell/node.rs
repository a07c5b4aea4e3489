//! The state that all connections of a gateway share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::placement::ListRegionsRequest;
use quorate_server::metrics::{Counter, Gauge, LatencyHistogram};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::flow::{Pools, Pressure};
use super::inbound::QUEUED_CALL_BYTES;
use super::logins::Logins;
use super::quota::{BackendQuota, reported_size};
use super::unsent::Broadcasts;
use crate::core::error::{Error, Result};
use crate::core::gateway::Gateway;
use crate::core::layout;
use crate::core::limits::{Budget, Limits};
use crate::core::members::Members;
use crate::pb;

/// Minimum interval between two warnings about failed requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a gateway checks whether gRPC clients should use it.
pub(super) const ADMISSION_INTERVAL: Duration = Duration::from_millis(50);
/// The number of gRPC's status codes.
const CODES: usize = 17;
/// Time after which a gateway that has never served refuses calls instead of holding them.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which roles that placement has not confirmed are no longer current.
const ROLES_LIFETIME: Duration = Duration::from_secs(4);
/// Time after which `Status` reports the last known size.
const SIZE_TIMEOUT: Duration = Duration::from_secs(1);

/// A gateway, from the moment that it listens.
pub(super) struct Node {
    /// Set once the gateway has reached its cluster.
    pub(super) backend: OnceLock<Arc<Backend>>,
    pub(super) limits: Limits,
    /// The first bytes of requests, which clients send without asking.
    pub(super) queue: Budget,
    pub(super) credit: Pools,
    /// The large requests that are being received, or wait for `requests`.
    pub(super) uploads: Budget,
    /// The requests that are being served.
    pub(super) requests: Budget,
    /// The requests that wait on streams. They may wait for long, so they cannot use `requests`.
    pub(super) backlog: Budget,
    pub(super) streams: Budget,
    /// The requests of logins. Anyone may send those, so they use none of the other budgets.
    pub(super) login_memory: Budget,
    pub(super) logins: Logins,
    /// The messages of streams that wait for response memory.
    pub(super) paused: Budget,
    pub(super) broadcasts: Broadcasts,
    /// Whether gRPC clients should use this gateway.
    pub(super) is_open: watch::Sender<bool>,
    has_opened: AtomicBool,
    start_deadline: Instant,
    /// When placement last confirmed the roles in force. It is `None` in a gateway without roles.
    pub(super) roles_confirmed: Mutex<Option<Instant>>,
    pub(super) is_stopping: watch::Sender<bool>,
    pub(super) counters: Counters,
    /// The durations of calls, in the order of the routes.
    pub(super) durations: Vec<LatencyHistogram>,
    /// The number of ended calls of each route, by the number of their status code.
    pub(super) answers: Vec<[Counter; CODES]>,
    /// The number of failed calls with each status code.
    pub(super) failures: Mutex<BTreeMap<String, u64>>,
    next_warning: Mutex<Instant>,
}

quorate_server::metrics! {
    /// The metrics that no other state holds.
    pub(super) struct Counters {
        connections: Gauge = "quorate_etcd_connections", "Open client connections.";
        evictions: Counter = "quorate_etcd_evicted_connections_total",
            "Connections that were closed because their unread responses held scarce memory.";
        surplus: Counter = "quorate_etcd_refused_connections_total",
            "Connections beyond the limit whose calls were refused.";
        undetermined: Counter = "quorate_etcd_undetermined_total", "Writes with an unknown outcome.";
        failed_logins: Counter = "quorate_etcd_failed_logins_total",
            "Logins with a wrong name or password.";
    }
}

/// The services of a gateway that has reached its cluster.
pub(super) struct Backend {
    pub(super) gateway: Gateway,
    pub(super) members: Members,
    pub(super) quota: BackendQuota,
    /// The size of the data at the last measurement.
    pub(super) size: Mutex<u64>,
}

impl Node {
    pub(super) fn new(limits: Limits, routes: usize) -> Self {
        Self {
            backend: OnceLock::new(),
            limits,
            queue: Budget::tiered(2 * limits.request_bytes),
            credit: Pools::new(2 * limits.request_bytes, QUEUED_CALL_BYTES),
            uploads: Budget::tiered(limits.request_bytes / 8 * 5),
            requests: Budget::tiered(limits.request_bytes),
            backlog: Budget::tiered(limits.request_bytes / 2),
            streams: Budget::tiered(limits.streams),
            login_memory: Budget::tiered(limits.request_bytes / 2),
            logins: Logins::new(),
            paused: Budget::tiered(limits.ring_bytes),
            broadcasts: Broadcasts::default(),
            is_open: watch::Sender::new(false),
            has_opened: AtomicBool::new(false),
            start_deadline: Instant::now() + START_TIMEOUT,
            roles_confirmed: Mutex::default(),
            is_stopping: watch::Sender::new(false),
            counters: Counters::default(),
            durations: (0..routes).map(|_| LatencyHistogram::default()).collect(),
            answers: (0..routes).map(|_| Default::default()).collect(),
            failures: Mutex::default(),
            next_warning: Mutex::new(Instant::now()),
        }
    }

    pub(super) fn backend(&self) -> Result<&Arc<Backend>> {
        let starting = || Error::NotServing("the gateway has not reached its cluster yet".into());
        self.backend.get().ok_or_else(starting)
    }

    /// Returns true if the gateway has never been open, and calls should still wait for that.
    pub(super) fn is_starting(&self) -> bool {
        !self.has_opened.load(Relaxed) && Instant::now() < self.start_deadline
    }

    /// Waits while the gateway [is starting](Self::is_starting). Fails if it stops first.
    pub(super) async fn started(&self) -> Result<()> {
        tokio::select! {
            () = self.await_open(true) => Ok(()),
            () = sleep_until(self.start_deadline) => Ok(()),
            () = self.stopping() => Err(Error::Stopped),
        }
    }

    /// Returns the pressure on the memory for arriving requests. Uploads are reserved at their
    /// first bytes, so they show a burst before it fills the queue.
    pub(super) fn pressure(&self) -> Pressure {
        let sixteenths = |budget: &Budget| budget.used() / (budget.capacity() / 16);
        match (sixteenths(&self.queue), sixteenths(&self.uploads)) {
            (2.., _) | (_, 10..) => Pressure::High,
            (0, ..5) => Pressure::Low,
            _ => Pressure::Medium,
        }
    }

    /// Checks that the gateway serves.
    pub(super) fn health(&self) -> Result<()> {
        let Backend { gateway, members, .. } = &**self.backend()?;
        gateway.context.revisions()?;
        if !members.has_started() || self.is_cut_off() || gateway.watches.is_stalled() {
            return Err(Error::NoLeader);
        }
        Ok(())
    }

    /// Returns false if a role may have been revoked without the gateway's knowledge.
    pub(super) fn has_current_roles(&self) -> bool {
        self.roles_confirmed.lock().is_none_or(|at| at.elapsed() < ROLES_LIFETIME)
    }

    /// Returns true if the gateway has lost its cluster.
    pub(super) fn is_cut_off(&self) -> bool {
        let has_lost_data = self.backend.get().is_some_and(|backend| {
            backend.gateway.context.revisions().is_ok() && backend.gateway.watches.is_cut_off()
        });
        has_lost_data || !self.has_current_roles()
    }

    /// Opens the gateway to gRPC clients once it can serve, and closes it while it is cut off. One
    /// that waits for an operator is open, because its errors say what to do.
    pub(super) fn update_admission(&self) {
        self.is_open.send_if_modified(|is_open| {
            let has_started =
                *is_open || (self.backend().is_ok() && self.health() != Err(Error::NoLeader));
            let was_open = std::mem::replace(is_open, has_started && !self.is_cut_off());
            if was_open && !*is_open {
                tracing::warn!("cut off from the cluster; sending gRPC clients to other gateways");
            }
            self.has_opened.fetch_or(*is_open, Relaxed);
            was_open != *is_open
        });
    }

    /// Waits until the gateway [is cut off](Self::is_cut_off).
    pub(super) async fn cut_off(&self) {
        self.await_open(false).await;
        // A starting gateway is closed too.
        while !self.is_cut_off() {
            sleep(ADMISSION_INTERVAL).await;
            self.await_open(false).await;
        }
    }

    /// Waits until [`Self::is_open`] has this value.
    pub(super) async fn await_open(&self, wanted: bool) {
        self.is_open.subscribe().wait_for(|is_open| *is_open == wanted).await.ok();
    }

    /// Waits until the gateway begins to shut down.
    pub(super) async fn stopping(&self) {
        self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await.ok();
    }

    /// Counts a failed call, and logs a cause that etcd's error text omits.
    pub(super) fn record_failure(&self, error: &Error) {
        *self.failures.lock().entry(format!("{:?}", error.code())).or_default() += 1;
        self.counters.undetermined.add(error.is_undetermined().into());
        if let Error::Timeout(cause)
        | Error::Undetermined(cause)
        | Error::Corrupt(cause)
        | Error::NoSpace(cause) = error
        {
            let (now, mut next) = (Instant::now(), self.next_warning.lock());
            if now >= *next {
                *next = now + WARNING_INTERVAL;
                tracing::warn!(%error, cause, "an etcd request failed");
            }
        }
    }
}

impl Backend {
    pub(super) async fn status(&self, _: pb::StatusRequest) -> Result<pb::StatusResponse> {
        let (status, _, ()) = tokio::join!(
            self.members.status(),
            timeout(SIZE_TIMEOUT, self.measure()),
            self.quota.refresh()
        );
        let size = reported_size(*self.size.lock());
        let mut status = pb::StatusResponse { db_size: size, db_size_in_use: size, ..status };
        self.quota.add_to_status(&mut status);
        Ok(status)
    }

    /// Adds up the approximate sizes of the regions that hold the data.
    async fn measure(&self) -> Result<()> {
        let placement = self.gateway.context.client.placement();
        let range = KeyKind::Transactional.range(&layout::all());
        let (start_key, end_key, mut size) = (range.start, range.end, 0);
        let mut request =
            ListRegionsRequest { start_key, end_key, limit: u32::MAX, ..Default::default() };
        loop {
            let page = placement.list_regions(request.clone()).await?;
            size += page.regions.iter().map(|region| region.approximate_bytes).sum::<u64>();
            request.offset += page.regions.len() as u32;
            if page.regions.is_empty() || u64::from(request.offset) >= page.total {
                *self.size.lock() = size;
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn calls_wait_for_the_start_only_until_its_deadline() {
        let mut node = Node::new(Limits::default(), 0);
        assert!(node.is_starting() && node.started().now_or_never().is_none());
        node.start_deadline = Instant::now();
        assert_eq!((node.started().await, node.is_starting()), (Ok(()), false));
        assert!(matches!(node.backend(), Err(Error::NotServing(_))));
    }
}
