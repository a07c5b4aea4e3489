//! The task that runs a link's [`PathMonitor`], and the record of use that tells it when to run.
//!
//! The task ticks only while a caller waits for a response. An idle link is probed only if nothing
//! has arrived for [`IDLE_PROBE_INTERVAL`], or if a probe on another link of the same client is late
//! ([`Alarm`]).

use std::{
    mem::replace,
    sync::{
        Arc, Weak,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{AcqRel, Acquire, Relaxed},
        },
    },
    time::Duration,
};

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::transport::Channel;
use tracing::info;

use super::{Connector, Link, PROBE_LIFETIME, SharedLink};
use crate::{
    base::{error::RUNTIME_ENDED, task},
    connection::path::{PathHealth, PathMonitor, TICK},
};

/// Interval between checks that an idle link has received something. Servers ping more often than
/// this, so only a dead or relayed connection is probed.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// Makes all links of a client probe their servers. Its clones share it.
#[derive(Clone, Default)]
pub(crate) struct Alarm(watch::Sender<()>);

/// What the callers of a link tell its monitor.
pub(super) struct LinkUsage {
    pending_calls: AtomicUsize,
    /// True if the link was used since the last tick.
    is_used: AtomicBool,
    /// The bytes that had arrived before the last use.
    received_at_use: AtomicU64,
    /// Wakes the monitor of an idle link.
    wake: Arc<Notify>,
    /// When the server last responded, and for how long that counts as recent.
    heard_at: Mutex<Instant>,
    keepalive: Duration,
    /// Held during [`Link::confirm`], so that concurrent callers share one probe.
    confirming: tokio::sync::Mutex<()>,
}

impl LinkUsage {
    pub(super) fn new(keepalive: Duration) -> Self {
        Self {
            pending_calls: AtomicUsize::new(0),
            is_used: AtomicBool::new(false),
            received_at_use: AtomicU64::new(0),
            wake: Arc::default(),
            heard_at: Mutex::new(Instant::now()),
            keepalive,
            confirming: tokio::sync::Mutex::default(),
        }
    }
}

impl Drop for LinkUsage {
    fn drop(&mut self) {
        // The monitor keeps the connection open until it ends.
        self.wake.notify_one();
    }
}

/// Keeps a link probed until it is dropped.
pub(crate) struct PendingCall(Arc<SharedLink>);

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.0.usage.pending_calls.fetch_sub(1, Relaxed);
    }
}

impl Link {
    /// Records that a caller waits until the result is dropped.
    pub(crate) fn begin_call(&self) -> PendingCall {
        self.shared.usage.pending_calls.fetch_add(1, Relaxed);
        self.mark_used();
        PendingCall(Arc::clone(&self.shared))
    }

    /// Records that a caller waits until any data arrives. Must be called before the request is
    /// sent, and may be repeated while it has no response.
    pub(crate) fn mark_used(&self) {
        let usage = &self.shared.usage;
        usage.received_at_use.store(self.received(), Relaxed);
        if !usage.is_used.swap(true, AcqRel) {
            usage.wake.notify_one();
        }
    }

    /// Returns true if the server has not responded recently, so it may have failed unnoticed.
    pub(crate) fn is_stale(&self) -> bool {
        self.shared.usage.heard_at.lock().elapsed() >= self.shared.usage.keepalive
    }

    /// Probes a [stale](Self::is_stale) link.
    ///
    /// # Errors
    /// Returns the reason if the server does not respond.
    pub(crate) async fn confirm(&self) -> Result<(), String> {
        let link = self.clone();
        let (task, result) = task::with_output(async move { link.confirm_once().await }.boxed());
        tokio::spawn(task);
        result.await.unwrap_or_else(|| Err(RUNTIME_ENDED.to_owned()))
    }

    /// Makes concurrent callers wait, and so must run as a [`task`].
    async fn confirm_once(&self) -> Result<(), String> {
        let usage = &self.shared.usage;
        let _confirming = usage.confirming.lock().await;
        if !self.is_stale() {
            return Ok(());
        }
        let _pending = self.begin_call();
        tokio::select! {
            biased;
            () = self.until(|state| !state.is_usable()) => {
                Err(format!("{} does not respond on an idle connection", self.target()))
            }
            probed = self.clone().probe(0) => probed.map(|_| *usage.heard_at.lock() = Instant::now()),
        }
    }
}

/// Monitors `link` until it is dropped.
pub(super) fn spawn(connector: Connector, link: &Link) {
    let task = MonitorTask {
        alarms: connector.alarm.0.subscribe(),
        connector,
        channel: link.channel.clone(),
        shared: Arc::downgrade(&link.shared),
        wake: Arc::clone(&link.shared.usage.wake),
        path: PathMonitor::new(link.relay().is_some()),
        is_relayed: link.relay().is_some(),
        received: 0,
        round_trips: JoinSet::new(),
        upload_checks: JoinSet::new(),
        direct: JoinSet::new(),
        wants_direct: false,
    };
    tokio::spawn(task.run());
}

