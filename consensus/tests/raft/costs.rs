//! Budgets for the work that three replicas do for a write (`docs/adr/0068`). The counts are
//! deterministic, so they show changes that are too small for a benchmark.

use crate::cluster::Work;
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
        messages: 6.0,
        log_records: 3.1,
        applies: 2.0,
        allocations: 90.0,
        allocated_bytes: 50_000.0,
    };
    assert_within(measure(25, 16), budget);
}

#[test]
fn writes_to_many_groups_stay_within_their_budget() {
    let budget = Cost {
        messages: 7.0,
        log_records: 3.1,
        applies: 3.0,
        allocations: 90.0,
        allocated_bytes: 60_000.0,
    };
    assert_within(measure(500, 16), budget);
}
