//! Tests of one-phase commit (1PC) and async commit.

use quorate_proto::{KeyRange, Tso};
use quorate_store::core::mvcc::*;

use crate::pessimistic::request;
use crate::world::{Txn, World, key, keys, long_value, ts};

fn pending_prewrite(world: &World, txn: &Txn) -> PendingPrewrite {
    match prewrite(&world.view(), txn.0.clone()).unwrap() {
        PrewriteStep::NeedsTimestamp(pending_prewrite) => pending_prewrite,
        PrewriteStep::Ready(effect) => panic!("expected a request for a timestamp: {effect:?}"),
    }
}

#[test]
fn one_phase_commits_without_locks() {
    let world = World::default();
    world.write(10, "d", "old", 20);
    let long = long_value('x');
    let txn = Txn::put(30, "a", "1").and_put("b", &long).and("d", MutationKind::Delete);
    assert_eq!(world.prewrite_at(&txn.one_phase(), 40), Ok(PrewriteOutcome::Committed(ts(40))));
    assert_eq!((world.get(39, "a"), world.get(39, "d")), ("none".into(), "old".into()));
    assert_eq!(
        (world.get(40, "a"), world.get(40, "b"), world.get(40, "d")),
        ("1".into(), long, "none".into())
    );
    assert_eq!(world.record_counts(), [("write", 4), ("value", 1)].into());
}

#[test]
fn one_phase_commit_removes_pessimistic_locks() {
    let world = World::default();
    world.apply(pessimistic_lock(&world.view(), &request(30, "k", 35))).unwrap();
    let txn = Txn::put(30, "k", "v").locked(35).one_phase();
    assert_eq!(world.prewrite_at(&txn, 40), Ok(PrewriteOutcome::Committed(ts(40))));
    assert_eq!((world.get(40, "k"), world.lock("k")), ("v".into(), None));
}

#[test]
fn async_locks_hold_min_commit_ts_and_the_primary_lists_secondaries() {
    let world = World::default();
    let txn = Txn::put(30, "p", "1").and_put("k", "2").async_commit();
    assert_eq!(world.prewrite_at(&txn, 40), Ok(PrewriteOutcome::Async(ts(40))));
    let (primary, other) = (world.lock("p").unwrap(), world.lock("k").unwrap());
    assert_eq!((primary.min_commit_ts, other.min_commit_ts), (ts(40), ts(40)));
    assert_eq!(primary.async_commit, Some(keys("k")));
    assert_eq!(other.async_commit, Some(Vec::new()));
    // A retry with a newer timestamp returns the one stored in the locks.
    assert_eq!(world.prewrite_at(&txn, 99), Ok(PrewriteOutcome::Async(ts(40))));
    assert_eq!(world.commit(30, "p k", 40), Ok(40));
}

#[test]
fn commit_ts_respects_every_lower_bound() {
    let world = World::default();
    let at = |txn: Txn, fresh| world.prewrite_at(&txn.one_phase(), fresh).unwrap();
    assert_eq!(at(Txn::put(30, "a", "v"), 0), PrewriteOutcome::Committed(ts(30).next()));
    let requested = Txn::put(30, "b", "v").with(|request| request.min_commit_ts = ts(50));
    assert_eq!(at(requested, 40), PrewriteOutcome::Committed(ts(50)));
    let unlocked = Txn::put(30, "c", "v").with(|request| request.for_update_ts = Some(ts(60)));
    assert_eq!(at(unlocked, 40), PrewriteOutcome::Committed(ts(60).next()));
    let lock_request = PessimisticLock { min_commit_ts: ts(70), ..request(30, "d", 30) };
    world.apply(pessimistic_lock(&world.view(), &lock_request)).unwrap();
    assert_eq!(at(Txn::put(30, "d", "v").locked(30), 40), PrewriteOutcome::Committed(ts(70)));
}

#[test]
fn commit_above_max_commit_ts_falls_back_to_2pc() {
    let max_commit_ts = ts(39);
    for mode in [
        CommitMode::OnePhase { max_commit_ts },
        CommitMode::Async { secondaries: keys("l"), max_commit_ts },
    ] {
        let world = World::default();
        let txn = Txn::put(30, "k", "v").and_put("l", "v").with(|request| request.mode = mode);
        assert_eq!(world.prewrite_at(&txn, 40), Ok(PrewriteOutcome::TwoPhase));
        let locks = [world.lock("k").unwrap(), world.lock("l").unwrap()];
        assert!(locks.iter().all(|lock| lock.async_commit.is_none()));
        assert_eq!(world.commit(30, "k l", 50), Ok(50));
    }
}

