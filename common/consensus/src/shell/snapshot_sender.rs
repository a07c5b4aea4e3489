//! Sends snapshots by executing the tasks of a [`SendQueue`].
//!
//! Each attempt is a separate RPC on its own connection.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::Engine;
use quorate_proto::NodeId;
use quorate_proto::rate_limit::ByteLimiter;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::links::NodeIdentity;
use super::{AddressResolver, NodeCounters, clock, snapshot_attempt};
use crate::api::{LeaderChange, SnapshotRequest};
use crate::snapshot::{
    DeliveryOutcome, OutgoingSnapshot, SendQueue, SendTask, SendTicket, SnapshotOptions,
    SnapshotProgress, SnapshotSource,
};
use crate::time::Instant;

/// Minimum time between warnings about one receiver's refusals. A full store refuses a snapshot of
/// each of its regions.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The callbacks through which the sender reaches the Raft workers.
pub(super) trait SenderHost: Send + Sync + 'static {
    /// Requests a snapshot of the group, to be passed to [`SnapshotSender::snapshot_taken`].
    fn take_snapshot(&self, ticket: SendTicket, request: SnapshotRequest);
    /// Reports whether the snapshot was delivered.
    fn report_delivery(&self, request: &SnapshotRequest, delivered: bool);
}

/// The sending side of all snapshot transfers of a process.
pub(super) struct SnapshotSender {
    pub(super) identity: NodeIdentity,
    pub(super) addresses: Arc<dyn AddressResolver>,
    pub(super) counters: Arc<NodeCounters>,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) limiter: Mutex<ByteLimiter>,
    runtime: Handle,
    host: Arc<dyn SenderHost>,
    state: Mutex<SenderState>,
    /// Notified when the queue may have a task.
    changed: Arc<Notify>,
}

struct SenderState {
    queue: SendQueue,
    /// Cancellation handles of the running RPCs. Dropping a handle cancels its RPC.
    calls: HashMap<SendTicket, oneshot::Sender<()>>,
    warnings: RefusalWarnings,
    closed: bool,
}

/// When a refusal by each receiver was last logged as a warning.
#[derive(Default)]
struct RefusalWarnings(HashMap<NodeId, Instant>);

impl SnapshotSender {
    pub(super) fn new(
        options: &SnapshotOptions,
        identity: NodeIdentity,
        runtime: Handle,
        addresses: Arc<dyn AddressResolver>,
        counters: Arc<NodeCounters>,
        engine: Arc<dyn Engine>,
        host: Arc<dyn SenderHost>,
    ) -> Arc<Self> {
        let queue = SendQueue::new(options.sending, options.resume(), identity.incarnation);
        let sender = Arc::new(Self {
            identity,
            addresses,
            counters,
            engine,
            limiter: Mutex::new(ByteLimiter::new(options.send_mib_per_sec << 20)),
            runtime: runtime.clone(),
            host,
            state: Mutex::new(SenderState {
                queue,
                calls: HashMap::new(),
                warnings: RefusalWarnings::default(),
                closed: false,
            }),
            changed: Arc::new(Notify::new()),
        });
        runtime.spawn(run_tasks(Arc::downgrade(&sender)));
        sender
    }

    pub(super) fn set_limits(&self, options: &SnapshotOptions) {
        *self.limiter.lock() = ByteLimiter::new(options.send_mib_per_sec << 20);
        self.state.lock().queue.set_slots(options.sending);
        self.changed.notify_one();
    }

    /// Queues a snapshot request. The outcome is reported through [`SenderHost::report_delivery`].
    pub(super) fn enqueue(&self, request: SnapshotRequest) {
        self.state.lock().queue.enqueue(request);
        self.changed.notify_one();
    }

    /// Supplies the snapshot for the transfer that `ticket` identifies. `None` means that there is
    /// nothing to send.
    pub(super) fn snapshot_taken(&self, ticket: SendTicket, source: Option<SnapshotSource>) {
        let mut state = self.state.lock();
        // After shutdown, a snapshot would keep the engine from closing.
        let source = source.filter(|_| !state.closed);
        state.queue.snapshot_taken(ticket, source);
        self.changed.notify_one();
    }

    /// Cancels the transfers that a change of leader or term has made obsolete.
    pub(super) fn leader_changed(&self, change: &LeaderChange) {
        self.state.lock().queue.leader_changed(change);
        self.changed.notify_one();
    }

    /// Records a transfer's progress as (bytes sent, estimated total).
    pub(super) fn record_progress(&self, ticket: SendTicket, bytes: (u64, u64)) {
        self.state.lock().queue.record_progress(ticket, bytes, clock::now());
    }

