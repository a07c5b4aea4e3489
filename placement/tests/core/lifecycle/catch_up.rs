//! Tests of catch-up progress measurement and stall detection.

use quorate_placement::core::changes::lifecycle::{
    CatchUpProgress, MAX_LAG, MemberIntent, MemberState,
};
use quorate_proto::LogIndex;

use super::World;

fn stale_events(world: &World) -> usize {
    world.events.iter().filter(|text| text.starts_with("r7 s4 is stale, no progress for")).count()
}

#[test]
fn a_stalled_standby_is_reported_once() {
    let mut world = World::new(3, 5);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::StandbyLearner);
    world.replication_rates.insert(4, 0);
    let stall = world.limits.stall_ms / 1_000;
    world.run_seconds(stall - 2);
    assert!(!world.record(4).stale);
    world.run_seconds(4);
    assert!(world.record(4).stale);
    world.run_seconds(10 * stall);
    assert_eq!(
        (world.state(4), stale_events(&world)),
        (MemberState::StandbyLearner, 1),
        "the stall should be reported only once"
    );
    world.replication_rates.remove(&4);
    world.run_seconds(5);
    assert!(!world.record(4).stale, "progress should clear `stale`");
    world.replication_rates.insert(4, 0);
    world.run_seconds(stall + 2);
    assert_eq!(stale_events(&world), 2);
}

#[test]
fn a_stalled_permanent_learner_recovers_once_caught_up() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Learn, MemberState::KeepAsLearner);
    world.replication_rates.insert(4, 0);
    world.run_seconds(world.limits.stall_ms / 1_000 + 2);
    assert_eq!((world.state(4), stale_events(&world)), (MemberState::StandbyLearner, 1));
    world.replication_rates.remove(&4);
    world.run_seconds(6);
    assert_eq!((world.state(4), world.record(4).stale), (MemberState::KeepAsLearner, false));
    assert!(world.has_event("r7 s4 ready, stays a learner"));
}

#[test]
fn a_burst_after_a_long_idle_period_is_no_stall() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    world.run_seconds(5);
    let MemberState::Ready { ready_ms } = world.state(4) else { panic!("{:?}", world.state(4)) };
    world.writes = 0;
    world.run_seconds(2 * world.limits.stall_ms / 1_000);
    assert_eq!(world.state(4), MemberState::Ready { ready_ms });
    // The learner lags briefly. The stall timer starts now, not when the writes stopped.
    world.writes = 5_000;
    world.replication_rates.insert(4, 0);
    world.run_seconds(3);
    assert_eq!((world.state(4), stale_events(&world)), (MemberState::Syncing, 0));
    world.writes = 100;
    world.replication_rates.remove(&4);
    world.run_seconds(4);
    assert_eq!(world.state(4), MemberState::Ready { ready_ms }, "`ready_ms` should not be reset");
}

#[test]
fn an_advancing_snapshot_queue_counts_as_progress() {
    let mut world = World::new(3, 5);
    world.add(4);
    world.replication_rates.insert(4, 0);
    world.run_seconds(2);
    world.member(4).snapshot_progress = Some((0, 1_000_000));
    let stall = world.limits.stall_ms / 1_000;
    for moved in 1..=10 {
        world.member(4).queue_progress = moved;
        world.run_seconds(stall - 10);
    }
    assert_eq!((world.state(4), stale_events(&world)), (MemberState::Syncing, 0));
    world.run_seconds(12);
    assert_eq!(
        (world.state(4), stale_events(&world)),
        (MemberState::StandbyLearner, 1),
        "a stopped snapshot queue should count as a stall"
    );
}