#[test]
fn a_1pc_that_allows_one_timestamp_falls_back_to_locks_that_readers_cannot_push() {
    let world = World::default();
    let txn = Txn::put(30, "k", "v").with(|request| {
        request.min_commit_ts = ts(35);
        request.mode = CommitMode::OnePhase { max_commit_ts: ts(35) };
    });
    assert_eq!(world.prewrite_at(&txn, 40), Ok(PrewriteOutcome::TwoPhase));
    assert!(world.lock("k").unwrap().min_commit_ts.is_zero());
}

/// The prewrite must not return a timestamp of 0: the client would interpret that as a fallback to
/// 2PC, and report a commit that did not happen.
#[test]
fn check_only_async_prewrite_still_returns_a_timestamp() {
    let world = World::default();
    let txn = Txn::new(30)
        .and("k", MutationKind::CheckNotExists)
        .with(|request| request.primary = key("p"));
    let after = ts(30).next();
    // Like the Go client, do not list a `CheckNotExists` key among the secondaries.
    let mode = CommitMode::Async { secondaries: Vec::new(), max_commit_ts: ts(99) };
    assert_eq!(
        world.prewrite(&txn.clone().with(|request| request.mode = mode)),
        Ok(PrewriteOutcome::Async(after))
    );
    assert_eq!(world.prewrite(&txn.one_phase()), Ok(PrewriteOutcome::Committed(after)));
}

#[test]
fn a_transaction_with_async_locks_does_not_commit_in_one_phase() {
    let world = World::default();
    let txn = Txn::put(30, "k", "v");
    world.prewrite_at(&txn.clone().async_commit(), 40).unwrap();
    assert!(matches!(world.prewrite_at(&txn.one_phase(), 50), Err(MvccError::Invalid(_))));
}

/// A read above the future commit timestamp must not miss the commit; a read below it need not
/// wait.
#[test]
fn a_reader_waits_for_a_commit_that_may_be_visible_to_it() {
    let world = World::default();
    let mut memory = MemoryLocks::default();
    let txn = Txn::put(30, "k", "v").and("l", MutationKind::Lock).one_phase();
    let pending = pending_prewrite(&world, &txn);
    let published = memory.add(&pending);
    let wanted = Key::new(b"k");
    let blocks_read = |memory: &MemoryLocks, at| memory.blocks_keys(&ReadAt::new(at), [&wanted]);
    assert!(!blocks_read(&memory, ts(29)), "the transaction started after the read");
    assert!(
        blocks_read(&memory, ts(35))
            && blocks_read(&memory, ts(45))
            && blocks_read(&memory, Tso::MAX)
    );
    assert!(!memory.blocks_keys(&ReadAt::new(ts(45)), [&Key::new(b"l"), &Key::new(b"m")]));
    let read_ignoring_locks = ReadAt { ignores_locks: true, ..ReadAt::new(ts(45)) };
    assert!(!memory.blocks_keys(&read_ignoring_locks, [&wanted]));

    memory.set_commit_ts(published, ts(40));
    assert!(!blocks_read(&memory, ts(35)));
    let newer = memory.add(&pending_prewrite(&world, &Txn::put(31, "m", "v").one_phase()));
    world.apply(Ok(pending.finish_at(ts(40)))).unwrap();
    assert!(blocks_read(&memory, ts(45)), "the memory lock is not removed yet");
    memory.remove(published);
    assert!(!blocks_read(&memory, ts(45)));
    assert_eq!(world.get(45, "k"), "v");

    let range = |start: &[u8], end: &[u8]| {
        memory.blocks_range(&ReadAt::new(ts(45)), &encoded_range(start, end))
    };
    assert!(range(b"", b"") && range(b"m", b"n"));
    assert!(!range(b"n", b"") && !range(b"", b"m"));
    memory.remove(newer);
    assert!(!memory.blocks_range(&ReadAt::new(Tso::MAX), &KeyRange::default()));
}

