//! Benchmarks consensus alone: three workers in one thread, in a closed loop without a network.
//!
//! `cargo run --release -p quorate-consensus --example multi_raft_bench -- [--rocks] [--groups N]
//! [--value BYTES]`
//!
//! The first node leads all groups. Each round spreads a batch of commands over the groups and runs
//! until all are applied. The output is the CPU time per command of the leader's worker, of one
//! follower's, and of all three engines. The state machine does nothing. With `--rocks`, writes are
//! synced as in production.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::api::{Effects, NewGroup, OutgoingMessage, RaftEvent};
use quorate_consensus::members::GroupMember;
use quorate_consensus::multi_raft::MultiRaft;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::time::Instant;
use quorate_consensus::view::GroupView;
use quorate_engine::{Engine, EngineError, MemoryEngine, RocksEngine, RocksOptions};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role, Term};

/// The allocator used in production.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SECONDS: f64 = 2.0;

/// Returns the CPU time of this thread, in seconds.
fn cpu() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

struct Process {
    multi_raft: MultiRaft<u64>,
    engine: Arc<dyn Engine>,
    inbox: Vec<(NodeId, Envelope)>,
    raft_seconds: f64,
    engine_seconds: f64,
}

struct Bench {
    processes: Vec<Process>,
    views: Vec<Arc<GroupView>>,
    now: Instant,
    applied: u64,
}

impl Bench {
    /// Runs one turn of a node's worker: one pass over its queued input. Returns false if it had no
    /// work.
    fn turn(&mut self, at: usize) -> Result<bool, EngineError> {
        let now = self.now;
        let process = &mut self.processes[at];
        if process.inbox.is_empty() && !process.multi_raft.has_work() {
            return Ok(false);
        }
        let started_at = cpu();
        for (from, envelope) in process.inbox.drain(..) {
            process.multi_raft.step(RaftEvent::Message { from, envelope: Box::new(envelope) }, now);
        }
        let mut effects: Effects<u64> = process.multi_raft.collect(now);
        let collected = cpu();
        let mut written = collected;
        if let Some(persist) = effects.persist.take() {
            if persist.sync {
                process.engine.write_synced(persist.batch)?;
            } else {
                process.engine.write(persist.batch)?;
            }
            written = cpu();
            process.multi_raft.on_persisted(persist.number);
        }
        for task in &effects.apply {
            let Some(last) = task.entries.last() else { continue };
            let tokens: usize = task.entries.iter().map(|entry| entry.tokens.len()).sum();
            self.applied += tokens as u64;
            let (index, term) = (last.index, last.term);
            process.multi_raft.step(RaftEvent::Applied { group: task.group, index, term }, now);
            process.multi_raft.apply_finished(task.group);
        }
        process.raft_seconds += (collected - started_at) + (cpu() - written);
        process.engine_seconds += written - collected;
        for OutgoingMessage { to, envelope, .. } in effects.messages {
            self.processes[to.0 as usize - 1].inbox.push((NodeId(at as u64 + 1), envelope));
        }
        Ok(true)
    }

    fn settle(&mut self) -> Result<(), EngineError> {
        while self.turn(0)? | self.turn(1)? | self.turn(2)? {}
        Ok(())
    }

    fn tick(&mut self) -> Result<(), EngineError> {
        self.now = self.now + Duration::from_millis(100);
        for process in &mut self.processes {
            process.multi_raft.step(RaftEvent::Tick, self.now);
        }
        self.settle()
    }

