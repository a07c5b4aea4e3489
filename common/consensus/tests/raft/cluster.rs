//! A deterministic test cluster: nodes, the messages between them, and the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use quorate_consensus::api::{OutgoingMessage, Plane, RaftEvent, SnapshotRequest};
use quorate_consensus::members::conf_of;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::snapshot::{SendTicket, SnapshotSource};
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{DiskJob, Lane, Worker, WorkerMsg};
use quorate_engine::MemoryEngine;
use quorate_proto::wire::peer::{Beat, Envelope, SnapshotMeta};
use quorate_proto::{NodeId, RegionId};

use crate::allocations::Allocations;
use crate::host::{Host, framed, members, parse_members};
use crate::show::describe;

/// A message in flight between two nodes.
#[derive(Clone)]
pub(crate) enum InFlight {
    Message(Box<Envelope>),
    Heartbeat(Box<Beat>),
}

/// A snapshot that Raft has requested.
pub(crate) struct Snapshot {
    from: u64,
    ticket: SendTicket,
    request: SnapshotRequest,
    is_started: bool,
    /// Set once the snapshot is taken.
    message: Option<Box<Envelope>>,
}

/// Counts of what all nodes have done.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) messages: usize,
    /// Liveness heartbeats, and their encoded size.
    pub(crate) heartbeats: usize,
    pub(crate) heartbeat_bytes: usize,
    /// Operations in log writes. Each is a memtable insert.
    pub(crate) log_records: usize,
    /// Apply tasks. Each makes the state machine write an applied index.
    pub(crate) applies: usize,
    /// The allocations during turns, which excludes the engine and the state machine.
    pub(crate) allocations: Allocations,
}

#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) work: Work,
    pub(crate) options: RaftOptions,
    pub(crate) now: Instant,
    /// Placement's clock, or 0 if unknown.
    pub(crate) time_ms: u64,
    pub(crate) hosts: BTreeMap<u64, Host>,
    pub(crate) workers: BTreeMap<u64, Worker<u64>>,
    pub(crate) in_flight: Vec<(u64, u64, InFlight)>,
    /// The (from, to) links that drop all messages.
    pub(crate) cuts: BTreeSet<(u64, u64)>,
    /// If true, snapshots are delivered only when the test calls `send_snapshots`.
    pub(crate) holds_snapshots: bool,
    snapshots: Vec<Snapshot>,
    tickets: u64,
    /// If true, each delivered Raft message is added to the output.
    pub(crate) trace_messages: bool,
    tokens: u64,
    /// The (term, node) of each elected leader, and the (node, peer) of each unknown peer report.
    pub(crate) leaders: Vec<(u64, u64)>,
    pub(crate) unknown_peers: Vec<(u64, u64)>,
    /// The output since the last command of the test script.
    pub(crate) output: Vec<String>,
}

impl Cluster {
    pub(crate) fn new(options: RaftOptions) -> Self {
        Self { options, now: Instant::from_millis(10_000), ..Self::default() }
    }

    pub(crate) fn emit(&mut self, message: String) {
        self.output.push(message);
    }

    pub(crate) fn host(&mut self, node: u64) -> &mut Host {
        if !self.hosts.contains_key(&node) {
            self.start(node, MemoryEngine::new(), 1);
        }
        self.hosts.get_mut(&node).unwrap()
    }

    /// Returns a new request token.
    pub(crate) fn next_token(&mut self) -> u64 {
        self.tokens += 1;
        self.tokens
    }

    fn is_running(&self, node: u64) -> bool {
        self.hosts.get(&node).is_some_and(|host| host.is_running)
    }

    fn start(&mut self, node: u64, engine: MemoryEngine, starts: u64) {
        let (host, worker) = Host::start(node, &self.options, engine, starts, self.now);
        self.hosts.insert(node, host);
        self.workers.insert(node, worker);
    }

