//! Runs the [`Agent`]: one task feeds it events and executes its effects.
//!
//! Slow work (calls to placement, scanning regions, waiting for proposals) runs in separate tasks,
//! whose results come back as events.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use quorate_consensus::api::UnknownPeer;
use quorate_consensus::shell::{Node, clock};
use quorate_consensus::time::Instant;
use quorate_engine::EngineError;
use quorate_proto::wire::placement::{StoreOrders, StoreReport};
use quorate_server::processor_time;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use super::disk_usage::{self, DiskUsage};
use super::raft_callbacks::ChangedRegions;
use crate::config::SplitConfig;
use crate::core::add_snapshots;
use crate::core::background::agent::{Agent, AgentEffect, AgentEvent, OUTCOME_UNKNOWN};
use crate::core::background::split;
use crate::shell::cluster::services::ClusterServices;
use crate::shell::cluster::{Joiner, PlacementHandle, witness};
use crate::shell::in_flight::timeline::Timeline;
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};
use crate::shell::process::fatal::FatalErrors;
use crate::shell::process::identity::StoreIdentity;
use crate::shell::process::metrics::StoreMetrics;
use crate::shell::service::RequestHandler;

/// Maximum number of reports queued for the network. If it is exceeded, the stream counts as stuck.
const MAX_QUEUED_REPORTS: usize = 64;
/// Maximum number of unreachable stores listed in a report.
const MAX_UNREACHABLE: usize = 64;

/// A request to transfer all leaders away by a deadline. The response is the number of leaders
/// left.
pub(crate) type DrainRequest = (Instant, oneshot::Sender<usize>);

/// The driver's inputs from the Raft workers, the shutdown sequence and the dynamic settings.
pub(crate) struct DriverInputs {
    pub(crate) changed_regions: Arc<ChangedRegions>,
    pub(crate) unknown_peers: mpsc::Receiver<UnknownPeer>,
    pub(crate) drain_requests: mpsc::Receiver<DrainRequest>,
    pub(crate) split: watch::Receiver<SplitConfig>,
}

/// Executes the agent's effects.
pub(crate) struct AgentDriver {
    pub(crate) placement: Arc<PlacementHandle>,
    pub(crate) joiner: Joiner,
    pub(crate) identity: StoreIdentity,
    pub(crate) node: Arc<Node<RequestToken>>,
    pub(crate) handler: Arc<RequestHandler>,
    pub(crate) metrics: Arc<StoreMetrics>,
    pub(crate) fatal: FatalErrors,
}

/// The driver's running tasks and open streams.
struct DriverTasks {
    disk_usage: watch::Receiver<DiskUsage>,
    tasks: JoinSet<AgentEvent>,
    reports: Option<mpsc::Sender<StoreReport>>,
    orders: BoxStream<'static, AgentEvent>,
    drain_response: Option<oneshot::Sender<usize>>,
}

impl AgentDriver {
    /// Runs until the process exits.
    pub(crate) async fn run(self, agent: Agent, inputs: DriverInputs) {
        let latest_usage = watch::Sender::new(DiskUsage::default());
        disk_usage::take(&self.joiner, &latest_usage).await;
        let work = DriverTasks {
            disk_usage: latest_usage.subscribe(),
            tasks: JoinSet::new(),
            reports: None,
            orders: futures::stream::pending().boxed(),
            drain_response: None,
        };
        tokio::select! {
            () = self.drive(agent, inputs, work) => {}
            () = disk_usage::sample_loop(&self.joiner, &latest_usage) => {}
        }
    }

    async fn drive(&self, mut agent: Agent, mut inputs: DriverInputs, mut work: DriverTasks) {
        loop {
            let wait = agent.due().since(clock::now());
            let event = tokio::select! {
                region = inputs.changed_regions.next() => AgentEvent::Changed(region),
                Some(unknown_peer) = inputs.unknown_peers.recv() => AgentEvent::UnknownPeer(unknown_peer),
                Some(result) = work.tasks.join_next() => match result {
                    Ok(event) => event,
                    Err(error) => {
                        self.fatal.report_panic(&error);
                        continue;
                    }
                },
                Some(event) = work.orders.next() => event,
                Some((deadline, reply)) = inputs.drain_requests.recv() => {
                    work.drain_response = Some(reply);
                    AgentEvent::Stop(deadline)
                }
                Ok(()) = inputs.split.changed() => {
                    let split = inputs.split.borrow_and_update();
                    let interval = Duration::from_millis(split.check_interval_ms);
                    agent.set_split_options(split.options(), interval, split.concurrent);
                    AgentEvent::Tick
                }
                () = tokio::time::sleep(wait) => AgentEvent::Tick,
            };
            let event = self.prepare_event(event, &mut work).await;
            let mut next = VecDeque::from([event]);
            while let Some(event) = next.pop_front() {
                for effect in agent.step(event, clock::now()) {
                    next.extend(self.execute(effect, &mut work));
                }
            }
            let counts = agent.split_counts();
            self.metrics.splits_proposed.set_total(counts.proposed);
            self.metrics.splits_failed.set_total(counts.failed);
        }
    }

