//! Replication from a leader whose stored log is damaged.

use quorate_engine::Cf;

use crate::script::Runner;

/// Returns the engine's key of an entry of region 1.
fn entry_key(index: u64) -> Vec<u8> {
    [&1_u64.to_be_bytes()[..], &[3], &index.to_be_bytes()].concat()
}

#[test]
fn a_lagging_member_gets_a_snapshot_in_place_of_damaged_applied_entries() {
    let mut runner = Runner::new();
    runner.play("create r1 1,2,3; tick 7; stop 1; fill 2 r1 5; stop 3");
    // After a restart, entries are read from the engine.
    runner.play("stop 2 keep 99; restart 2");
    runner.cluster.hosts[&2].engine.corrupt(Cf::Raft, &entry_key(8), &entry_key(9));
    runner.play("restart 1; tick 80");
    let data = |node: u64| &runner.cluster.hosts[&node].groups[&1].applied.commands;
    assert_eq!(data(1).len(), 5);
    assert_eq!(data(1), data(2));
}