struct MonitorTask {
    connector: Connector,
    channel: Channel,
    shared: Weak<SharedLink>,
    wake: Arc<Notify>,
    alarms: watch::Receiver<()>,
    path: PathMonitor,
    is_relayed: bool,
    /// The received bytes that `path` knows of.
    received: u64,
    /// The probes on this link.
    round_trips: JoinSet<Option<Duration>>,
    /// The new connections on this link's path, and on the direct path.
    upload_checks: JoinSet<Result<Link, String>>,
    direct: JoinSet<Result<Link, String>>,
    /// True if the link was used since the last attempt on the direct path.
    wants_direct: bool,
}

/// The reason that an idle period ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wakeup {
    Used,
    ProbeWanted,
}

impl MonitorTask {
    /// Returns when the link is dropped.
    async fn run(mut self) -> Option<()> {
        let mut is_idle = false;
        loop {
            if !is_idle || self.wait_while_idle().await? == Wakeup::Used {
                sleep(TICK).await;
            }
            let (channel, shared) = (self.channel.clone(), self.shared.upgrade()?);
            let is_in_use = self.tick(&Link { channel, shared, is_passive: true });
            is_idle = !is_in_use
                && self.path.is_idle()
                && self.round_trips.is_empty()
                && self.upload_checks.is_empty()
                && self.direct.is_empty();
        }
    }

    /// Waits until the link needs ticks again. Returns `None` if it is dropped.
    async fn wait_while_idle(&mut self) -> Option<Wakeup> {
        let idle_since = Instant::now();
        let (wakeup, received) = loop {
            let before = self.shared.upgrade()?.activity.received();
            let (is_alarm, is_due) = tokio::select! {
                () = self.wake.notified() => (false, false),
                Ok(()) = self.alarms.changed() => (true, false),
                () = sleep(IDLE_PROBE_INTERVAL) => (false, true),
            };
            let shared = self.shared.upgrade()?;
            if shared.usage.is_used.load(Acquire) {
                break (Wakeup::Used, shared.usage.received_at_use.load(Relaxed));
            }
            let received = shared.activity.received();
            // An idle client must not hold one of the relay's connections forever.
            self.wants_direct |= is_due && self.is_relayed;
            let is_due = is_due && (received == before || self.is_relayed);
            if (is_alarm || is_due) && shared.state.borrow().is_usable() {
                break (Wakeup::ProbeWanted, received);
            }
        };
        // Data from the idle period may be old, so it does not postpone a probe.
        if received > self.received {
            self.received = received;
            self.path.on_data();
        }
        self.path.on_idle(idle_since.elapsed());
        if wakeup == Wakeup::ProbeWanted {
            self.path.on_use();
        }
        Some(wakeup)
    }

    /// Advances the path's monitor and sends its probes. Returns true if a caller waits.
    fn tick(&mut self, link: &Link) -> bool {
        let SharedLink { target, activity, state, .. } = &*link.shared;
        let is_in_use = self.observe(link);
        let (probes, health) = (self.path.tick(), self.path.health());
        if probes.current {
            // The monitor sees the response as received bytes.
            activity.expect_response();
            let (sent_at, probe) = (Instant::now(), timeout(PROBE_LIFETIME, link.clone().probe(0)));
            self.round_trips.spawn(probe.map(move |it| it.ok()?.ok().map(|_| sent_at.elapsed())));
        }
        if is_in_use && self.path.should_probe_others() {
            self.connector.alarm.0.send_replace(());
            self.alarms.mark_unchanged();
        }
        if probes.direct
            && self.direct.is_empty()
            && !link.state().is_retired
            && replace(&mut self.wants_direct, false)
        {
            self.direct.spawn(self.connector.open(target, None, PROBE_LIFETIME));
        }
        if health == PathHealth::Suspect && activity.has_backlog() && self.upload_checks.is_empty()
        {
            let limit = self.connector.connect_timeout;
            self.upload_checks.spawn(self.connector.open(target, link.relay(), limit));
        }
        state.send_if_modified(|state| replace(&mut state.health, health) != health);
        is_in_use
    }

    /// Tells the path's monitor what has happened since the last tick. Returns true if a caller
    /// waits.
    fn observe(&mut self, link: &Link) -> bool {
        let SharedLink { target, activity, state, usage, is_uploading, .. } = &*link.shared;
        let was_used = usage.is_used.swap(false, AcqRel);
        let has_calls = usage.pending_calls.load(Relaxed) > 0;
        if replace(&mut self.received, activity.received()) != self.received {
            *usage.heard_at.lock() = Instant::now();
            self.path.on_data();
        }
        if let Some(Ok(Ok(_))) = self.upload_checks.try_join_next() {
            is_uploading.store(true, Relaxed);
            self.path.on_data();
        }
        if let Some(Ok(Ok(_))) = self.direct.try_join_next() {
            info!(server = target, "the direct path works again");
            state.send_modify(|state| state.is_retired = true);
        }
        while let Some(ended) = self.round_trips.try_join_next() {
            if let Ok(Some(time)) = ended {
                self.path.on_round_trip(time);
            }
        }
        self.wants_direct |= was_used || has_calls;
        let is_in_use =
            has_calls || (was_used && usage.received_at_use.load(Relaxed) >= self.received);
        if self.alarms.borrow_and_update().has_changed() || is_in_use {
            self.path.on_use();
        }
        is_in_use
    }
}
