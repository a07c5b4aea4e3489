//! Tests leader leases that are renewed by node-level liveness heartbeats (*store support*): what
//! ends them, and that a follower's pledge not to vote never leaves a group without a leader.

use quorate_consensus::time::Instant;

use crate::script::Runner;

/// Starts a group of three that node 2 leads, and runs `commands`.
fn start(commands: &str) -> Runner {
    let mut runner = Runner::new();
    runner.play("create r1 1,2,3; tick 10");
    assert_eq!(leader(&runner), 2);
    runner.play(commands);
    runner
}

/// Returns the node that was elected last.
fn leader(runner: &Runner) -> u64 {
    runner.cluster.leaders.last().unwrap().1
}

fn holds_lease(runner: &Runner, node: u64) -> bool {
    runner.cluster.hosts[&node].groups[&1].view.holds_lease(runner.cluster.now)
}

#[test]
fn a_killed_leader_is_replaced_in_time_whenever_it_last_sent_a_heartbeat() {
    for ticks in 0..25 {
        let runner = start(&format!("tick {ticks}; stop 2; tick 6"));
        assert_eq!(runner.cluster.leaders.len(), 2, "after {ticks} ticks");
    }
}

#[test]
fn a_restarted_leader_releases_its_followers() {
    for ticks in 0..25 {
        let runner = start(&format!("tick {ticks}; stop 2; restart 2; tick 9"));
        assert_eq!(runner.cluster.leaders.len(), 2, "after {ticks} ticks");
    }
}

#[test]
fn a_destroyed_leader_is_replaced_although_its_node_is_alive() {
    // The second group keeps the liveness heartbeats going.
    let runner = start("create r2 1,2,3; destroy 2 r1; tick 12");
    let view = &runner.cluster.hosts[&1].groups[&1].view;
    assert!(view.leader().is_some_and(|leader| leader.0 != 2));
}

#[test]
fn a_leader_that_receives_nothing_is_replaced() {
    let runner = start("cut 1->2 3->2; tick 24");
    assert_ne!(leader(&runner), 2);
}

#[test]
fn a_pledged_follower_refuses_votes_while_the_lease_lasts() {
    let mut runner = start("tick 30; cut 1-2");
    // Node 3 has never reached placement, so the leader does not hand over to it.
    runner.cluster.host(3).liveness.links().set_placement_contact(Instant(0));
    for _ in 0..40 {
        runner.play("tick");
        assert!(holds_lease(&runner, 2));
    }
    assert_eq!(runner.cluster.leaders.len(), 1);
}

#[test]
fn a_restart_of_the_only_supporter_ends_the_lease() {
    let mut runner = start("tick 30; cut 1-2; tick 10; stop 3; restart 3; cut 2->3");
    assert!(holds_lease(&runner, 2));
    runner.play("tick 4");
    assert!(!holds_lease(&runner, 2));
    assert_eq!(runner.cluster.leaders.len(), 1, "the restarted node voted too early");
}

#[test]
fn followers_that_give_no_support_are_not_counted() {
    for (commands, is_supported) in [("no-support 1", true), ("no-support 1; no-support 3", false)]
    {
        let mut runner = Runner::new();
        runner.play(&format!("create r1 1,2,3; {commands}; tick 40"));
        assert_eq!(holds_lease(&runner, leader(&runner)), is_supported, "{commands}");
    }
}

#[test]
fn a_leader_transfer_ends_the_lease_even_if_it_fails() {
    let runner = start("cut 2->3; transfer 2 r1 to 3; heal; tick 30");
    assert_eq!(leader(&runner), 2);
    assert!(!holds_lease(&runner, 2));
}

#[test]
fn a_joint_configuration_gets_no_lease_from_support() {
    let mut runner =
        start("change 2 r1 1,2,3,4l; host 4 r1 p4; tick 5; change 2 r1 1,2,3d,4i; tick 10");
    assert!(!holds_lease(&runner, 2));
    runner.play("change 2 r1 1,2,3l,4; tick 10");
    assert!(holds_lease(&runner, 2));
    // The learner's liveness heartbeats do not renew the lease.
    runner.play("cut 2-1 2-4; tick 4");
    assert!(!holds_lease(&runner, 2));
}

#[test]
fn with_many_awake_groups_the_commit_index_waits_for_another_message() {
    let mut runner = start("tick");
    (2..=130).for_each(|group| runner.play(&format!("create r{group} 1,2,3")));
    let applied = |runner: &Runner| runner.cluster.hosts[&1].groups[&1].applied.commands.join(" ");
    runner.play("propose 2 r1 a; tick");
    assert_eq!(applied(&runner), "");
    runner.play("propose 2 r1 b");
    assert_eq!(applied(&runner), "a");
    runner.play("tick 4");
    assert_eq!(applied(&runner), "a b");
}
