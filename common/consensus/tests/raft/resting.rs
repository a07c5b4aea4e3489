//! Idle pairs of nodes in a large cluster send few liveness heartbeats, and failures are still
//! handled in time.

use std::collections::BTreeSet;

use quorate_consensus::liveness::quorum_time;
use quorate_consensus::view::GroupView;
use quorate_proto::NodeId;

use crate::cluster::Work;
use crate::script::Runner;

/// Enough ticks for all groups to quiesce and all pairs to rest.
const REST: &str = "tick 90";

/// Returns the nodes of a group. Among 18 or more nodes, each gets 12 neighbours.
fn voters(group: u64, nodes: u64) -> BTreeSet<u64> {
    let step = 1 + (group - 1) / nodes % (nodes / 3);
    (0..3).map(|n| 1 + (group + n * step) % nodes).collect()
}

/// Returns an idle cluster in which each node has 12 replicas.
fn idle(nodes: u64) -> Runner {
    let mut runner = Runner::new();
    for group in 1..=4 * nodes {
        for node in voters(group, nodes) {
            runner.cluster.create(node, group, voters(group, nodes), false);
        }
    }
    runner.play(&format!("clock 1000; {REST}"));
    runner
}

fn view(runner: &Runner, node: u64, group: u64) -> &GroupView {
    &runner.cluster.hosts[&node].groups[&group].view
}

/// Returns the node outside `failed` that leads the group.
fn leader(runner: &Runner, group: u64, failed: &[u64]) -> Option<u64> {
    let mut nodes = voters(group, runner.cluster.hosts.len() as u64).into_iter();
    nodes.find(|node| !failed.contains(node) && view(runner, *node, group).is_leader())
}

/// Returns the groups that the node leads.
fn led_by(runner: &Runner, node: u64) -> Vec<u64> {
    let groups = runner.cluster.hosts[&node].groups.iter();
    groups.filter(|(_, hosted)| hosted.view.is_leader()).map(|(group, _)| *group).collect()
}

/// Returns the heartbeats and bytes that an average node sends per second.
fn traffic(runner: &mut Runner) -> (usize, usize) {
    runner.cluster.work = Work::default();
    runner.play("tick 100");
    let (work, node_seconds) = (&runner.cluster.work, 10 * runner.cluster.hosts.len());
    (work.heartbeats / node_seconds, work.heartbeat_bytes / node_seconds)
}

/// Returns the ticks until each of `groups` has a leader outside `failed`.
fn failover_ticks(runner: &mut Runner, groups: &[u64], failed: &[u64]) -> u32 {
    assert!(!groups.is_empty());
    let is_done = |_: &u32| {
        runner.play("tick");
        groups.iter().all(|group| leader(runner, *group, failed).is_some())
    };
    (1..=60).find(is_done).expect("no leader was elected")
}

/// Cuts the links from each of `from` to each of `to`.
fn cut(runner: &mut Runner, from: &[u64], to: &[u64]) {
    runner.cluster.cuts.extend(from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))));
}

/// Returns the nodes to which `node` sends heartbeats at the full rate.
fn watchers(runner: &mut Runner, node: u64) -> Vec<u64> {
    let nodes: Vec<u64> = runner.cluster.hosts.keys().copied().filter(|it| *it != node).collect();
    let liveness = &runner.cluster.host(node).liveness;
    nodes.into_iter().filter(|other| !liveness.is_quiet(NodeId(*other))).collect()
}

/// Returns a group with its leader and followers, none of which watches another.
fn unwatched_group(runner: &mut Runner) -> (u64, u64, Vec<u64>) {
    let nodes = runner.cluster.hosts.len() as u64;
    let is_unwatched = |group: &u64| {
        let voters = voters(*group, nodes);
        voters.iter().all(|node| watchers(runner, *node).iter().all(|it| !voters.contains(it)))
    };
    let group = (1..=4 * nodes).find(is_unwatched).unwrap();
    let leader = leader(runner, group, &[]).unwrap();
    (group, leader, voters(group, nodes).into_iter().filter(|it| *it != leader).collect())
}

#[test]
fn an_idle_node_sends_few_heartbeats_in_a_cluster_of_any_size() {
    assert_eq!(traffic(&mut idle(3)).0, 20);
    // At the full rate, each node would send 120 heartbeats and 120 kB.
    for nodes in [24, 96] {
        let mut runner = idle(nodes);
        let elections = runner.cluster.leaders.len();
        let (heartbeats, bytes) = traffic(&mut runner);
        assert!(heartbeats <= 40 && bytes <= 45_000, "{nodes}: {heartbeats}, {bytes} bytes");
        assert_eq!((runner.cluster.leaders.len(), runner.cluster.work.messages), (elections, 0));
    }
}

