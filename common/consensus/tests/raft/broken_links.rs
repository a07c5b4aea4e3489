//! Leaders hand over to better-connected voters, and only then.

use quorate_consensus::view::GroupView;

use crate::script::Runner;

/// Returns a quiescent group with steady links, which node 2 leads.
fn started(voters: &str) -> Runner {
    let mut runner = Runner::new();
    runner.play(&format!("create r1 {voters}; tick 60"));
    assert!(view(&runner, 2).is_leader() && view(&runner, 2).is_quiescent());
    runner
}

fn view(runner: &Runner, node: u64) -> &GroupView {
    &runner.cluster.hosts[&node].groups[&1].view
}

/// Returns the winners of all elections so far.
fn leaders(runner: &Runner) -> Vec<u64> {
    runner.cluster.leaders.iter().map(|(_, node)| *node).collect()
}

fn poorly_connected(runner: &Runner, leader: u64) -> Vec<u64> {
    let peers = view(runner, leader).replication().map_or(Vec::new(), |it| it.peers);
    peers.iter().filter(|peer| peer.poorly_connected).map(|peer| peer.peer.0).collect()
}

/// Runs ticks in which placement responds to these nodes only.
fn tick_with_placement(runner: &mut Runner, ticks: u32, nodes: &[u64]) {
    for _ in 0..ticks {
        let now = runner.cluster.now;
        for node in nodes {
            runner.cluster.host(*node).liveness.links().set_placement_contact(now);
        }
        runner.play("tick");
    }
}

#[test]
fn the_voter_that_reaches_all_others_leads() {
    for link in ["2->3", "3->2", "2-3"] {
        let mut runner = started("1,2,3");
        runner.play(&format!("cut {link}; tick 20"));
        assert_eq!(leaders(&runner), [2, 1], "{link}");
        runner.play("transfer 1 r1 to 2; tick 100");
        assert!(view(&runner, 1).is_quiescent(), "{link}");
        assert_eq!(poorly_connected(&runner, 1), [2, 3], "{link}");
        runner.play("heal; tick 10");
        assert_eq!(view(&runner, 1).replication(), None, "{link}");
        assert_eq!(leaders(&runner), [2, 1], "{link}");
    }
}

#[test]
fn a_learner_on_a_new_node_gets_a_leader_that_reaches_it() {
    let mut runner = started("1,2,3");
    runner.cluster.host(4);
    runner.play("cut 2-4 3-4; change 2 r1 1,2,3,4l; tick 40");
    assert_eq!(leaders(&runner), [2, 1]);
}

#[test]
fn a_store_that_alone_has_lost_placement_hands_over() {
    let mut runner = started("1,2,3");
    tick_with_placement(&mut runner, 60, &[1, 2, 3]);
    // Placement is down, and the leader is the last to reconnect.
    tick_with_placement(&mut runner, 60, &[]);
    tick_with_placement(&mut runner, 30, &[1, 3]);
    tick_with_placement(&mut runner, 60, &[1, 2, 3]);
    assert_eq!(leaders(&runner), [2]);
    tick_with_placement(&mut runner, 40, &[3]);
    assert_eq!(leaders(&runner), [2, 3]);
}

#[test]
fn leadership_stays_if_no_voter_is_better() {
    for (voters, fault) in [
        ("1,2,3", "stop 3; tick 50; restart 3"),
        ("1,2,3", "stop 3; tick 50; cut 2-3; restart 3; tick 15; heal"),
        ("1,2,3", "cut 2-3; tick 10; heal"),
        ("1,2,3,4,5", "cut 1-3 2-4 3-5 4-1 5-2"),
    ] {
        let mut runner = started(voters);
        runner.play(&format!("{fault}; tick 100"));
        assert_eq!(leaders(&runner), [2], "{fault}");
    }
}

#[test]
fn a_deposed_leader_that_is_cut_off_soon_fails_its_pending_writes() {
    for links in ["2-1 2-3", "1->2 3->2", "2->1 2->3"] {
        let mut runner = started("1,2,3");
        runner.play(&format!("cut {links}; propose 2 r1 a; tick 20"));
        let output = &runner.cluster.output;
        assert!(output.iter().any(|line| line.contains("#1 refused")), "{links}: {output:?}");
    }
}

/// The link heals at each point of the leader's way into quiescence.
#[test]
fn a_quiescent_leader_stops_reporting_a_member_that_is_back() {
    for ticks in 0..30 {
        let mut runner = started("1,2,3");
        runner.play(&format!("renew 2 r1; cut 3->1 3->2; tick {ticks}"));
        runner.play("heal; tick on 3; tick on 2; tick 50");
        // A refused transfer makes the group publish its state again without waking it.
        runner.play("transfer 2 r1 to 9; tick 3");
        assert!(view(&runner, 2).is_quiescent(), "{ticks}");
        assert_eq!(view(&runner, 2).replication(), None, "{ticks}");
    }
}