    pub(crate) fn create(&mut self, node: u64, group: u64, nodes: BTreeSet<u64>, campaign: bool) {
        let new = self.host(node).open(group, node, members(&nodes), campaign).unwrap();
        self.step(node, RaftEvent::Create(Box::new(new)));
    }

    /// Hosts a peer that waits for its first snapshot.
    pub(crate) fn host_empty(&mut self, node: u64, group: u64, peer: u64) {
        let host = self.host(node);
        assert!(!host.groups.contains_key(&group), "r{group} is on n{node} already");
        let new = host.open(group, peer, Vec::new(), false).unwrap();
        self.step(node, RaftEvent::Create(Box::new(new)));
    }

    /// Proposes a membership change that expects the configuration `version` (default: current).
    pub(crate) fn change_members(
        &mut self,
        node: u64,
        group: u64,
        wanted: &str,
        version: Option<u64>,
    ) {
        let token = self.next_token();
        let current = || self.hosts[&node].groups.get(&group).map_or(0, |h| h.applied.conf_ver);
        let version = version.unwrap_or_else(current);
        let members = parse_members(wanted);
        let command = framed(&format!("={version}:{wanted}"));
        self.step(
            node,
            RaftEvent::ChangeMembers { group: RegionId(group), members, command, token },
        );
    }

    pub(crate) fn propose(&mut self, node: u64, group: u64, text: &str, suspends_lease: bool) {
        let token = self.next_token();
        let event = RaftEvent::Propose {
            group: RegionId(group),
            command: framed(text),
            token,
            suspends_lease,
        };
        self.step(node, event);
    }

    /// Queues an event for the node's next turn (one iteration of its Raft worker's loop).
    pub(crate) fn step(&mut self, node: u64, event: RaftEvent<u64>) {
        self.host(node).msgs.push(WorkerMsg::Event(event));
    }

    /// Crashes a node. The first `keep` of its unsynced writes survive.
    pub(crate) fn stop(&mut self, node: u64, keep: usize) {
        let host = self.host(node);
        host.is_running = false;
        host.engine = host.engine.crash(|unsynced| unsynced.min(keep));
        self.in_flight.retain(|(from, to, _)| *from != node && *to != node);
        self.snapshots.retain(|snapshot| snapshot.from != node);
    }

    pub(crate) fn restart(&mut self, node: u64) {
        let old = self.hosts.remove(&node).unwrap();
        self.start(node, old.engine, old.starts + 1);
        for (group, hosted) in old.groups {
            if let Some(new) =
                self.host(node).open(group, hosted.peer, hosted.initial_members, false)
            {
                self.step(node, RaftEvent::Create(Box::new(new)));
            }
        }
    }

    /// Advances time by one tick. `nodes` tick and send liveness heartbeats, which are not
    /// delivered yet.
    pub(crate) fn tick(&mut self, nodes: &[u64]) {
        self.now = self.now + Duration::from_millis(self.options.tick_ms);
        if self.time_ms > 0 {
            self.time_ms += self.options.tick_ms;
        }
        for node in nodes {
            if !self.is_running(*node) {
                continue;
            }
            self.send_heartbeats(*node);
            // A busy worker skips ticks.
            let is_tick = |msg: &WorkerMsg<u64>| matches!(msg, WorkerMsg::Event(RaftEvent::Tick));
            if !self.host(*node).msgs.iter().any(is_tick) {
                self.step(*node, RaftEvent::Tick);
            }
        }
    }

    fn send_heartbeats(&mut self, node: u64) {
        let host = self.hosts.get_mut(&node).unwrap();
        let neighbours: Vec<NodeId> = self.workers[&node].multi_raft().neighbours().collect();
        let beats = host.liveness.heartbeats(&neighbours, self.time_ms, self.now, &host.quiescent);
        for (to, mut beat) in beats {
            let lacks_support = |node| self.hosts.get(&node).is_some_and(|it| it.lacks_support);
            if lacks_support(node) || lacks_support(to.0) {
                beat.support = None;
            }
            self.work.heartbeats += 1;
            self.work.heartbeat_bytes += beat.encoded_len();
            self.post(node, to.0, InFlight::Heartbeat(Box::new(beat)));
        }
    }

