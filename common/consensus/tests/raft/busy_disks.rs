//! Large writes on slow disks: when a disk counts as hung, and what its appends wait for.

use std::time::Duration;

use quorate_consensus::options::RaftOptions;

use crate::full_disks::{started, view};
use crate::script::Runner;

/// Returns a group that node 2 leads. The disk of `node` has shown a bandwidth of 256 KiB/s, and
/// its writes end only on `persist`.
fn with_slow_disk(node: u64) -> Runner {
    let mut runner = started();
    runner.play(&format!(
        "stall {node}; propose 2 r1 @140000; tick 8; flow {node}; tick 2; stall {node}"
    ));
    runner
}

#[test]
fn a_large_write_is_hung_five_seconds_after_the_last_fsync_or_once_its_size_is_no_excuse() {
    // The write needs 41 ticks. With quick probes, only the log's file hangs.
    for (probed_ticks, probe_ms, hung_at) in
        [(0, 0, 50), (40, 100, 90), (200, 100, 122), (200, 5, 61)]
    {
        let mut runner = with_slow_disk(2);
        runner.play("propose 2 r1 @900000");
        let found = (1..200).find(|tick| {
            runner.play("tick 1");
            let (worker, now) = (&runner.cluster.workers[&2], runner.cluster.now);
            if *tick <= probed_ticks {
                worker.disk_load().record_probe(Duration::from_millis(probe_ms), now);
            }
            worker.is_hung(now)
        });
        assert_eq!(found, Some(hung_at));
    }
}

#[test]
fn deferred_appends_are_logged_one_at_a_time_without_being_sent_again() {
    let mut runner = with_slow_disk(3);
    let last_index = |runner: &Runner| runner.cluster.hosts[&3].log_extent(1).1;
    (0..3).for_each(|_| runner.play("propose 2 r1 @515000"));
    let all = view(&runner, 2).committed().0;
    runner.cluster.cuts.insert((2, 3));
    for missing in [2, 1, 0] {
        runner.play("persist 3");
        assert_eq!(last_index(&runner), all - missing);
    }
}

#[test]
fn a_follower_applies_a_large_entry_after_the_waiting_appends_but_not_much_later() {
    // Each entry needs 20 ticks.
    for end in ["flow 3", "tick 41"] {
        let mut runner = with_slow_disk(3);
        let before = view(&runner, 3).applied();
        runner.play("propose 2 r1 @515000; propose 2 r1 @515000; persist 3; tick 2");
        assert!(view(&runner, 3).committed() > before);
        assert_eq!(view(&runner, 3).applied(), before, "the second entry is not durable yet");
        runner.play(end);
        assert!(view(&runner, 3).applied() > before, "{end}");
    }
}

#[test]
fn the_deferred_appends_of_a_dead_leader_do_not_delay_the_election() {
    let ticks = [1, 3].map(|entries| {
        let mut runner = with_slow_disk(3);
        (0..entries).for_each(|_| runner.play("propose 2 r1 @300000"));
        runner.play("stop 2; tick 5; flow 3");
        (0..50).find(|_| {
            runner.play("tick 1");
            view(&runner, 1).is_leader() || view(&runner, 3).is_leader()
        })
    });
    let stagger = RaftOptions::default().election_stagger_ticks;
    assert!(ticks[1].unwrap() <= ticks[0].unwrap() + stagger, "{ticks:?}");
}

#[test]
fn applied_entries_that_keep_the_disk_behind_are_synced_without_another_write() {
    let mut runner = with_slow_disk(3);
    let has_backlog = |runner: &Runner| runner.cluster.workers[&3].disk_load().has_backlog();
    runner.play("propose 2 r1 @300000; tick 20; persist 3; tick 2");
    assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
    assert!(has_backlog(&runner));
    runner.play("flow 3");
    assert!(!has_backlog(&runner));
}

#[test]
fn followers_get_more_time_for_a_large_entry_before_they_count_as_stalled() {
    let mut runner = started();
    runner.play("stall 1; stall 3; propose 2 r1 @900000; tick 35");
    assert!(view(&runner, 2).replication().is_none());
    runner.play("tick 10");
    assert!(view(&runner, 2).replication().unwrap().peers.iter().all(|peer| peer.stalled));
}

#[test]
fn a_follower_that_advances_is_reported_once_it_follows_by_ten_seconds() {
    let mut runner = with_slow_disk(3);
    (0..16).for_each(|_| runner.play("propose 2 r1 @515000"));
    let is_reported = |runner: &Runner| view(runner, 2).replication().is_some();
    let rounds = (1..15).find(|_| {
        runner.play("persist 3; tick 10");
        is_reported(&runner)
    });
    assert_eq!(rounds, Some(11));
    runner.play("flow 3; tick 5");
    assert!(!is_reported(&runner));
}

#[test]
fn followers_do_not_count_as_stalled_while_the_leaders_disk_has_a_backlog() {
    let mut runner = with_slow_disk(2);
    runner.play("propose 2 r1 @300000; tick 45");
    assert!(view(&runner, 2).replication().is_none());
}

#[test]
fn a_transfer_to_a_disk_that_is_behind_does_not_depose_the_leader() {
    let mut runner = with_slow_disk(3);
    runner.play("create r2 1,2,3; flow 3; tick 60; transfer 1 r2 to 2; transfer 3 r2 to 2; tick 5");
    let leads = |runner: &Runner| runner.cluster.hosts[&2].groups[&2].view.is_leader();
    assert!(leads(&runner));
    // The vote would wait for the other group's entry, and the log would be stale by then.
    runner.play("stall 3; propose 2 r1 @900000; transfer 2 r2 to 3; tick 20; propose 2 r2 a");
    runner.play("flow 3");
    assert!(leads(&runner));
}

#[test]
fn a_transfer_waits_for_the_vote_of_a_target_that_was_slow_to_catch_up() {
    let mut runner = started();
    runner.play("stall 3; propose 2 r1 a; transfer 2 r1 to 3; tick 4; persist 3");
    // The target now fsyncs its vote. It would lose if this proposal were logged meanwhile.
    runner.play("tick 4; propose 2 r1 b; flow 3");
    assert!(view(&runner, 3).is_leader());
}
