//! Budgets for the work that three replicas do for a write
//! (`tests/bench/README.md#the-write-path`). The counts are deterministic, so they show changes
//! that are too small for a benchmark.

use quorate_consensus::api::RaftEvent;
use quorate_proto::RegionId;

use crate::cluster::Work;
use crate::full_disks::view;
use crate::host::framed;
use crate::script::Runner;

const TICKS: u64 = 10;
const ROUNDS_PER_TICK: u64 = 8;

/// The average work for one write.
#[derive(Debug)]
struct Cost {
    messages: f64,
    log_records: f64,
    applies: f64,
    allocations: f64,
    allocated_bytes: f64,
}

fn start(groups: u64) -> Runner {
    let mut runner = Runner::new();
    (1..=groups).for_each(|group| runner.play(&format!("create r{group} 1,2,3")));
    runner.play("tick 10");
    runner
}

/// Writes to random groups, in rounds of one write per client. Ticks find a round in flight.
fn measure(groups: u64, clients: u64) -> Cost {
    let mut cluster = start(groups).cluster;
    let mut random = 0_u64;
    cluster.work = Work::default();
    for round in 1..=TICKS * ROUNDS_PER_TICK {
        for _ in 0..clients {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let group = 1 + (random >> 33) % groups;
            let leader = cluster.hosts[&1].groups[&group].view.leader().unwrap();
            cluster.propose(leader.0, group, "a", false);
        }
        if round % ROUNDS_PER_TICK == 0 {
            for node in 1..=3 {
                cluster.run_turn(node);
            }
            cluster.tick(&[1, 2, 3]);
        }
        cluster.settle();
    }
    let writes = TICKS * ROUNDS_PER_TICK * clients;
    let replicas = cluster.hosts.values().flat_map(|host| host.groups.values());
    let leaders = replicas.filter(|replica| replica.view.is_leader());
    assert_eq!(leaders.map(|leader| leader.applied.commands.len() as u64).sum::<u64>(), writes);
    let (work, average) = (cluster.work, |total: usize| total as f64 / writes as f64);
    Cost {
        messages: average(work.messages),
        log_records: average(work.log_records),
        applies: average(work.applies),
        allocations: average(work.allocations.count),
        allocated_bytes: average(work.allocations.bytes),
    }
}

fn assert_within(cost: Cost, budget: Cost) {
    println!("{cost:.2?}");
    assert!(
        cost.messages <= budget.messages
            && cost.log_records <= budget.log_records
            && cost.applies <= budget.applies
            && cost.allocations <= budget.allocations
            && cost.allocated_bytes <= budget.allocated_bytes,
        "{cost:.2?} exceeds {budget:?}"
    );
}

#[test]
fn writes_to_busy_groups_stay_within_their_budget() {
    let budget = Cost {
        messages: 3.8,
        log_records: 2.3,
        applies: 1.25,
        allocations: 29.0,
        allocated_bytes: 11_000.0,
    };
    assert_within(measure(25, 16), budget);
}

#[test]
fn writes_to_many_groups_stay_within_their_budget() {
    let budget = Cost {
        messages: 6.1,
        log_records: 3.0,
        applies: 2.35,
        allocations: 40.0,
        allocated_bytes: 17_000.0,
    };
    assert_within(measure(500, 16), budget);
}

/// Starts the groups. Node 2 leads the first, which has 8 commands and is busy at the next tick.
fn start_busy(groups: u64) -> Runner {
    let mut runner = start(groups);
    runner.play("fill 2 r1 4; tick; fill 2 r1 4");
    runner
}

fn applied_commands(runner: &Runner, node: u64) -> usize {
    runner.cluster.hosts[&node].groups[&1].applied.commands.len()
}

#[test]
fn one_append_replaces_the_heartbeat_of_a_busy_group() {
    let mut runner = start_busy(1);
    let before = runner.cluster.work.messages;
    runner.play("tick; propose 2 r1 a; propose 2 r1 b");
    assert_eq!(runner.cluster.work.messages - before, 8, "two appends and responses per write");
    assert_eq!(applied_commands(&runner, 1), 8);
    runner.play("tick");
    assert_eq!(applied_commands(&runner, 1), 10);
}

#[test]
fn followers_learn_the_last_commit_at_the_second_tick() {
    let mut runner = start_busy(1);
    runner.play("tick 2");
    assert_eq!(applied_commands(&runner, 1), 8);
}

#[test]
fn a_lost_append_is_resent_at_the_second_tick() {
    for groups in [1, 130] {
        let mut runner = start_busy(groups);
        runner.play("cut 2->1 2->3; propose 2 r1 a; heal; tick 2");
        assert_eq!(applied_commands(&runner, 2), 9, "with {groups} groups");
    }
}

#[test]
fn the_leader_of_a_busy_group_is_replaced_as_fast_as_any() {
    let mut runner = start_busy(1);
    runner.play("tick; fill 2 r1 4; tick; stop 2; tick 6");
    assert_eq!(runner.cluster.leaders.len(), 2);
}

#[test]
fn an_applied_and_replicated_entry_leaves_memory() {
    let mut runner = start(1);
    let command = framed("a");
    let event = RaftEvent::Propose {
        group: RegionId(1),
        command: command.clone(),
        token: 1,
        suspends_lease: false,
    };
    runner.play("cut 2->3");
    runner.cluster.step(2, event);
    runner.play("tick 2");
    assert_eq!(applied_commands(&runner, 1), 1);
    assert!(!command.is_unique(), "the leader still has to send it to node 3");
    runner.play("heal; tick 2");
    assert!(command.is_unique());
}

#[test]
fn a_log_that_is_retained_beyond_its_limits_leaves_memory() {
    let mut runner = Runner::new();
    runner.play("option max_log_entries=4; create r1 1,2,3; tick 60; stop 3; tick 10");
    (1..=2).for_each(|node| view(&runner, node).set_irreplaceable(true));
    let (leader, command) = (view(&runner, 1).leader().unwrap().0, framed("a"));
    for token in 1..=6 {
        let (group, command) = (RegionId(1), command.clone());
        let event = RaftEvent::Propose { group, command, token, suspends_lease: false };
        runner.cluster.step(leader, event);
        runner.play("tick 2");
    }
    assert_eq!(runner.cluster.hosts[&leader].log_extent(1).2, 7, "including the leader's no-op");
    assert!(command.is_unique());
}