    /// Performs the IO that must precede the agent's handling of `event`.
    async fn prepare_event(&self, mut event: AgentEvent, work: &mut DriverTasks) -> AgentEvent {
        match &mut event {
            AgentEvent::Connected => self.open_heartbeat_stream(work).await,
            AgentEvent::Orders(orders) => self.persist_orders(orders).await,
            AgentEvent::Measured(Err(error))
            | AgentEvent::HalfSplitKey(_, Err(error))
            | AgentEvent::ExpiredKeys(_, Err(error)) => self.fatal.report_engine_error(error),
            AgentEvent::Tick
            | AgentEvent::Disconnected(_)
            | AgentEvent::Region(..)
            | AgentEvent::SplitIds(..)
            | AgentEvent::Measured(Ok(_))
            | AgentEvent::HalfSplitKey(_, Ok(_))
            | AgentEvent::ExpiredKeys(_, Ok(_))
            | AgentEvent::ProposalDone(..)
            | AgentEvent::Maintenance(..)
            | AgentEvent::LocksResolved(_)
            | AgentEvent::Changed(_)
            | AgentEvent::UnknownPeer(_)
            | AgentEvent::Stop(_) => {}
        }
        event
    }

    /// Opens the heartbeat stream. Placement responds to the call once it has the first report.
    async fn open_heartbeat_stream(&self, work: &mut DriverTasks) {
        let (reports, outbox) = mpsc::channel(MAX_QUEUED_REPORTS);
        let client = self.placement.client().await.clone();
        let call = async move { client.heartbeat(ReceiverStream::new(outbox)).await };
        let orders = futures::stream::once(call)
            .map_err(|error| error.to_string())
            .map_ok(|orders| orders.map_err(|status| status.message().to_owned()))
            .try_flatten()
            .chain(futures::stream::iter([Err("closed by placement".to_owned())]));
        let to_disconnect =
            |reason| AgentEvent::Disconnected(format!("the stream to placement ended: {reason}"));
        work.orders =
            orders.map(move |it| it.map_or_else(to_disconnect, AgentEvent::Orders)).boxed();
        work.reports = Some(reports);
    }

    /// Persists the role bindings and cluster metadata that accompany placement's heartbeat
    /// response.
    async fn persist_orders(&self, orders: &mut StoreOrders) {
        if let Some(rules) = orders.rules.take() {
            let Joiner { engine, security, .. } = self.joiner.clone();
            self.run_blocking(move || {
                crate::shell::process::roles::update(engine.as_ref(), &security, rules)
            })
            .await;
        }
        let address_book = Arc::clone(&self.joiner.addresses);
        address_book.placement_connected.store(true, Ordering::Relaxed);
        let members = self.placement.client().await.known_members();
        if let Some(update) = address_book.cluster.pending_update(orders, members, clock::wall_ms())
        {
            let directory = Arc::clone(self.handler.directory());
            self.run_blocking(move || address_book.cluster.persist(update, &directory)).await;
        }
    }

    async fn run_blocking(&self, write: impl FnOnce() -> Result<(), EngineError> + Send + 'static) {
        match tokio::task::spawn_blocking(write).await {
            Ok(result) => drop(result.inspect_err(|error| self.fatal.report_engine_error(error))),
            Err(error) => self.fatal.report_panic(&error),
        }
    }

    /// Executes an effect. Returns the resulting event if it is known immediately.
    fn execute(&self, effect: AgentEffect, work: &mut DriverTasks) -> Option<AgentEvent> {
        let placement = Arc::clone(&self.placement);
        match effect {
            AgentEffect::Connect => {
                let (joiner, identity, fatal) =
                    (self.joiner.clone(), self.identity.clone(), self.fatal.clone());
                work.tasks.spawn(connect(placement, joiner, identity, fatal));
            }
            AgentEffect::Disconnect => {
                self.joiner.addresses.placement_connected.store(false, Ordering::Relaxed);
                self.metrics.report_streams_lost.add(1);
                (work.reports, work.orders) = (None, futures::stream::pending().boxed());
            }
            AgentEffect::Report(mut report) => {
                self.fill_report(&mut report, *work.disk_usage.borrow());
                report.transport = Some(Box::new(self.joiner.security.status()));
                self.metrics.reports.add(1);
                if work.reports.as_ref().is_some_and(|reports| reports.try_send(*report).is_err()) {
                    let reason =
                        "the stream to placement ended: the report queue is full or closed";
                    return Some(AgentEvent::Disconnected(reason.to_owned()));
                }
            }
            AgentEffect::GetRegion(region) => {
                work.tasks.spawn(async move {
                    let response = placement.client().await.get_region_by_id(region).await;
                    let response = response.map(|info| info.map(|info| info.region));
                    AgentEvent::Region(region, response.map_err(|error| error.to_string()))
                });
            }
            AgentEffect::AskSplit(region, count) => {
                let request = split::ids_request(self.identity.cluster_id, &region, count);
                work.tasks.spawn(async move {
                    let response = placement.client().await.ask_split(request).await;
                    let ids = response.map(|response| response.ids);
                    AgentEvent::SplitIds(region.id, ids.map_err(|error| error.to_string()))
                });
            }
            AgentEffect::Measure(measurement) => {
                let engine = Arc::clone(&self.joiner.engine);
                work.tasks.spawn_blocking(move || measurement.run(engine.as_ref()));
            }
            AgentEffect::Propose { call, region, command, suspends_lease } => {
                let token = self.token(call, command.len(), work);
                self.node.propose(region, command, token, suspends_lease);
            }
            AgentEffect::ChangeMembers { call, region, members, command } => {
                let token = self.token(call, command.len(), work);
                self.node.change_members(region, members, command, token);
            }
            AgentEffect::Maintenance(call, transaction) => {
                let handler = Arc::clone(&self.handler);
                let task = async move {
                    AgentEvent::Maintenance(call, handler.run_txn_task(transaction).await)
                };
                work.tasks.spawn(task);
            }
            AgentEffect::ResolveLocks(region, locks) => {
                work.tasks.spawn(async move {
                    placement.end_transactions(locks).await;
                    AgentEvent::LocksResolved(region)
                });
            }
            AgentEffect::TransferLeader(region, to) => self.node.transfer_leader(region, to),
            AgentEffect::RaiseTerm(region, term) => self.node.raise_term(region, term),
            AgentEffect::Create(group) => self.node.create(*group),
            AgentEffect::Destroy(region, peer) => self.node.destroy(region, peer),
            AgentEffect::LeadersDrained(left) => {
                // The requester may have timed out.
                let _ = work.drain_response.take().map(|reply| reply.send(left));
            }
        }
        None
    }

