//! The simulated world of one run: processes, clients, faults and the event loop.

mod addresses;
mod broken_links;
mod consistency;
mod convergence;
mod damage;
mod disaster;
mod disks;
mod elections;
mod end_state;
mod failover;
mod faults;
mod floor;
mod gates;
mod ingestion;
mod leases;
mod merger;
mod mover;
mod nemesis;
mod nodes;
mod outcome;
mod overload;
mod packets;
mod phases;
mod placement_membership;
mod placement_rules;
mod restored_copies;
mod scale_out;
mod scenarios;
mod scripts;
mod sizes;
mod slow_disks;
mod store_removal;
mod targeted_faults;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};

use quorate_engine::EngineError;
use quorate_proto::{KeyRange, NodeId, StoreId};

pub(crate) use self::consistency::SimConsistency;
pub use self::disaster::DisasterOutcome;
pub(crate) use self::faults::Fault;
use self::gates::Gates;
use self::merger::PlannedMerge;
pub use self::outcome::SeedOutcome;
pub use self::scripts::Script;
use super::case::Case;
use super::client::{ClientHistory, SimClient};
use super::clock::SimClock;
use super::cx::SimContext;
use super::event_queue::MS;
use super::messages::SimEvent;
use super::process::Process;
use super::process::role::SimRole;
use super::random::StreamId;
use super::settings::SimSettings;
use super::store::StoreRole;
use super::timestamp_client::TimestampClient;
use super::trace::TraceMode;
use super::transactor::TxnClientDriver;

/// The number of events after which a run counts as livelocked.
const MAX_EVENTS: u64 = 20_000_000;

/// All processes and clients of one run.
pub(crate) struct World {
    pub(crate) cx: SimContext,
    pub(crate) processes: BTreeMap<NodeId, Process>,
    pub(crate) clients: Vec<SimClient>,
    pub(crate) history: ClientHistory,
    pub(crate) timestamp_clients: Vec<TimestampClient>,
    pub(crate) txn_clients: Vec<TxnClientDriver>,
    /// Number of requests that the nemesis has sent to placement.
    pub(crate) calls: u64,
    /// The data directory id of the store that is joining, usually to replace a lost one.
    pub(crate) joining_dir_id: Option<u64>,
    /// Number of stores and members added during the run, including those still joining.
    pub(crate) added_processes: u64,
    /// The data directory ids of processes that are asking to join placement.
    pub(crate) candidates: BTreeSet<u64>,
    /// All processes that have ever existed.
    pub(crate) all_node_ids: BTreeSet<NodeId>,
    /// Removed processes that have been restarted once.
    pub(crate) restarted_after_removal: BTreeSet<NodeId>,
    /// Number of replicas that the simulator's own replica moves (`mover`) have created.
    pub(crate) created_replicas: u64,
    /// The merges that the simulator is driving.
    pub(crate) planned_merges: Vec<PlannedMerge>,
    pub(crate) events: u64,
    /// When to check next that no process holds a lease on a region that has a newer leader.
    pub(crate) next_lease_check: u64,
    recovered: DisasterOutcome,
    /// The key ranges in which unsafe recovery lost applied entries, with the time of the recovery.
    lossy_ranges: Vec<(KeyRange, u64)>,
    /// The longest time for which a killed store or a broken link delayed an operation.
    longest_failover: u64,
    /// Number of polls by stores that waited for the floor.
    floor_polls: u64,
    gates: Gates,
}

impl World {
    pub(crate) fn new(case: Case) -> Self {
        let (print, seed) = (case.trace == TraceMode::Printed, case.seed);
        let cx = SimContext::new(case);
        if print {
            println!("{:#?}", cx.settings);
        }
        let stores = (1..=cx.settings.stores).map(NodeId);
        let nodes: Vec<NodeId> = stores.chain(cx.members.iter().copied()).collect();
        let clients = clients(seed, &cx.settings);
        let history = ClientHistory::new(|| 0);
        let ts_clients = timestamp_clients(&cx.settings);
        // The last client only resolves locks that the others left.
        let lock_resolver = u64::from(cx.settings.txn_clients > 0);
        let feed_consumer = u64::from(cx.settings.change_feed);
        let txn_clients = (1..=cx.settings.txn_clients
            + feed_consumer
            + lock_resolver
            + cx.settings.single_writers)
            .map(|number| TxnClientDriver::new(number, seed, &cx.settings, cx.mutant))
            .collect();
        let mut world = Self {
            cx,
            processes: BTreeMap::new(),
            clients,
            history,
            timestamp_clients: ts_clients,
            txn_clients,
            calls: 0,
            joining_dir_id: None,
            added_processes: 0,
            candidates: BTreeSet::new(),
            all_node_ids: BTreeSet::new(),
            restarted_after_removal: BTreeSet::new(),
            created_replicas: 0,
            planned_merges: Vec::new(),
            events: 0,
            next_lease_check: 0,
            recovered: DisasterOutcome::default(),
            lossy_ranges: Vec::new(),
            longest_failover: 0,
            floor_polls: 0,
            gates: Gates::default(),
        };
        for node in nodes {
            world.add(node, 500 * MS);
        }
        world
    }