    fn run(&mut self, batch: u64, value: &Bytes) -> Result<(), EngineError> {
        for process in &mut self.processes {
            (process.raft_seconds, process.engine_seconds) = (0.0, 0.0);
        }
        self.applied = 0;
        let groups = self.views.len() as u64;
        let (started_at, mut random, mut rounds) = (std::time::Instant::now(), 0u64, 0u64);
        while started_at.elapsed().as_secs_f64() < SECONDS {
            let start = cpu();
            for _ in 0..batch {
                random = random
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                let group = RegionId(1 + (random >> 33) % groups);
                let (command, token) = (value.clone(), random);
                let event = RaftEvent::Propose { group, command, token, suspends_lease: false };
                self.processes[0].multi_raft.step(event, self.now);
            }
            self.processes[0].raft_seconds += cpu() - start;
            self.settle()?;
            rounds += 1;
            // Tick every 200 rounds: 100 ms at half a millisecond per round.
            if rounds.is_multiple_of(200) {
                self.tick()?;
            }
        }
        assert_eq!(self.applied, rounds * batch, "every command must be applied once");
        let micros = |seconds: f64| seconds * 1e6 / self.applied as f64;
        let engines: f64 = self.processes.iter().map(|process| process.engine_seconds).sum();
        println!(
            "{batch:>5}  {:>9.0}/s  {:>10.2}  {:>10.2}  {:>10.2}",
            self.applied as f64 / started_at.elapsed().as_secs_f64(),
            micros(self.processes[0].raft_seconds),
            micros((self.processes[1].raft_seconds + self.processes[2].raft_seconds) / 2.0),
            micros(engines),
        );
        Ok(())
    }
}

fn main() -> Result<(), EngineError> {
    let arguments: Vec<String> = std::env::args().collect();
    let option = |name: &str, default: u64| {
        let at = arguments.iter().position(|argument| argument == name);
        at.and_then(|at| arguments.get(at + 1))
            .and_then(|text| text.parse().ok())
            .unwrap_or(default)
    };
    let rocks = arguments.iter().any(|argument| argument == "--rocks");
    let (groups, value) = (option("--groups", 100), option("--value", 256) as usize);
    let dir = std::env::temp_dir().join(format!("quorate-multi-raft-bench-{}", std::process::id()));
    let now = Instant::from_millis(1_000);
    let mut processes = Vec::new();
    for number in 1..=3 {
        let engine: Arc<dyn Engine> = if rocks {
            let options = RocksOptions::default();
            Arc::new(RocksEngine::open(dir.join(number.to_string()), &options)?)
        } else {
            Arc::new(MemoryEngine::new())
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let multi_raft =
            MultiRaft::new(RaftOptions::default(), engine.clone(), number, logger, now);
        let (raft_seconds, engine_seconds) = (0.0, 0.0);
        processes.push(Process {
            multi_raft,
            engine,
            inbox: Vec::new(),
            raft_seconds,
            engine_seconds,
        });
    }
    let members: Vec<GroupMember> = (1..=3)
        .map(|n| GroupMember { peer: PeerId(n), node: NodeId(n), role: Role::Voter })
        .collect();
    let mut views = Vec::new();
    for group in (1..=groups).map(RegionId) {
        for (process, member) in processes.iter_mut().zip(&members) {
            let view = GroupView::new(group, member.peer);
            if member.peer.0 == 1 {
                views.push(view.clone());
            }
            let new = NewGroup {
                group,
                peer: member.peer,
                members: members.clone(),
                applied: (LogIndex(5), Term(5)),
                view,
                campaign: false,
            };
            process.multi_raft.step(RaftEvent::Create(Box::new(new)), now);
        }
    }
    let mut bench = Bench { processes, views, now, applied: 0 };
    while !bench.views.iter().all(|view| view.is_leader()) {
        bench.tick()?;
        for group in (1..=groups).map(RegionId) {
            for process in &mut bench.processes {
                process
                    .multi_raft
                    .step(RaftEvent::TransferLeader { group, to: NodeId(1) }, bench.now);
            }
        }
        bench.settle()?;
    }
    println!("batch   commands   µs leader   µs follower  µs engines");
    for batch in [1, 16, 64, 256] {
        bench.run(batch, &Bytes::from(vec![7; value]))?;
    }
    drop(bench);
    if rocks && let Err(error) = std::fs::remove_dir_all(&dir) {
        eprintln!("could not remove {}: {error}", dir.display());
    }
    Ok(())
}