#[test]
fn a_killed_or_mute_leader_is_replaced_as_fast_as_in_a_small_cluster() {
    for (nodes, phase) in [(3, 0), (18, 0), (18, 7), (18, 9)] {
        for is_killed in [true, false] {
            let mut runner = idle(nodes);
            runner.play(&format!("tick {phase}"));
            let node = leader(&runner, 1 + phase, &[]).unwrap();
            let (groups, elections) = (led_by(&runner, node), runner.cluster.leaders.len());
            match is_killed {
                true => runner.play(&format!("stop {node}")),
                false => cut(&mut runner, &[node], &Vec::from_iter(1..=nodes)),
            }
            assert_eq!(failover_ticks(&mut runner, &groups, &[node]), 6, "{nodes}, {phase}");
            runner.play(REST);
            assert_eq!(runner.cluster.leaders.len(), elections + groups.len(), "others moved");
        }
    }
}

#[test]
fn a_leader_that_fails_with_its_watchers_is_replaced_as_fast() {
    for is_killed in [true, false] {
        let mut runner = idle(24);
        let (group, leader, _) = unwatched_group(&mut runner);
        let mut failed = watchers(&mut runner, leader);
        failed.push(leader);
        let others: Vec<u64> = (1..=24).filter(|node| !failed.contains(node)).collect();
        if is_killed {
            failed.iter().for_each(|node| runner.play(&format!("stop {node}")));
        } else {
            cut(&mut runner, &failed, &others);
            cut(&mut runner, &others, &failed);
        }
        assert_eq!(failover_ticks(&mut runner, &[group], &failed), 6);
    }
}

#[test]
fn the_cluster_rests_again_while_a_node_is_down_and_notices_the_next_failure() {
    let mut runner = idle(24);
    let (group, leader, _) = unwatched_group(&mut runner);
    for watcher in watchers(&mut runner, leader) {
        runner.play(&format!("stop {watcher}; {REST}"));
    }
    assert!(traffic(&mut runner).0 <= 50);
    runner.play(&format!("stop {leader}"));
    assert_eq!(failover_ticks(&mut runner, &[group], &[leader]), 6);
}

#[test]
fn a_link_that_breaks_between_resting_nodes_is_found() {
    for phase in [0, 1, 8, 9] {
        let mut runner = idle(18);
        runner.play(&format!("tick {phase}"));
        let (group, old, followers) = unwatched_group(&mut runner);
        match phase % 2 {
            0 => cut(&mut runner, &[old], &followers[..1]),
            _ => cut(&mut runner, &followers[..1], &[old]),
        }
        assert!(failover_ticks(&mut runner, &[group], &[old]) <= 28, "{phase}");
        assert_eq!(leader(&runner, group, &[]), Some(followers[1]), "{phase}");
    }
}

#[test]
fn a_leader_that_is_cut_off_only_from_its_followers_loses_its_lease_before_it_is_replaced() {
    let mut runner = idle(24);
    let (group, old, followers) = unwatched_group(&mut runner);
    cut(&mut runner, &[old], &followers);
    cut(&mut runner, &followers, &[old]);
    assert!(failover_ticks(&mut runner, &[group], &[old]) <= 17);
    assert!(!view(&runner, old, group).holds_lease(runner.cluster.now));
}

#[test]
fn a_restarted_follower_deposes_no_leader() {
    let mut runner = idle(24);
    let (group, leader, followers) = unwatched_group(&mut runner);
    let term = view(&runner, leader, group).term();
    runner.play(&format!("stop {0}; restart {0}; {REST}", followers[0]));
    assert_eq!(view(&runner, leader, group).led_term(), Some(term));
}

#[test]
fn requests_are_served_at_once_and_lease_reads_then_keep_their_lease() {
    let mut runner = idle(24);
    let (group, leader, followers) = unwatched_group(&mut runner);
    runner.cluster.output.clear();
    runner.play(&format!("read {leader} r{group}; read {} r{group}", followers[0]));
    runner.play(&format!("propose {leader} r{group} a"));
    let output = runner.cluster.output.join("\n");
    assert!(["#1", "#2", "#3"].iter().all(|token| output.contains(token)), "{output}");
    assert!(!output.contains("refused"), "{output}");

    runner.play("tick 30");
    for _ in 0..30 {
        let (view, now) = (view(&runner, leader, group), runner.cluster.now);
        assert!(view.is_quiescent() && view.lease(now).is_some_and(|it| !it.should_renew));
        runner.play("tick 7");
    }
    runner.play("tick 110");
    assert_eq!(unwatched_group(&mut runner).0, group);
}

#[test]
fn stale_reads_bring_the_closed_timestamp_up_to_date() {
    let mut runner = idle(24);
    let (group, _, followers) = unwatched_group(&mut runner);
    let voters: Vec<NodeId> = voters(group, 24).into_iter().map(NodeId).collect();
    let lag_ms = |runner: &Runner| {
        let period = view(runner, followers[0], group).staleness().1;
        let proof = runner.cluster.hosts[&followers[0]].liveness.proof(period).unwrap();
        runner.cluster.time_ms - quorum_time(&proof.times, &voters)
    };
    assert!(lag_ms(&runner) <= 3_000);
    for _ in 0..30 {
        runner.play("tick 7");
        assert!(lag_ms(&runner) <= 200);
    }
}
