//! One test node: its engine, and a state machine that records commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::api::{ApplyTask, NewGroup, OutgoingMessage, SnapshotRequest};
use quorate_consensus::liveness::StoreLiveness;
use quorate_consensus::liveness::pacing::FULL_RATE_NEIGHBOURS;
use quorate_consensus::liveness::quiescence::QuiescentGroups;
use quorate_consensus::liveness::support::StoreSupport;
use quorate_consensus::members::{GroupMember, Reconfigured, check_members};
use quorate_consensus::multi_raft::{MultiRaft, forget_group};
use quorate_consensus::options::RaftOptions;
use quorate_consensus::snapshot::{SendTicket, SnapshotSource};
use quorate_consensus::time::Instant;
use quorate_consensus::view::{GroupView, Lease};
use quorate_consensus::worker::{
    ApplyOutcome, ApplyProgress, DiskJob, DiskLimits, STORE_HANG_TIMEOUT, Worker, WorkerMsg,
};
use quorate_engine::{Cf, Direction, Engine, MemoryEngine, Reader, WriteBatch};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role, Term};

use crate::show::abbreviate;

pub(crate) const BACKLOG_BYTES: usize = 1 << 20;

/// The state machine's state for one group.
#[derive(Debug, Clone, Default)]
pub(crate) struct AppliedState {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The configuration version, incremented by each membership change.
    pub(crate) conf_ver: u64,
    /// Empty until the first snapshot.
    pub(crate) members: Vec<GroupMember>,
    pub(crate) commands: Vec<String>,
}

/// One node, which also provides the clock and IO for its Raft worker.
pub(crate) struct Host {
    pub(crate) node: u64,
    pub(crate) now: Instant,
    /// Placement's clock, or 0 if unknown.
    pub(crate) time_ms: u64,
    pub(crate) quiescent: Arc<QuiescentGroups>,
    pub(crate) liveness: StoreLiveness,
    pub(crate) engine: MemoryEngine,
    pub(crate) groups: BTreeMap<u64, HostedGroup>,
    /// Input for the next iteration (turn) of the worker's loop.
    pub(crate) msgs: Vec<WorkerMsg<u64>>,
    pub(crate) turn_output: TurnOutput,
    /// Whether log writes, snapshot installations and apply, respectively, wait for a script
    /// command.
    pub(crate) writes_slowly: bool,
    pub(crate) installs_slowly: bool,
    pub(crate) applies_slowly: bool,
    /// The started jobs that wait for a script command.
    pub(crate) paused_jobs: Vec<DiskJob<u64>>,
    /// Keeps the node out of `StoreSupport`, so that its groups renew their own leases.
    pub(crate) lacks_support: bool,
    /// False while the node is stopped.
    pub(crate) is_running: bool,
    /// How many times the node has started, including this time.
    pub(crate) starts: u64,
}

/// The observable output of a node.
#[derive(Default)]
pub(crate) struct TurnOutput {
    pub(crate) output: Vec<String>,
    pub(crate) sent: Vec<OutgoingMessage>,
    /// Terms in which it was elected.
    pub(crate) elected_terms: Vec<u64>,
    /// Unknown peers for which it received messages.
    pub(crate) unknown_peers: Vec<u64>,
    pub(crate) snapshots: Vec<SnapshotRequest>,
    pub(crate) snapshot_sources: Vec<(SendTicket, Option<SnapshotSource>)>,
}

pub(crate) struct HostedGroup {
    pub(crate) peer: u64,
    /// The group's members when this peer was created.
    pub(crate) initial_members: Vec<GroupMember>,
    pub(crate) view: Arc<GroupView>,
    pub(crate) lease: Option<Lease>,
    pub(crate) applied: AppliedState,
}

fn logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

/// Returns one voter on each node.
pub(crate) fn members(nodes: &BTreeSet<u64>) -> Vec<GroupMember> {
    let voter = |n: &u64| GroupMember { peer: PeerId(*n), node: NodeId(*n), role: Role::Voter };
    nodes.iter().map(voter).collect()
}

/// Parses `1,2l,3i,14d`: voter, learner, incoming, demoting. A peer's last digit is its node.
pub(crate) fn parse_members(list: &str) -> Vec<GroupMember> {
    let member = |word: &str| {
        let digits = word.trim_end_matches(['l', 'i', 'd']);
        let peer: u64 = digits.parse().unwrap();
        let role = match &word[digits.len()..] {
            "" => Role::Voter,
            "l" => Role::Learner,
            "i" => Role::IncomingVoter,
            "d" => Role::DemotingVoter,
            other => panic!("no role {other}"),
        };
        GroupMember { peer: PeerId(peer), node: NodeId(peer % 10), role }
    };
    list.split(',').filter(|word| !word.is_empty()).map(member).collect()
}

