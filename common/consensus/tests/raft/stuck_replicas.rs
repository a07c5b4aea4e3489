//! Replicas that respond to heartbeats but accept no entries.

use std::sync::Arc;

use quorate_consensus::view::GroupView;

use crate::script::Runner;

fn view(runner: &Runner, node: u64) -> Arc<GroupView> {
    runner.cluster.hosts[&node].groups[&1].view.clone()
}

fn data(runner: &Runner, node: u64) -> &[String] {
    &runner.cluster.hosts[&node].groups[&1].applied.commands
}

fn leader(runner: &Runner, among: [u64; 2]) -> u64 {
    among.into_iter().find(|node| view(runner, *node).is_leader()).unwrap()
}

fn stalled(runner: &Runner, leader: u64) -> Vec<u64> {
    let peers = view(runner, leader).replication().map_or(Vec::new(), |it| it.peers);
    peers.iter().filter(|peer| peer.stalled).map(|peer| peer.peer.0).collect()
}

/// Returns a cluster in which the stopped node 2 has applied five entries that nodes 1 and 3 lack.
/// Nodes 1 and 3 have applied `writes` other entries in a later term.
fn forked(writes: u64) -> Runner {
    let mut runner = Runner::new();
    runner.play("create r1 1,2,3; tick 7; copy-disk 3; stop 1; fill 2 r1 5; stop 2; stop 3");
    runner.play("restore-disk 3; restart 1; restart 3; tick 30");
    let leader = leader(&runner, [1, 3]);
    for _ in 0..writes {
        runner.play(&format!("propose {leader} r1 new"));
    }
    runner.play("tick 2");
    runner
}

#[test]
fn a_diverged_voter_is_stalled_until_it_is_rebuilt() {
    // The leader's log is shorter than the voter's, equally long, and longer.
    for writes in [1, 4, 9] {
        let mut runner = forked(writes);
        let leader = leader(&runner, [1, 3]);
        runner.play("restart 2; tick 15");
        assert!(view(&runner, 2).is_diverged(), "{writes} writes");
        assert_eq!(stalled(&runner, leader), [0; 0], "a short delay is not a stall");
        runner.play("tick 40");
        assert_eq!(stalled(&runner, leader), [2]);

        runner.play("quarantine 2 r1; tick 80");
        assert!(!view(&runner, 2).is_diverged() && !view(&runner, 2).needs_rebuild());
        assert_eq!(data(&runner, 2), data(&runner, leader));
        assert_eq!(view(&runner, leader).replication(), None);
        assert!(view(&runner, leader).is_quiescent());
    }
}

#[test]
fn a_leader_that_cannot_commit_its_first_entry_reports_the_stall_and_rebuilds_the_voter() {
    let mut runner = forked(9);
    // Node 1 keeps its commit index, which the snapshot that rebuilds node 2 must reach.
    runner.play("stop 1 keep 99; stop 3; restart 1; restart 2; tick 70");
    let replication = view(&runner, 1).replication().unwrap();
    assert!(replication.committed < replication.last_index);
    assert_eq!(stalled(&runner, 1), [2]);

    runner.play("quarantine 2 r1; tick 30; propose 1 r1 last; tick 2");
    assert_eq!(data(&runner, 2), data(&runner, 1));
    assert_eq!(data(&runner, 2).last().unwrap(), "last");
}

#[test]
fn a_voter_that_is_always_behind_but_advances_is_not_stalled() {
    let mut runner = Runner::new();
    runner.play("create r1 1,2,3; tick 7");
    for _ in 0..10 {
        runner.play("cut 2->3; propose 2 r1 a");
        for _ in 0..4 {
            runner.play("tick");
            assert_eq!(stalled(&runner, 2), [0; 0]);
        }
        runner.play("heal; propose 2 r1 b");
    }
}