/// Returns, for each lock, whether it uses async commit, and its `min_commit_ts`.
fn async_lock_info(world: &World, key_list: &str) -> Vec<(bool, Tso)> {
    let SecondaryLocks::Locked(locks) = check_secondaries(world, key_list) else {
        panic!("{key_list} is not locked")
    };
    locks.iter().map(|it| (it.lock.async_commit.is_some(), it.lock.min_commit_ts)).collect()
}

fn check_secondaries(world: &World, key_list: &str) -> SecondaryLocks {
    world.apply(check_secondary_locks(&world.view(), ts(30), &keys(key_list))).unwrap()
}

#[test]
fn a_transaction_whose_locks_all_exist_is_committed() {
    let world = World::default();
    let (first, second) = (Txn::put(30, "p", "1").and_put("k", "2"), Txn::put(30, "l", "3"));
    world.prewrite_at(&first.async_commit(), 40).unwrap();
    let second = second.async_commit().with(|request| request.primary = key("p"));
    world.prewrite_at(&second, 45).unwrap();
    assert_eq!(async_lock_info(&world, "k l"), [(true, ts(40)), (true, ts(45))]);
}

#[test]
fn a_transaction_that_lacks_a_lock_is_rolled_back_permanently() {
    let world = World::default();
    let txn = Txn::put(30, "p", "1").and_put("k", "2").async_commit();
    world.prewrite_at(&txn, 40).unwrap();
    let late = Txn::put(30, "l", "3").async_commit().with(|request| request.primary = key("p"));
    let parts = [check_secondaries(&world, "k l")];
    assert_eq!(parts, [SecondaryLocks::RolledBack]);

    assert!(world.prewrite_at(&late, 50).is_err(), "a prewrite after the rollback must fail");
}

#[test]
fn committed_secondary_decides_the_transaction() {
    let world = World::default();
    world.prewrite_at(&Txn::put(30, "p", "1").and_put("k", "2").async_commit(), 40).unwrap();
    world.prewrite_at(&Txn::put(30, "m", "1").async_commit(), 41).unwrap();
    world.commit(30, "m", 41).unwrap();
    assert_eq!(check_secondaries(&world, "m"), SecondaryLocks::Committed(ts(41)));
}

/// Guards against TiDB bug #24384: a transaction with both async commit locks and 2PC locks could
/// not be resolved.
#[test]
fn primary_decides_after_a_partial_fallback_to_2pc() {
    let world = World::default();
    world.prewrite_at(&Txn::put(30, "p", "1").and_put("k", "2").async_commit(), 40).unwrap();
    world.prewrite(&Txn::put(30, "l", "3").with(|request| request.primary = key("p"))).unwrap();
    assert_eq!(async_lock_info(&world, "k l"), [(true, ts(40)), (false, Tso::ZERO)]);
    let req =
        CheckTxnStatus { force_sync_commit: true, ..crate::status::status_request(30, "p", 999) };
    assert_eq!(world.apply(check_txn_status(&world.view(), &req)), Ok(TxnStatus::TtlExpired));
}

/// If the Rust client inserts and then deletes a key, it still lists the key as a secondary.
#[test]
fn a_secondary_that_is_only_checked_does_not_undo_the_commit() {
    let world = World::default();
    let txn = Txn::put(30, "p", "1").and("k", MutationKind::CheckNotExists).async_commit();
    world.prewrite_at(&txn, 40).unwrap();
    assert_eq!(async_lock_info(&world, "k"), [(true, ts(40))]);
    assert_eq!(world.commit(30, "p k", 40), Ok(40));
}

#[test]
fn max_ts_read_waits_for_memory_locks_only_once() {
    let (world, mut memory) = (World::default(), MemoryLocks::default());
    let (read, key) = (ReadAt::new(Tso::MAX), Key::new(b"k"));
    let first = memory.add(&pending_prewrite(&world, &Txn::put(30, "k", "1").one_phase()));
    assert!(memory.blocks_keys(&read, [&key]) && memory.blocks_keys(&read, [&key]));
    memory.remove(first);
    memory.add(&pending_prewrite(&world, &Txn::put(31, "k", "2").one_phase()));
    assert!(
        !memory.blocks_keys(&read, [&key]) && memory.blocks_keys(&ReadAt::new(Tso::MAX), [&key])
    );
}