pub(crate) fn format_members(members: &[GroupMember]) -> String {
    let word = |member: &GroupMember| {
        let role = match member.role {
            Role::Voter => "",
            Role::Learner => "l",
            Role::IncomingVoter => "i",
            Role::DemotingVoter => "d",
        };
        format!("{}{role}", member.peer.0)
    };
    members.iter().map(word).collect::<Vec<_>>().join(",")
}

/// Encodes a command with its length prefix.
pub(crate) fn framed(text: &str) -> Bytes {
    let mut data = u32::try_from(text.len()).unwrap().to_be_bytes().to_vec();
    data.extend_from_slice(text.as_bytes());
    data.into()
}

/// Decodes the commands of an entry.
pub(crate) fn decode_commands(mut data: &[u8]) -> Vec<String> {
    let mut commands = Vec::new();
    while let Some((length, rest)) = data.split_first_chunk() {
        let (text, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
        commands.push(String::from_utf8(text.to_vec()).unwrap());
        data = rest;
    }
    commands
}

impl Host {
    /// Starts a node and its worker, which ticks only on command.
    pub(crate) fn start(
        node: u64,
        options: &RaftOptions,
        engine: MemoryEngine,
        starts: u64,
        now: Instant,
    ) -> (Self, Worker<u64>) {
        let incarnation = node * 100 + starts;
        let mut multi_raft =
            MultiRaft::new(options.clone(), Arc::new(engine.clone()), incarnation, logger(), now);
        let quiescent = Arc::new(QuiescentGroups::default());
        multi_raft.share_quiescent_groups(Arc::clone(&quiescent));
        let support = Arc::new(StoreSupport::new(incarnation, options.lease_timing()));
        multi_raft.share_support(Arc::clone(&support));
        let mut liveness = StoreLiveness::new(NodeId(node), incarnation, support);
        multi_raft.share_connectivity(liveness.links().connectivity());
        multi_raft.share_pacing(liveness.allow_rest(options, FULL_RATE_NEIGHBOURS));
        let host = Self {
            node,
            now,
            time_ms: 0,
            quiescent,
            liveness,
            engine,
            groups: BTreeMap::new(),
            msgs: Vec::new(),
            turn_output: TurnOutput::default(),
            writes_slowly: false,
            installs_slowly: false,
            applies_slowly: false,
            paused_jobs: Vec::new(),
            lacks_support: false,
            is_running: true,
            starts,
        };
        let limits = DiskLimits { hang_timeout: STORE_HANG_TIMEOUT, backlog_bytes: BACKLOG_BYTES };
        (host, Worker::new(multi_raft, Duration::MAX, limits, now))
    }

    pub(crate) fn emit(&mut self, message: String) {
        self.turn_output.output.push(format!("n{} {message}", self.node));
    }

    /// Runs a job and reports its outcome, or keeps it until a script command.
    pub(crate) fn run_or_pause(&mut self, worker: &mut Worker<u64>, job: DiskJob<u64>) {
        let pauses = (self.writes_slowly && matches!(job, DiskJob::Write(..)))
            || (self.installs_slowly && matches!(job, DiskJob::Install(_)))
            || (self.applies_slowly && matches!(job, DiskJob::Apply(_)));
        if pauses { self.paused_jobs.push(job) } else { self.run(worker, job) }
    }

    pub(crate) fn run(&mut self, worker: &mut Worker<u64>, job: DiskJob<u64>) {
        let outcome = job.run(self).unwrap();
        worker.finish_job(outcome, self);
    }

    /// Opens a stored group, or a new one. Returns `None` if the local peer was removed.
    pub(crate) fn open(
        &mut self,
        group: u64,
        peer: u64,
        members: Vec<GroupMember>,
        campaign: bool,
    ) -> Option<NewGroup> {
        let key = group.to_be_bytes();
        let first = members.clone();
        let applied = match self.engine.get(Cf::Meta, &key).unwrap() {
            Some(stored) => parse(&stored),
            None if members.is_empty() => AppliedState::default(),
            None => AppliedState { index: 5, term: 5, conf_ver: 1, members, commands: Vec::new() },
        };
        let is_member = applied.members.iter().any(|member| member.peer.0 == peer);
        if !applied.members.is_empty() && !is_member {
            self.remove(group);
            return None;
        }
        let view = GroupView::new(RegionId(group), PeerId(peer));
        let new = NewGroup {
            group: RegionId(group),
            peer: PeerId(peer),
            members: applied.members.clone(),
            applied: (LogIndex(applied.index), Term(applied.term)),
            view: view.clone(),
            campaign,
        };
        self.groups.insert(
            group,
            HostedGroup { peer, initial_members: first, view, lease: None, applied },
        );
        Some(new)
    }

    /// Deletes a group's stored state.
    pub(crate) fn remove(&mut self, group: u64) {
        self.groups.remove(&group);
        let mut batch = WriteBatch::new();
        batch.delete(Cf::Meta, group.to_be_bytes().to_vec());
        forget_group(RegionId(group), &mut batch);
        self.engine.write_synced(batch).unwrap();
    }

    /// Applies a task and stores the result, unsynced. The command `=V:LIST` changes the members if
    /// the configuration version is V. Entries after the local peer's removal are skipped.
    pub(crate) fn apply_task(&mut self, task: ApplyTask<u64>, outcome: &mut ApplyOutcome) {
        let (node, group) = (self.node, task.group);
        let hosted = self.groups.get_mut(&group.0).unwrap();
        let applied = &mut hosted.applied;
        for entry in task.entries {
            assert_eq!(entry.index.0, applied.index + 1, "entry indexes are not consecutive");
            applied.index = entry.index.0;
            applied.term = entry.term.0;
            let mut commands = decode_commands(&entry.data);
            let change = commands.first_mut().filter(|command| command.starts_with('='));
            if let Some(command) = change {
                let (version, list) = command[1..].split_once(':').unwrap();
                let members = parse_members(list);
                if version == applied.conf_ver.to_string()
                    && check_members(&applied.members, &members).is_ok()
                {
                    applied.conf_ver += 1;
                    applied.members.clone_from(&members);
                    outcome.reconfigured.push(Reconfigured { group, members });
                } else {
                    command.push_str(" (refused)");
                }
            } else {
                applied.commands.extend(commands.iter().cloned());
            }
            if !entry.tokens.is_empty() {
                assert_eq!(entry.tokens.len(), commands.len(), "expected one token per command");
                let tokens: Vec<String> = entry.tokens.iter().map(|t| format!("#{t}")).collect();
                let what: Vec<&str> = commands.iter().map(|command| abbreviate(command)).collect();
                let (at, what, tokens) = (entry.index, what.join(","), tokens.join(" "));
                let line = format!("n{node} {group} applied {at}: {what} for {tokens}");
                self.turn_output.output.push(line);
            }
            if !applied.members.iter().any(|member| member.peer.0 == hosted.peer) {
                break;
            }
        }
        let mut batch = WriteBatch::new();
        batch.put(Cf::Meta, group.0.to_be_bytes().to_vec(), encode_state(applied));
        self.engine.write(batch).unwrap();
        let (index, term) = (LogIndex(applied.index), Term(applied.term));
        outcome.progress.push(ApplyProgress { group, index, term });
    }

    /// Returns the first index, last index and entry count of the log in the engine.
    pub(crate) fn log_extent(&self, group: u64) -> (u64, u64, usize) {
        let (mut first, mut last, mut count) = (0, 0, 0);
        let start = group.to_be_bytes();
        let end = (group + 1).to_be_bytes();
        self.engine
            .scan(Cf::Raft, &start, &end, Direction::Forward, &mut |key, _| {
                if key.len() == 17 {
                    last = u64::from_be_bytes(key[9..].try_into().unwrap());
                    first = if count == 0 { last } else { first };
                    count += 1;
                }
                std::ops::ControlFlow::Continue(())
            })
            .unwrap();
        (first, last, count)
    }
}

/// Encodes the applied state as it is stored in the engine and sent in a snapshot.
pub(crate) fn encode_state(applied: &AppliedState) -> Bytes {
    let AppliedState { index, term, conf_ver, members, commands } = applied;
    format!("{index} {term} {conf_ver} {} {}", format_members(members), commands.join(",")).into()
}

pub(crate) fn parse(stored: &[u8]) -> AppliedState {
    let text = std::str::from_utf8(stored).unwrap();
    let mut words = text.splitn(5, ' ');
    let mut number = || words.next().unwrap().parse().unwrap();
    let (index, term, conf_ver) = (number(), number(), number());
    let members = parse_members(words.next().unwrap());
    let commands = words.next().unwrap().split(',').filter(|c| !c.is_empty()).map(str::to_owned);
    AppliedState { index, term, conf_ver, members, commands: commands.collect() }
}
