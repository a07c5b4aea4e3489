//! Tests the order of a worker's steps, and what is durable after each.

use quorate_consensus::engine::MemoryEngine;
use quorate_consensus::multi_raft::{RaftEvent, RaftOptions, durable_entries};
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{Mail, TurnStep, Worker};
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
    worker.begin(&mut vec![Mail::Event(RaftEvent::Create(Box::new(new)))], &mut host).unwrap();
    while worker.next().is_some() {
        worker.step(&mut host).unwrap();
    }
    (host, worker)
}

/// Executes up to `most` steps, beginning new turns while there is work. Returns a description of
/// each step, which is empty unless the step is externally visible.
fn work((host, worker): &mut (Host, Worker<u64>), mail: Mail<u64>, most: usize) -> Vec<String> {
    let (mut mails, mut steps) = (vec![mail], Vec::new());
    for _ in 0..most {
        if worker.next().is_none() {
            if mails.is_empty() && worker.sleeps_until().is_some() {
                break;
            }
            worker.begin(&mut mails, host).unwrap();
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
fn what_was_vouched_for_survives_a_crash_at_any_step() {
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
    let mail = || Mail::Frame(NodeId(2), vec![append.clone()]);
    let steps = work(&mut start(3), mail(), usize::MAX);
    assert_eq!(seen(&steps), ["write", "has 7", "apply i6"]);
    for most in 0..=steps.len() {
        let mut process = start(3);
        let vouched = work(&mut process, mail(), most).contains(&"has 7".to_owned());
        let disk = process.0.engine.crash(|_| 0);
        let kept = durable_entries::<u64>(&disk, GROUP, LogIndex(5), LogIndex(7), 1_000);
        assert!(!vouched || kept.is_ok_and(|kept| kept.len() == 2), "after {most} steps");
    }
}

#[test]
fn who_waits_for_a_command_does_not_wait_for_the_next_write() {
    let mut process = start(1);
    let propose = |token| {
        let command = framed("x");
        Mail::Event(RaftEvent::Propose { group: GROUP, command, token, suspends_lease: false })
    };
    work(&mut process, Mail::Event(RaftEvent::RenewLease { group: GROUP }), usize::MAX);
    // Run a single turn: it writes the command, and the next turn applies it.
    let (host, worker) = &mut process;
    worker.begin(&mut vec![propose(1)], host).unwrap();
    while worker.next().is_some() {
        worker.step(host).unwrap();
    }
    let steps = work(&mut process, propose(2), usize::MAX);
    assert_eq!(seen(&steps), ["apply i7", "write", "apply i8"]);
}