#[test]
fn readiness_uses_the_leaders_promotion_limit() {
    let mut world = World::new(3, 5);
    for node in [4, 5] {
        world.with_learner(node, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
        // The learner replicates fast enough, but its lag stays above the limit for promotion.
        world.member(node).matched = Some(LogIndex(1_000));
        world.replication_rates.insert(node, 10_000);
    }
    world.writes = 10_000;
    world.group.last_index = LogIndex(1_000 + MAX_LAG + 500);
    world.run_seconds(20);
    assert_eq!((world.state(4), world.state(5)), (MemberState::Syncing, MemberState::Syncing));
    assert_eq!(world.voters(), [1, 2, 3]);
}

#[test]
fn failover_does_not_restart_the_promotion_window() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    world.run_seconds(5);
    let MemberState::Ready { ready_ms } = world.state(4) else { panic!("{:?}", world.state(4)) };
    // The learner lags briefly. Meanwhile a new placement leader takes over its lifecycle record.
    world.writes = 5_000;
    world.replication_rates.insert(4, 0);
    world.run_seconds(3);
    assert_eq!(world.state(4), MemberState::Syncing);
    let now_ms = world.now_ms;
    for record in &mut world.records {
        record.catch_up = CatchUpProgress::new(now_ms);
    }
    world.writes = 100;
    world.replication_rates.remove(&4);
    world.run_seconds(6);
    assert_eq!(world.state(4), MemberState::Ready { ready_ms });
    // Lagging for longer than the stall timeout does reset `ready_ms`, the start of the promotion
    // window (how long a ready learner waits for promotion before it becomes a standby).
    world.writes = 5_000;
    world.replication_rates.insert(4, 4_000);
    world.run_seconds(world.limits.stall_ms / 1_000 + 5);
    world.writes = 100;
    world.replication_rates.remove(&4);
    world.run_seconds(6);
    assert!(matches!(world.state(4), MemberState::Ready { ready_ms: later } if later > ready_ms));
}

#[test]
fn a_learner_that_has_the_log_is_ready_once_it_has_applied_it() {
    let mut world = World::new(3, 3);
    world.limits.promotion_ms = u64::MAX / 2;
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    world.run_seconds(5);
    assert!(matches!(world.state(4), MemberState::Ready { .. }), "{:?}", world.state(4));
    // The learner keeps replicating but stops applying.
    world.apply_rates.insert(4, 0);
    world.run_seconds(MAX_LAG / world.writes);
    assert!(matches!(world.state(4), MemberState::Ready { .. }), "should still be ready");
    world.run_seconds(2);
    assert_eq!(world.state(4), MemberState::Syncing);
    let why = "has the log but is 1100 entries behind in applying";
    assert!(world.has_event(&format!("r7 s4 is no longer ready: {why}")), "{:?}", world.events);
    // Applying slowly is not a stall; not applying at all would be, even if the log grows.
    world.apply_rates.insert(4, world.writes);
    world.run_seconds(2 * world.limits.stall_ms / 1_000);
    assert_eq!((world.state(4), stale_events(&world)), (MemberState::Syncing, 0));
    assert!(world.record(4).reason.ends_with("behind in applying"), "{}", world.record(4).reason);
    world.apply_rates.remove(&4);
    world.run_seconds(5);
    assert!(matches!(world.state(4), MemberState::Ready { .. }), "{:?}", world.state(4));
}

#[test]
fn a_learner_that_stops_applying_is_stale_though_its_log_grows() {
    let mut world = World::new(3, 5);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    world.apply_rates.insert(4, 0);
    let stall = world.limits.stall_ms / 1_000;
    world.run_seconds(MAX_LAG / world.writes + stall - 1);
    assert_eq!((world.state(4), stale_events(&world)), (MemberState::Syncing, 0));
    world.run_seconds(4);
    assert_eq!((world.state(4), stale_events(&world)), (MemberState::StandbyLearner, 1));
    assert_eq!(world.record(4).catch_up.matched(), world.group.last_index);
}

#[test]
fn readiness_depends_only_on_the_log_if_a_learner_reports_no_applied_index() {
    let mut world = World::new(3, 3);
    world.with_learner(4, MemberIntent::Vote { replacing: None }, MemberState::Syncing);
    world.member(4).applied = None;
    world.run_seconds(30);
    assert!(matches!(world.state(4), MemberState::Ready { .. }), "{:?}", world.state(4));
    assert_eq!(stale_events(&world), 0);
}
