//! A replica on a full disk falls behind only while its group can commit without it.

use quorate_consensus::host::conditions::DiskLevel;
use quorate_consensus::view::GroupView;

use crate::script::Runner;

/// Returns a group of three voters, which node 2 leads.
pub(crate) fn started() -> Runner {
    let mut runner = Runner::new();
    runner.play("create r1 1,2,3; tick 60");
    assert!(view(&runner, 2).is_leader());
    runner
}

pub(crate) fn view(runner: &Runner, node: u64) -> &GroupView {
    &runner.cluster.hosts[&node].groups[&1].view
}

fn set_disk(runner: &mut Runner, node: u64, level: DiskLevel) {
    runner.cluster.host(node).liveness.links().set_disk_level(level);
    runner.play("tick 5");
}

/// Proposes new data on node 2, and returns the nodes that apply it.
fn grow(runner: &mut Runner) -> Vec<u64> {
    let before = view(runner, 2).applied();
    view(runner, 2).set_growing(true);
    runner.play("propose 2 r1 value; tick 3");
    (1..=3).filter(|node| view(runner, *node).applied() > before).collect()
}

#[test]
fn a_full_follower_gets_no_new_data_and_catches_up_once_it_has_space() {
    let mut runner = started();
    set_disk(&mut runner, 3, DiskLevel::Full);
    runner.play("propose 2 r1 delete; tick 3");
    assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
    assert_eq!(grow(&mut runner), [1, 2]);
    set_disk(&mut runner, 3, DiskLevel::HasSpace);
    assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
    assert_eq!(runner.cluster.leaders.len(), 1);
}

#[test]
fn a_full_leader_hands_over_only_if_a_majority_has_space() {
    let mut runner = started();
    set_disk(&mut runner, 1, DiskLevel::Full);
    set_disk(&mut runner, 2, DiskLevel::Full);
    runner.play("tick 30");
    assert!(view(&runner, 2).is_leader());
    set_disk(&mut runner, 1, DiskLevel::HasSpace);
    runner.play("tick 30");
    assert!(view(&runner, 1).is_leader() || view(&runner, 3).is_leader());
}

#[test]
fn a_full_follower_resumes_if_another_voter_cannot_acknowledge() {
    for fault in ["cut 1-2 1-3", "stall 1"] {
        let mut runner = started();
        set_disk(&mut runner, 3, DiskLevel::Full);
        assert_eq!(grow(&mut runner), [1, 2]);
        let before = view(&runner, 2).applied();
        runner.play(&format!("{fault}; propose 2 r1 delete; tick 50"));
        assert!(view(&runner, 3).applied() > before, "{fault}");
    }
}

/// Returns a group whose full node 3 has missed `entries`, and has refused a snapshot since.
fn left_behind(options: &str, entries: u64) -> Runner {
    let mut runner = Runner::new();
    runner.play(&format!("{options}; hold snapshots; create r1 1,2,3; tick 60"));
    set_disk(&mut runner, 3, DiskLevel::Full);
    assert_eq!(grow(&mut runner), [1, 2]);
    runner.play(&format!("fill 2 r1 {entries}; tick 50; take snapshots; tick 5"));
    assert_eq!(needed_snapshots(&runner), [false]);
    runner.play("lose snapshots; tick 5");
    runner
}

fn needed_snapshots(runner: &Runner) -> Vec<bool> {
    runner.cluster.held_snapshots().map(|request| request.is_needed).collect()
}

#[test]
fn a_refused_snapshot_does_not_cost_a_full_follower_its_log() {
    for (stopped, survivor) in [(1, 2), (2, 1)] {
        let mut runner = left_behind("option max_log_entries=1000", 200);
        let missed = view(&runner, 2).applied();
        runner.play(&format!("stop {stopped}; tick 30"));
        assert!(view(&runner, survivor).is_leader() && view(&runner, 3).applied() >= missed);
    }
}

#[test]
fn a_snapshot_says_that_the_majority_needs_its_receiver() {
    let mut runner = left_behind("option max_log_entries=100", 200);
    runner.play("stop 2; tick 30");
    assert_eq!(needed_snapshots(&runner), [true]);
}

#[test]
fn a_group_sleeps_while_a_full_follower_is_behind_and_wakes_once_it_has_space() {
    let mut runner = left_behind("clock 1000", 3);
    let messages = runner.cluster.work.messages;
    runner.play("tick 100");
    assert_eq!(needed_snapshots(&runner), [false], "offers continue");
    runner.play("lose snapshots; tick 5");
    assert_eq!(runner.cluster.work.messages, messages);
    assert!(view(&runner, 2).replication().unwrap().peers.iter().any(|peer| peer.stalled));
    let is_fresh = |node: u64| {
        runner.cluster.hosts[&node].liveness.proof(view(&runner, node).staleness().1).is_some()
    };
    assert_eq!([1, 3].map(is_fresh), [true, false], "only a whole log serves stale reads");

    set_disk(&mut runner, 3, DiskLevel::HasSpace);
    assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
    assert_eq!(runner.cluster.leaders.len(), 1);
}

#[test]
fn a_full_node_that_has_missed_a_split_is_behind_but_not_unresponsive() {
    let mut runner = started();
    set_disk(&mut runner, 3, DiskLevel::Full);
    runner.play("create r2 1,2,3 on 1; split r2 1,2,3 on 2");
    let child = runner.cluster.hosts[&2].groups[&2].view.clone();
    for _ in 0..60 {
        runner.play("tick");
        let peers = child.replication().unwrap().peers;
        assert!(peers.iter().all(|peer| peer.unresponsive_since.is_none()));
    }
    assert!(child.is_quiescent() && child.replication().unwrap().peers[1].stalled);
}

#[test]
fn a_disputed_follower_is_offered_no_snapshot_and_catches_up_from_the_log() {
    for is_known in [true, false] {
        let mut runner = Runner::new();
        runner.play("hold snapshots; create r1 1,2,3; tick 60");
        view(&runner, 2).set_irreplaceable(is_known);
        view(&runner, 2).presume_irreplaceable();
        set_disk(&mut runner, 3, DiskLevel::Full);
        assert_eq!(grow(&mut runner), [1, 2]);
        runner.play("fill 2 r1 3; tick 50; take snapshots; tick 5");
        assert_eq!(needed_snapshots(&runner).is_empty(), is_known);
        runner.play("lose snapshots; tick 5");
        set_disk(&mut runner, 3, DiskLevel::HasSpace);
        assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
    }
}
