//! Tests that a lock's list of secondary keys counts towards the size limit of every response.

use bytes::Bytes;
use prost::Message;
use quorate_proto::{KeyRange, Tso};
use quorate_store::core::mvcc::*;

use crate::world::{Txn, World, key, ts};

const LOCKS: usize = 8;

/// Returns a world with the primaries `p0`, `p1`…, each of which lists 512 KiB of secondaries.
fn world() -> World {
    let world = World::default();
    for at in 0..LOCKS {
        let txn = Txn::put(10, &format!("p{at}"), "v").with(|request| {
            let secondaries = vec![Bytes::from(vec![b's'; 8 << 10]); 64];
            request.mode = CommitMode::Async { secondaries, max_commit_ts: Tso::ZERO };
        });
        world.prewrite_at(&txn, 11).unwrap();
    }
    world
}

#[test]
fn scans_count_the_encoded_size_of_locks() {
    let (world, all) = (world(), KeyRange::default());
    let rows = |max_bytes| {
        let request = wire::parse_scan(&Default::default(), &all, max_bytes);
        scan(&world.view(), &ReadAt::new(ts(50)), &TxnScan { limit: 100, ..request }).unwrap()
    };
    let response = wire::scan_response(Ok(rows(usize::MAX).unwrap()));
    assert_eq!(response.pairs.len(), LOCKS);
    assert!(rows(response.encoded_len() - 1).is_none());

    let locks = |max_bytes| collect_locks(&world.view(), ts(50), &all, 100, max_bytes).unwrap();
    let response = wire::scan_lock_response(locks(usize::MAX).unwrap());
    assert_eq!(response.locks.len(), LOCKS);
    assert!(locks(response.encoded_len() - 1).is_none());
    assert_eq!(scan_locks(&world.view(), &all, 100, |_| true).unwrap().locks.len(), 1);
}

#[test]
fn a_prewrite_reports_a_bounded_part_of_the_conflicting_locks() {
    let txn = (0..LOCKS).fold(Txn::new(20), |txn, at| txn.and_put(&format!("p{at}"), "w"));
    let Ok(PrewriteOutcome::Locked(locks)) = world().prewrite(&txn) else { panic!("not locked") };
    assert_eq!(locks.len(), 2);
}

#[test]
fn oversized_secondary_check_is_refused_rather_than_truncated() {
    let world = world();
    let check =
        |times| world.apply(check_secondary_locks(&world.view(), ts(10), &vec![key("p0"); times]));
    assert!(matches!(check(30), Ok(SecondaryLocks::Locked(locks)) if locks.len() == 30));
    assert!(matches!(check(40), Err(MvccError::Invalid(_))));
}