    /// Returns the store state of a process, if it is a running store.
    fn store(&self, node: NodeId) -> Option<&StoreRole> {
        self.processes.get(&node)?.store()
    }

    /// Returns all running stores.
    fn stores(&self) -> impl Iterator<Item = &StoreRole> {
        self.processes.values().filter_map(Process::store)
    }

    /// Adds a process that starts at a random time within `within`.
    fn add(&mut self, node: NodeId, within: u64) {
        let random_stream = StreamId::Process(node);
        let clock = SimClock {
            rate: self.cx.random_in(random_stream, self.cx.settings.rates),
            origin: self.cx.random_in(random_stream, (1_000 * MS, 1_000_000 * MS)),
        };
        self.all_node_ids.insert(node);
        self.processes.insert(node, Process::new(node, clock));
        let delay = self.cx.random_in(random_stream, (0, within));
        self.cx.schedule_after(delay, SimEvent::Start(node));
    }

    fn step(&mut self) {
        let Some(event) = self.cx.events.pop() else { return };
        let Some(event) = self.pass_gates(event) else { return };
        self.events += 1;
        if self.events > MAX_EVENTS {
            self.cx.checks.fail(|| "livelock: too many events".to_owned());
            return;
        }
        let result = self.dispatch_event(event);
        self.advance_paths();
        self.stage_files();
        self.run_consistency_checks();
        self.compare_leases();
        self.cx.checks.check_logs_of_merged_regions(|node| Some(&self.processes.get(&node)?.disk));
        while let Some(node) = self.cx.pending_stops.pop() {
            self.end(node);
        }
        if !self.cx.stale_locks.is_empty() {
            self.end_old_transactions();
        }
        if let Err((node, error)) = result {
            match error {
                EngineError::Fatal { .. } | EngineError::Full { .. } => {
                    self.cx.note(format_args!("{node} stops: {error}"));
                    let downtime = self.cx.random_in(StreamId::Disk(node), (5 * MS, 1_000 * MS));
                    self.kill(node, downtime);
                }
                error => self.cx.checks.fail(|| format!("{node}: {error}")),
            }
        }
    }

    /// Stops a removed process. It restarts once, to check that it is rejected again.
    fn end(&mut self, node: NodeId) {
        let Some(process) = self.processes.get_mut(&node) else { return };
        self.cx.note(format_args!("{node} is ordered to exit"));
        if self.restarted_after_removal.insert(node) {
            process.crash(&mut self.cx);
            let after = self.cx.random_in(StreamId::Process(node), (MS, 1_000 * MS));
            self.cx.schedule_after(after, SimEvent::Start(node));
        } else {
            self.remove(node);
        }
    }

    /// Deletes a process.
    fn remove(&mut self, node: NodeId) {
        self.processes.remove(&node);
        self.cx.members.retain(|member| *member != node);
    }

    /// Simulates the permanent loss of a process and its disk.
    fn lose_permanently(&mut self, node: NodeId) {
        self.cx.note(format_args!("{node} is lost permanently"));
        self.remove(node);
        self.cx.checks.record_lost(node);
    }