    fn post(&mut self, from: u64, to: u64, wire: InFlight) {
        if self.is_running(to) && !self.cuts.contains(&(from, to)) {
            self.in_flight.push((from, to, wire));
        }
    }

    /// Runs all nodes and delivers all messages until the cluster is idle.
    pub(crate) fn settle(&mut self) {
        for _ in 0..1_000 {
            let mut made_progress = false;
            let nodes: Vec<u64> = self.hosts.keys().copied().collect();
            for node in nodes {
                made_progress |= self.run_turn(node);
            }
            made_progress |= self.deliver(|_, _| true);
            if !made_progress {
                return;
            }
        }
        panic!("the cluster does not become idle");
    }

    /// Delivers the first message on a link.
    pub(crate) fn deliver_one(&mut self, link: (u64, u64)) {
        let Some(at) = self.in_flight.iter().position(|(from, to, _)| (*from, *to) == link) else {
            return;
        };
        let later = self.in_flight.split_off(at + 1);
        self.deliver(|from, to| (from, to) == link);
        self.in_flight.extend(later);
    }

    /// Delivers, in order, the messages on the links that `which` selects.
    pub(crate) fn deliver(&mut self, which: impl Fn(u64, u64) -> bool) -> bool {
        let in_flight = std::mem::take(&mut self.in_flight);
        let mut made_progress = false;
        for (from, to, wire) in in_flight {
            if !which(from, to) {
                self.in_flight.push((from, to, wire));
                continue;
            }
            made_progress = true;
            let from_node = NodeId(from);
            let event = match wire {
                InFlight::Message(envelope) => {
                    if self.trace_messages {
                        self.emit(format!("{from}->{to} {}", describe(&envelope)));
                    }
                    RaftEvent::Message { from: from_node, envelope }
                }
                InFlight::Heartbeat(beat) => {
                    let (now, host) = (self.now, self.host(to));
                    let outcome =
                        host.liveness.on_heartbeat(from_node, &beat, now, &host.quiescent);
                    if outcome.sends_round {
                        self.send_heartbeats(to);
                    }
                    if !outcome.informs_workers {
                        continue;
                    }
                    RaftEvent::LivenessHeartbeat { from: from_node, incarnation: beat.incarnation }
                }
            };
            if self.is_running(to) {
                self.step(to, event);
            }
        }
        made_progress
    }

