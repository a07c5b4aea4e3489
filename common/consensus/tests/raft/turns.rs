//! Tests the order of the steps in a turn (one iteration of a Raft worker's loop), and what is
//! durable after each step.

use quorate_consensus::api::RaftEvent;
use quorate_consensus::multi_raft::durable_entries;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{DiskJob, TurnStep, Worker, WorkerMsg};
use quorate_engine::MemoryEngine;
use quorate_proto::wire::peer::{Entry, Envelope};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId};

use crate::host::{BACKLOG_BYTES, Host, framed, members};

const GROUP: RegionId = RegionId(1);

/// Starts peer 1 of a group with `voters` voters.
fn start(voters: u64) -> (Host, Worker<u64>) {
    let now = Instant::from_millis(10_000);
    let mut process = Host::start(1, &RaftOptions::default(), MemoryEngine::new(), 1, now);
    let new = process.0.open(GROUP.0, 1, members(&(1..=voters).collect()), false).unwrap();
    work(&mut process, WorkerMsg::Event(RaftEvent::Create(Box::new(new))), usize::MAX);
    process
}

/// Executes up to `max_steps` steps and jobs, beginning new turns while there is work. Returns a
/// description of each, which is empty unless the step or job is externally visible.
fn work(
    (host, worker): &mut (Host, Worker<u64>),
    msg: WorkerMsg<u64>,
    max_steps: usize,
) -> Vec<String> {
    let (mut msgs, mut steps) = (vec![msg], Vec::new());
    while steps.len() < max_steps {
        if let Some(step) = worker.peek_step() {
            steps.push(match step {
                TurnStep::Send(messages) => format!("ack {}", messages[0].envelope.index),
                _ => String::new(),
            });
            worker.step(host).unwrap();
        } else if let Some(job) = worker.take_job(host.now) {
            steps.push(match &job {
                DiskJob::Write(..) => "write".to_owned(),
                DiskJob::Apply(tasks) => {
                    format!("apply {}", tasks[0].entries.last().unwrap().index)
                }
                _ => String::new(),
            });
            host.run_or_pause(worker, job);
        } else if msgs.is_empty() && worker.sleeps_until().is_some() {
            break;
        } else {
            worker.begin_turn(&mut msgs, host);
        }
    }
    steps
}

fn propose(token: u64, text: &str) -> WorkerMsg<u64> {
    let command = framed(text);
    WorkerMsg::Event(RaftEvent::Propose { group: GROUP, command, token, suspends_lease: false })
}

fn visible_steps(steps: &[String]) -> Vec<&str> {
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
    assert_eq!(visible_steps(&steps), ["write", "ack 7", "apply i6"]);
    for max_steps in 0..=steps.len() {
        let mut process = start(3);
        let acknowledged = work(&mut process, msg(), max_steps).contains(&"ack 7".to_owned());
        let disk = process.0.engine.crash(|_| 0);
        let kept = durable_entries::<u64>(&disk, GROUP, LogIndex(5), LogIndex(7), 1_000);
        assert!(!acknowledged || kept.is_ok_and(|kept| kept.len() == 2), "after {max_steps} steps");
    }
}

#[test]
fn an_awaited_command_is_applied_before_the_next_write() {
    let mut process = start(1);
    // Stop after the write of the first command. The next turn applies it.
    assert_eq!(visible_steps(&work(&mut process, propose(1, "x"), 2)), ["write"]);
    let steps = work(&mut process, propose(2, "x"), usize::MAX);
    assert_eq!(visible_steps(&steps), ["apply i7", "write", "apply i8"]);
}

#[test]
fn commands_are_refused_while_too_much_log_waits_for_the_disk() {
    let mut process = start(1);
    process.0.writes_slowly = true;
    let large = "x".repeat(BACKLOG_BYTES * 2 / 3);
    // The first command is being written, two more fill the backlog, and the fourth is refused.
    for token in 1..=4 {
        work(&mut process, propose(token, &large), usize::MAX);
    }
    let refused = |host: &Host| -> Vec<String> {
        host.turn_output.output.iter().filter(|line| line.contains("refused")).cloned().collect()
    };
    let expected =
        ["n1 #4 refused: Busy { reason: \"too many Raft log writes are waiting for the disk\" }"];
    assert_eq!(refused(&process.0), expected);

    let (host, worker) = &mut process;
    host.writes_slowly = false;
    let job = host.paused_jobs.remove(0);
    host.run(worker, job);
    work(&mut process, propose(5, &large), usize::MAX);
    assert_eq!(refused(&process.0), expected);
    assert_eq!(process.0.groups[&GROUP.0].applied.commands.len(), 4);
}

#[test]
fn a_peer_is_not_created_while_its_deletion_is_queued() {
    let mut process = start(3);
    let (host, worker) = &mut process;
    let (group, peer) = (RegionId(2), PeerId(1));
    let new = host.open(group.0, peer.0, members(&[1, 2, 3].into()), false).unwrap();
    let events = [RaftEvent::Destroy { group, peer }, RaftEvent::Create(Box::new(new))];
    worker.begin_turn(&mut events.map(WorkerMsg::Event).into(), host);
    work(&mut process, WorkerMsg::Event(RaftEvent::Tick), usize::MAX);
    assert_eq!(process.1.multi_raft().group_counts().0, 1, "only the first group is hosted");
}
