//! The log that is kept for a member is bounded by the size of the data and by the disk.

use crate::full_disks::{started, view};
use crate::script::Runner;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

fn write(runner: &mut Runner, group: u64, entries: u64, bytes: u64) {
    let leader = runner.cluster.hosts[&1].groups[&group].view.leader().unwrap().0;
    (0..entries).for_each(|_| runner.play(&format!("propose {leader} r{group} @{bytes}")));
}

/// Returns the number of entries in the group's log on nodes 1 and 2.
fn entries(runner: &Runner, group: u64) -> [usize; 2] {
    [1, 2].map(|node| runner.cluster.hosts[&node].log_extent(group).2)
}

fn set_budget(runner: &mut Runner, node: u64, bytes: u64) {
    runner.cluster.host(node).liveness.links().set_log_budget(Some(bytes), 1);
}

#[test]
fn the_log_for_a_dead_node_outgrows_the_floor_only_if_the_data_is_larger() {
    let mut runner = started();
    runner.play("stop 3; tick 10");
    view(&runner, 2).set_data_bytes(Some(KIB));
    write(&mut runner, 1, 3, 2 * MIB);
    runner.play("tick 40");
    assert_eq!(entries(&runner, 1), [3, 3]);

    view(&runner, 2).set_data_bytes(Some(50 * MIB));
    write(&mut runner, 1, 3, 2 * MIB);
    runner.play("tick 40");
    assert_eq!(entries(&runner, 1), [6, 6]);

    assert!(view(&runner, 2).is_quiescent());
    view(&runner, 2).set_data_bytes(Some(KIB));
    runner.play("tick 40");
    assert_eq!(entries(&runner, 1), [0, 0]);
    assert!(view(&runner, 2).is_quiescent());
}

#[test]
fn a_shrinking_disk_takes_the_longest_logs_also_after_a_restart() {
    let mut runner = started();
    runner.play("create r2 1,2,3; tick 60; stop 3; tick 30");
    write(&mut runner, 1, 20, 100 * KIB);
    // The last entries of both logs are unlike the rest.
    write(&mut runner, 1, 10, 1);
    write(&mut runner, 2, 20, 1);
    write(&mut runner, 2, 2, 100 * KIB);
    runner.play("tick 40; stop 1 keep 100; stop 2 keep 100; restart 1; restart 2; tick 60");
    let (long, short) = (entries(&runner, 1), entries(&runner, 2));
    assert!(long[0] >= 20 && short[0] >= 2);
    (1..=2).for_each(|node| set_budget(&mut runner, node, MIB));
    runner.play("tick 40");
    assert_eq!((entries(&runner, 1), entries(&runner, 2)), ([0, 0], short));
}

#[test]
fn a_follower_with_less_space_than_its_leader_keeps_less() {
    let mut runner = started();
    set_budget(&mut runner, 1, MIB);
    runner.play("stop 3; tick 10");
    write(&mut runner, 1, 20, 100 * KIB);
    runner.play("tick 40");
    assert!(matches!(entries(&runner, 1), [1..=10, 20]));
}

#[test]
fn the_log_after_a_running_snapshot_is_kept_on_any_disk() {
    let mut runner = started();
    set_budget(&mut runner, 2, KIB);
    view(&runner, 2).set_data_bytes(Some(KIB));
    runner.play("hold snapshots; stop 3; tick 10");
    write(&mut runner, 1, 2, 100 * KIB);
    runner.play("restart 3; tick 10; take snapshots");
    assert_eq!(runner.cluster.held_snapshots().count(), 1);
    write(&mut runner, 1, 5, 2 * MIB);
    runner.play("tick 10; send snapshots; tick 10");
    assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
}

#[test]
fn many_awake_groups_truncate_earlier_than_a_few() {
    for (groups, expected) in [(10, 2), (200, 0)] {
        let mut runner = Runner::new();
        runner.play("option truncate_bytes=65536");
        (1..=groups).for_each(|group| runner.play(&format!("create r{group} 1,2,3")));
        runner.play("tick 10");
        write(&mut runner, 1, 1, 16 * KIB);
        runner.play("tick 10");
        assert_eq!(entries(&runner, 1), [expected; 2], "{groups} groups");
    }
}

#[test]
fn the_log_for_an_irreplaceable_replica_gives_way_only_to_the_disk() {
    for runs_out_of_space in [false, true] {
        let mut runner = Runner::new();
        runner.play("option max_log_entries=4; create r1 1,2,3; tick 60; stop 3; tick 10");
        for node in 1..=2 {
            view(&runner, node).set_data_bytes(Some(KIB));
            view(&runner, node).set_irreplaceable(true);
        }
        write(&mut runner, 1, 6, 2 * MIB);
        runner.play("tick 40");
        assert_eq!(entries(&runner, 1), [6, 6]);
        for node in 1..=2 {
            match runs_out_of_space {
                true => set_budget(&mut runner, node, MIB),
                false => view(&runner, node).set_irreplaceable(false),
            }
        }
        runner.play("tick 40");
        assert_eq!(entries(&runner, 1), [0, 0]);
    }
}