    /// Runs one turn of a node, and then its disk jobs. Returns false if it is idle or hung.
    pub(crate) fn run_turn(&mut self, node: u64) -> bool {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.is_running) else {
            return false;
        };
        let worker = self.workers.get_mut(&node).unwrap();
        (host.now, host.time_ms) = (self.now, self.time_ms);
        if worker.is_hung(self.now) || (host.msgs.is_empty() && worker.sleeps_until().is_some()) {
            return false;
        }
        let mut msgs = std::mem::take(&mut host.msgs);
        self.work.allocations.measure(|| {
            worker.begin_turn(&mut msgs, host);
            while worker.peek_step().is_some() {
                worker.step(host).unwrap();
            }
        });
        self.run_jobs(node);
        true
    }

    fn run_jobs(&mut self, node: u64) {
        let host = self.hosts.get_mut(&node).unwrap();
        let worker = self.workers.get_mut(&node).unwrap();
        while let Some(job) = worker.take_job(self.now) {
            if let DiskJob::Write(persist, _) = &job {
                self.work.log_records += persist.batch.len();
            } else if let DiskJob::Apply(tasks) = &job {
                self.work.applies += tasks.len();
            }
            host.run_or_pause(worker, job);
        }
        self.collect_output(node);
    }

    /// Finishes the node's paused disk job in `lane`, if there is one, and starts the next jobs.
    pub(crate) fn resume(&mut self, node: u64, lane: Lane) {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.is_running) else { return };
        let Some(at) = host.paused_jobs.iter().position(|job| job.lane() == lane) else { return };
        host.now = self.now;
        let job = host.paused_jobs.remove(at);
        host.run(self.workers.get_mut(&node).unwrap(), job);
        self.run_jobs(node);
    }

    fn collect_output(&mut self, node: u64) {
        let done = std::mem::take(&mut self.host(node).turn_output);
        self.work.messages += done.sent.len();
        for OutgoingMessage { to, plane, envelope } in done.sent {
            assert_ne!(plane, Plane::Bulk, "a snapshot was sent as an ordinary Raft message");
            self.post(node, to.0, InFlight::Message(Box::new(envelope)));
        }
        self.output.extend(done.output);
        self.leaders.extend(done.elected_terms.into_iter().map(|term| (term, node)));
        self.unknown_peers.extend(done.unknown_peers.into_iter().map(|peer| (node, peer)));
        for request in done.snapshots {
            self.tickets += 1;
            let ticket = SendTicket(self.tickets);
            let snapshot =
                Snapshot { from: node, ticket, request, is_started: false, message: None };
            self.snapshots.push(snapshot);
        }
        done.snapshot_sources
            .into_iter()
            .for_each(|(ticket, source)| self.snapshot_taken(ticket, source));
        if !self.holds_snapshots {
            self.send_snapshots(true);
        }
    }

    /// Returns the requests of the snapshots that are held.
    pub(crate) fn held_snapshots(&self) -> impl Iterator<Item = &SnapshotRequest> {
        self.snapshots.iter().map(|snapshot| &snapshot.request)
    }

    /// Takes all requested snapshots.
    pub(crate) fn take_snapshots(&mut self) {
        let mut msgs = Vec::new();
        for snapshot in self.snapshots.iter_mut().filter(|snapshot| !snapshot.is_started) {
            snapshot.is_started = true;
            msgs.push((
                snapshot.from,
                WorkerMsg::Snapshot(snapshot.ticket, snapshot.request.clone()),
            ));
        }
        for (from, msg) in msgs {
            self.host(from).msgs.push(msg);
            self.run_turn(from);
        }
    }

    /// Records a taken snapshot. `None` means that there is nothing to send.
    fn snapshot_taken(&mut self, ticket: SendTicket, source: Option<SnapshotSource>) {
        let Some(at) = self.snapshots.iter().position(|snapshot| snapshot.ticket == ticket) else {
            return;
        };
        match source {
            Some(source) => {
                self.snapshots[at].message = Some(message(&self.snapshots[at].request, source))
            }
            None => drop(self.snapshots.remove(at)),
        }
    }

    /// Sends all requested snapshots. They are lost in transit unless `arrive` is set.
    pub(crate) fn send_snapshots(&mut self, arrive: bool) {
        self.take_snapshots();
        for mut snapshot in std::mem::take(&mut self.snapshots) {
            let Some(message) = snapshot.message.take() else {
                self.snapshots.push(snapshot);
                continue;
            };
            let (from, request) = (snapshot.from, snapshot.request);
            let (group, peer, to) = (request.group, request.to, request.node.0);
            let is_delivered = arrive && !self.cuts.contains(&(from, to)) && self.is_running(to);
            if is_delivered {
                self.post(from, to, InFlight::Message(message));
            }
            self.step(from, RaftEvent::SnapshotSent { group, to: peer, delivered: is_delivered });
        }
    }
}

/// Builds the Raft message for a snapshot.
fn message(request: &SnapshotRequest, source: SnapshotSource) -> Box<Envelope> {
    let SnapshotSource { index, term, members, state, .. } = source;
    Box::new(Envelope {
        group: request.group.0,
        from_peer: request.from.0,
        to_peer: request.to.0,
        kind: 7,
        term: request.term.0,
        snapshot: Some(Box::new(SnapshotMeta {
            id: format!("{}-{}-{}", request.group, request.to, index.0),
            index: index.0,
            term: term.0,
            conf: Some(conf_of(&members)),
            state,
        })),
        ..Envelope::default()
    })
}
