//! Tests the order of a worker's steps, and what is durable after each.

use quorate_consensus::multi_raft::{RaftEvent, RaftOptions, durable_entries};
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{TurnStep, Worker, WorkerMsg};
use quorate_engine::MemoryEngine;
use quorate_proto::wire::peer::{Entry, Envelope};
use quorate_proto::{LogIndex, NodeId, RegionId};

use crate::host::{Host, framed, members};

const GROUP: RegionId = RegionId(1);

/// Starts peer 1 of a group with `voters` voters.
fn start(voters: u64) -> (Host, Worker<u64>) {
    let now = Instant::from_millis(10_000);
    let (mut host, mut worker) =
        Host::start(1, &RaftOptions::default(), MemoryEngine::new(), 1, now);
    let new = host.open(GROUP.0, 1, members(&(1..=voters).collect()), false).unwrap();
    worker.begin(&mut vec![WorkerMsg::Event(RaftEvent::Create(Box::new(new)))], &mut host).unwrap();
    while worker.next().is_some() {
        worker.step(&mut host).unwrap();
    }
    (host, worker)
}

/// Executes up to `max_steps` steps, beginning new turns while there is work. Returns a description
/// of each step, which is empty unless the step is externally visible.
fn work(
    (host, worker): &mut (Host, Worker<u64>),
    msg: WorkerMsg<u64>,
    max_steps: usize,
) -> Vec<String> {
    let (mut msgs, mut steps) = (vec![msg], Vec::new());
    for _ in 0..max_steps {
        if worker.next().is_none() {
            if msgs.is_empty() && worker.sleeps_until().is_some() {
                break;
            }
            worker.begin(&mut msgs, host).unwrap();
        }
        steps.push(match worker.next().unwrap() {
            TurnStep::Send(messages) => format!("has {}", messages[0].envelope.index),
            TurnStep::Write(..) => "write".to_owned(),
            TurnStep::Apply(tasks) => format!("apply {}", tasks[0].entries.last().unwrap().index),
            _ => String::new(),
        });
        worker.step(host).unwrap();
    }
    steps
}

fn seen(steps: &[String]) -> Vec<&str> {
    steps.iter().map(String::as_str).filter(|step| !step.is_empty()).collect()
}

#[test]
fn acknowledged_entries_survive_a_crash_at_any_step() {
    let entry = |index| Entry { index, term: 6, data: framed("x"), ..Entry::default() };
    let append = Envelope {
        group: GROUP.0,
        from_peer: 2,
        to_peer: 1,
        kind: 3,
        term: 6,
        log_term: 5,
        index: 5,
        commit: 6,
        entries: vec![entry(6), entry(7)],
        ..Envelope::default()
    };
    let msg = || WorkerMsg::Frame(NodeId(2), vec![append.clone()]);
    let steps = work(&mut start(3), msg(), usize::MAX);
    assert_eq!(seen(&steps), ["write", "has 7", "apply i6"]);
    for max_steps in 0..=steps.len() {
        let mut process = start(3);
        let acknowledged = work(&mut process, msg(), max_steps).contains(&"has 7".to_owned());
        let disk = process.0.engine.crash(|_| 0);
        let kept = durable_entries::<u64>(&disk, GROUP, LogIndex(5), LogIndex(7), 1_000);
        assert!(!acknowledged || kept.is_ok_and(|kept| kept.len() == 2), "after {max_steps} steps");
    }
}

#[test]
fn an_awaited_command_is_applied_before_the_next_write() {
    let mut process = start(1);
    let propose = |token| {
        let command = framed("x");
        WorkerMsg::Event(RaftEvent::Propose { group: GROUP, command, token, suspends_lease: false })
    };
    work(&mut process, WorkerMsg::Event(RaftEvent::RenewLease { group: GROUP }), usize::MAX);
    // Run a single turn: it writes the command, and the next turn applies it.
    let (host, worker) = &mut process;
    worker.begin(&mut vec![propose(1)], host).unwrap();
    while worker.next().is_some() {
        worker.step(host).unwrap();
    }
    let steps = work(&mut process, propose(2), usize::MAX);
    assert_eq!(seen(&steps), ["apply i7", "write", "apply i8"]);
}