    /// Returns the running and queued transfers, in queue order.
    pub(super) fn list(&self) -> Vec<SnapshotProgress> {
        self.state.lock().queue.list()
    }

    /// Cancels all transfers.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.calls.clear();
        self.changed.notify_one();
    }

    fn run_task(self: &Arc<Self>, task: SendTask) {
        match task {
            SendTask::TakeSnapshot(ticket, request) => self.host.take_snapshot(ticket, request),
            SendTask::Call(ticket, request, snapshot) => {
                let (stop, stopped) = oneshot::channel();
                let mut state = self.state.lock();
                if state.closed {
                    return;
                }
                state.calls.insert(ticket, stop);
                self.runtime.spawn(Arc::clone(self).call(ticket, request, snapshot, stopped));
            }
            SendTask::Stop(ticket) => drop(self.state.lock().calls.remove(&ticket)),
            SendTask::Report(request, delivered, wait) => {
                let host = Arc::clone(&self.host);
                self.runtime.spawn(async move {
                    tokio::time::sleep(wait).await;
                    host.report_delivery(&request, delivered);
                });
            }
        }
    }

    async fn call(
        self: Arc<Self>,
        ticket: SendTicket,
        request: SnapshotRequest,
        snapshot: Box<OutgoingSnapshot>,
        stopped: oneshot::Receiver<()>,
    ) {
        let (group, to) = (request.group, request.node);
        let (snapshot, outcome) = tokio::select! {
            biased;
            _ = stopped => {
                tracing::info!(%group, %to, "snapshot transfer cancelled");
                return;
            }
            result = snapshot_attempt::run(&self, ticket, &request, snapshot) => result,
        };
        let will_retry = {
            let mut state = self.state.lock();
            state.calls.remove(&ticket);
            state.queue.on_call_ended(ticket, &outcome, snapshot, clock::now())
        };
        self.changed.notify_one();
        match outcome {
            DeliveryOutcome::Delivered => {
                self.counters.snapshots_sent.add(1);
                tracing::info!(%group, %to, "sent a snapshot");
            }
            DeliveryOutcome::Busy(_) => self.counters.snapshots_postponed.add(1),
            DeliveryOutcome::Interrupted(reason) if will_retry => {
                self.counters.snapshots_broken.add(1);
                tracing::info!(%group, %to, %reason, "snapshot transfer interrupted; will resume");
            }
            DeliveryOutcome::Refused(reason)
                if !self.state.lock().warnings.take(to, clock::now()) =>
            {
                self.counters.snapshots_failed.add(1);
                tracing::debug!(%group, %to, %reason, "snapshot not delivered");
            }
            DeliveryOutcome::Interrupted(reason) | DeliveryOutcome::Refused(reason) => {
                self.counters.snapshots_failed.add(1);
                tracing::warn!(%group, %to, %reason, "snapshot not delivered");
            }
        }
    }
}

impl RefusalWarnings {
    /// Returns true at most once per [`WARNING_INTERVAL`] for each receiver.
    fn take(&mut self, receiver: NodeId, now: Instant) -> bool {
        self.0.retain(|_, at| now.since(*at) < WARNING_INTERVAL);
        let is_first = !self.0.contains_key(&receiver);
        self.0.entry(receiver).or_insert(now);
        is_first
    }
}

/// Executes the queue's tasks until the sender is closed or dropped.
async fn run_tasks(sender: Weak<SnapshotSender>) {
    /// Bounds the time until this task notices that the sender was dropped.
    const MAX_WAIT: Duration = Duration::from_secs(1);
    loop {
        let Some(this) = sender.upgrade() else { return };
        let wait = loop {
            let now = clock::now();
            let task = {
                let mut state = this.state.lock();
                if state.closed {
                    return;
                }
                state.queue.next(now).ok_or_else(|| state.queue.next_time())
            };
            match task {
                Ok(task) => this.run_task(task),
                Err(time) => break time.map_or(MAX_WAIT, |time| time.since(now).min(MAX_WAIT)),
            }
        };
        // Drop the reference while waiting: it holds the engine, which must close with the node.
        let changed = Arc::clone(&this.changed);
        drop(this);
        let _ = tokio::time::timeout(wait, changed.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_receiver_that_keeps_refusing_causes_one_warning_per_interval() {
        let mut warnings = RefusalWarnings::default();
        let refusals = (0..300)
            .map(|step| (NodeId(u64::from(step % 2)), Instant(1) + WARNING_INTERVAL / 100 * step));
        let warned = refusals.filter(|(receiver, at)| warnings.take(*receiver, *at));
        assert_eq!(Vec::from_iter(warned.map(|(receiver, _)| receiver.0)), [0, 1, 0, 1, 0, 1]);
    }
}