    /// Returns a token for a proposal of `bytes` bytes, whose result comes back as an event.
    fn token(&self, call: u64, bytes: usize, work: &mut DriverTasks) -> RequestToken {
        let (token, response) =
            RequestToken::for_call(self.handler.budget().take(bytes), Timeline::new(clock::now()));
        work.tasks.spawn(async move {
            let result = match response.await.map(|(outcome, _)| outcome) {
                Ok(WaitOutcome::Done) => Ok(()),
                Ok(WaitOutcome::Refused(refusal)) => Err(refusal.to_string()),
                Ok(WaitOutcome::RegionError(error)) => Err(error.to_string()),
                Ok(
                    WaitOutcome::Lost
                    | WaitOutcome::ReadReady(_)
                    | WaitOutcome::Completed(_)
                    | WaitOutcome::Streamed(_),
                )
                | Err(_) => Err(OUTCOME_UNKNOWN.to_owned()),
            };
            AgentEvent::ProposalDone(call, result)
        });
        token
    }

    /// Fills in the report's fields that the IO-free `Agent` does not know, such as disk usage.
    fn fill_report(&self, report: &mut StoreReport, DiskUsage { disk, used, id }: DiskUsage) {
        let (counters, snapshots) = (self.node.counters(), self.node.snapshots());
        let unreachable = self.node.unreachable_nodes().into_iter().map(|node| node.0);
        add_snapshots(report, &snapshots);
        report.cluster_id = self.identity.cluster_id;
        report.store_id = self.identity.store.0;
        report.incarnation = self.joiner.incarnation;
        report.capacity_bytes = disk.capacity;
        report.available_bytes = disk.available;
        report.disk_full = self.node.monitor().is_full();
        report.reserved_bytes = self.node.monitor().reserved_bytes();
        report.used_bytes = used;
        report.saturation = self.handler.budget().writes.lock().saturation(clock::now());
        report.disk_id = id;
        report.requires_encryption = quorate_server::encryption::is_required();
        report.scale = quorate_server::machine::Machine::current().scale() as u32;
        report.operations = self.metrics.operations();
        report.unheard_store_ids = unreachable.take(MAX_UNREACHABLE).collect();
        let unheard = report.unheard_store_ids.iter().copied();
        report.unconnected_store_ids =
            unheard.filter(|id| self.node.is_unconnected(quorate_proto::NodeId(*id))).collect();
        report.heard_store_ids = self.node.heard_nodes().iter().map(|node| node.0).collect();
        report.late_heartbeats = self.node.late_heartbeats();
        report.pauses = self.node.monitor().freezes();
        report.unreachable_members =
            self.joiner.addresses.unreachable_members.lock().iter().cloned().collect();
        report.log_truncations = counters.log_truncations.get();
        report.log_truncated_entries = counters.log_truncated_entries.get();
        report.cpu_us = processor_time().as_micros() as u64;
    }
}

/// Makes one attempt to register this store with placement.
async fn connect(
    placement: Arc<PlacementHandle>,
    joiner: Joiner,
    mut identity: StoreIdentity,
    fatal: FatalErrors,
) -> AgentEvent {
    match joiner.try_join(placement.client().await, &mut identity).await {
        Ok(Ok(_)) => AgentEvent::Connected,
        Ok(Err(reason)) => AgentEvent::Disconnected(reason),
        Err(error) => {
            witness::report_survival(&joiner.addresses, &identity).await;
            fatal.report(error);
            // The process is exiting.
            std::future::pending().await
        }
    }
}