    fn dispatch_event(&mut self, event: SimEvent) -> Result<(), (NodeId, EngineError)> {
        let (node, run_number) = match &event {
            SimEvent::Turn { node, run_number, .. }
            | SimEvent::DiskJob { node, run_number, .. }
            | SimEvent::SendHeartbeats { node, run_number }
            | SimEvent::ConnectionBroken { node, run_number, .. }
            | SimEvent::Job { node, run_number, .. }
            | SimEvent::Transfer { node, run_number, .. }
            | SimEvent::Tick { node, run_number } => (*node, *run_number),
            // Deliver even if the process has restarted: the `SnapshotCall` is unique across
            // restarts, so the event cannot affect a newer stream.
            SimEvent::StreamBroken { node, .. } => {
                (*node, self.processes.get(node).map_or(0, |process| process.run_number))
            }
            SimEvent::Packet(_) => return self.deliver_packet(event),
            SimEvent::Start(node) => return self.start(*node),
            SimEvent::Client { client, wake } => {
                let client = &mut self.clients[*client as usize - 1];
                client.wake(*wake, &self.history, &mut self.cx);
                return Ok(());
            }
            SimEvent::TimestampClient { client, call } => {
                self.timestamp_clients[*client as usize - 1].wake(*call, &mut self.cx);
                return Ok(());
            }
            SimEvent::TxnClient { client, call } => {
                self.txn_clients[*client as usize - 1].wake(*call, &mut self.cx);
                return Ok(());
            }
            SimEvent::Nemesis => {
                self.run_nemesis();
                return Ok(());
            }
            SimEvent::Move => {
                self.move_replicas();
                return Ok(());
            }
            SimEvent::Merge => {
                self.merge_regions();
                return Ok(());
            }
            SimEvent::Fault(fault) => {
                let fault = fault.clone();
                self.perform(fault);
                return Ok(());
            }
        };
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let cx = &mut self.cx;
        if !process.is_running_as(run_number) {
            return Ok(());
        }
        if cx.now() < process.paused_until {
            let rest = process.paused_until - cx.now();
            cx.schedule_after(rest, event);
            return Ok(());
        }
        let result = match event {
            SimEvent::Turn { worker, number, .. } => process.run_turn(worker, number, cx),
            SimEvent::DiskJob { worker, lane, .. } => process.advance_job(worker, lane, cx),
            SimEvent::SendHeartbeats { .. } => {
                process.send_heartbeats(cx);
                Ok(())
            }
            SimEvent::ConnectionBroken { to, .. } => {
                process.on_unreachable(to, cx);
                Ok(())
            }
            SimEvent::Job { job, .. } => {
                process.with_role(cx, |role, host| match role {
                    SimRole::Store(store) => store.run_job(job, host),
                    SimRole::Member(member) => member.run_job(job, host),
                });
                Ok(())
            }
            SimEvent::Tick { .. } => {
                process.tick(cx);
                let repaired = process.with_store(cx, StoreRole::repair).unwrap_or(Ok(()));
                repaired.and_then(|()| process.expire_partial_snapshots(cx))
            }
            SimEvent::Transfer { step, .. } => process.run_transfer_step(step, cx),
            SimEvent::StreamBroken { call, .. } => process.on_stream_broken(call, cx),
            SimEvent::Packet(_)
            | SimEvent::Start(_)
            | SimEvent::Client { .. }
            | SimEvent::TimestampClient { .. }
            | SimEvent::TxnClient { .. }
            | SimEvent::Nemesis
            | SimEvent::Move
            | SimEvent::Merge
            | SimEvent::Fault(_) => Ok(()),
        };
        result.map_err(|error| (node, error))
    }

    fn start(&mut self, node: NodeId) -> Result<(), (NodeId, EngineError)> {
        if self.poll_floor(node) {
            return Ok(());
        }
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        if process.up.is_none() {
            self.cx.note(format_args!("{node} starts"));
            process.start(&mut self.cx).map_err(|error| (node, error))?;
        }
        Ok(())
    }
}

fn clients(seed: u64, settings: &SimSettings) -> Vec<SimClient> {
    let unpinned = (0..settings.clients).map(|_| None);
    let pinned_clients =
        (1..=settings.stores).filter(|_| settings.pinned_clients).map(|store| Some(StoreId(store)));
    (1..)
        .zip(unpinned.chain(pinned_clients))
        .map(|(number, store)| SimClient::new(number, seed, store))
        .collect()
}

fn timestamp_clients(settings: &SimSettings) -> Vec<TimestampClient> {
    let unpinned = (0..2).map(|_| None);
    let pinned_clients = (1..=settings.members).filter(|_| settings.pinned_clients).map(Some);
    (1..)
        .zip(unpinned.chain(pinned_clients))
        .map(|(number, to)| TimestampClient::new(number, to))
        .collect()
}
