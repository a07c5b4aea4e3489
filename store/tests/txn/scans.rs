//! Tests of transactional scans.

use proptest::prelude::*;
use quorate_proto::wire::kvrpcpb::{KvPair, ScanPage};
use quorate_proto::{KeyRange, Tso};
use quorate_store::core::mvcc::*;

use crate::world::{Txn, World, key, long_value, text, ts};

fn request(start: &str, end: &str, limit: usize) -> TxnScan {
    let range = encoded_range(start.as_bytes(), end.as_bytes());
    TxnScan { range, reverse: false, limit, max_bytes: usize::MAX, key_only: false, sample_step: 0 }
}

/// Runs a scan and formats its rows: `a=1` for a value, `b!` for a locked key.
fn run(world: &World, at: &ReadAt, request: &TxnScan) -> String {
    let rows = scan(&world.view(), at, request).unwrap().unwrap();
    let show = |(key, row): Row| match row {
        Ok(found) => format!("{}={}", text(&key), text(&found.value)),
        Err(lock) => {
            assert_eq!(lock.key, key);
            format!("{}!", text(&key))
        }
    };
    rows.into_iter().map(show).collect::<Vec<_>>().join(" ")
}

fn world() -> World {
    let world = World::default();
    for (key, value) in [("a", "1"), ("b", "2"), ("c", "3"), ("d", "4"), ("e", "5")] {
        world.write(10, key, value, 20);
    }
    world.delete(30, "b", 40);
    world.write(30, "d", "new", 40);
    world
}

#[test]
fn a_scan_reads_one_snapshot() {
    let world = world();
    let all = request("", "", 100);
    assert_eq!(run(&world, &ReadAt::new(ts(20)), &all), "a=1 b=2 c=3 d=4 e=5");
    assert_eq!(run(&world, &ReadAt::new(ts(40)), &all), "a=1 c=3 d=new e=5");
    assert_eq!(run(&world, &ReadAt::new(ts(10)), &all), "");
    let keys = TxnScan { key_only: true, ..all };
    assert_eq!(run(&world, &ReadAt::new(Tso::MAX), &keys), "a= c= d= e=");
}

#[test]
fn scan_start_is_inclusive_and_end_is_exclusive() {
    let world = world();
    let at = ReadAt::new(ts(50));
    assert_eq!(run(&world, &at, &request("c", "e", 100)), "c=3 d=new");
    assert_eq!(run(&world, &at, &request("b", "", 2)), "c=3 d=new");
    let reverse = TxnScan { reverse: true, ..request("c", "e", 100) };
    assert_eq!(run(&world, &at, &reverse), "d=new c=3");
    let reverse = TxnScan { reverse: true, ..request("", "", 3) };
    assert_eq!(run(&world, &at, &reverse), "e=5 d=new c=3");
    assert_eq!(run(&world, &at, &request("x", "", 3)), "");
}

#[test]
fn locked_key_is_returned_as_a_row_and_the_scan_continues() {
    let world = world();
    world.prewrite(&Txn::put(45, "p", "v").and_put("b", "x").and_put("d", "x")).unwrap();
    world.prewrite(&Txn::put(46, "q", "v").and("c", MutationKind::Delete)).unwrap();
    let at = ReadAt::new(ts(50));
    assert_eq!(run(&world, &at, &request("", "f", 100)), "a=1 b! c! d! e=5");
    assert_eq!(run(&world, &at, &request("", "", 2)), "a=1 b!");
    assert_eq!(run(&world, &at, &request("b", "", 1)), "b!");
    let reverse = TxnScan { reverse: true, ..request("", "f", 3) };
    assert_eq!(run(&world, &at, &reverse), "e=5 d! c!");
    assert_eq!(run(&world, &ReadAt::new(ts(44)), &request("", "f", 100)), "a=1 c=3 d=new e=5");
}

/// To a client, fewer rows than its limit mean that the region has no more.
#[test]
fn scan_fills_its_limit_past_committed_delete_locks() {
    let world = world();
    world
        .prewrite(&Txn::new(45).and("a", MutationKind::Delete).and("c", MutationKind::Delete))
        .unwrap();
    let at = ReadAt { committed_locks: vec![ts(45)], ..ReadAt::new(ts(50)) };
    assert_eq!(run(&world, &at, &request("", "", 2)), "d=new e=5");
}

#[test]
fn oversized_scan_is_refused_rather_than_truncated() {
    let world = World::default();
    for key in ["a", "b", "c"] {
        world.write(10, key, &long_value('x'), 20);
    }
    let three_rows_bytes = 3 * (long_value('x').len() + 1 + quorate_proto::limits::PAIR_OVERHEAD);
    let request = |max_bytes| TxnScan { max_bytes, ..request("", "", 100) };
    let at = ReadAt::new(ts(50));
    assert_eq!(scan(&world.view(), &at, &request(three_rows_bytes)).unwrap().unwrap().len(), 3);
    assert_eq!(scan(&world.view(), &at, &request(three_rows_bytes - 1)).unwrap(), None);
}

#[test]
fn a_key_with_many_versions_does_not_hide_its_neighbours() {
    let world = World::default();
    world.write(1, "a", "1", 2);
    for round in 0..200 {
        world.write(10 + 2 * round, "b", &format!("{round}"), 11 + 2 * round);
    }
    world.write(1, "c", "3", 2);
    for (at, value) in [(11, "0"), (210, "99"), (211, "100"), (999, "199")] {
        let at = ReadAt::new(ts(at));
        assert_eq!(run(&world, &at, &request("", "", 100)), format!("a=1 b={value} c=3"));
        let reverse = TxnScan { reverse: true, ..request("", "", 100) };
        assert_eq!(run(&world, &at, &reverse), format!("c=3 b={value} a=1"));
    }
    assert_eq!(run(&world, &ReadAt::new(ts(5)), &request("", "", 100)), "a=1 c=3");
}

/// Generates one transaction's key and mutation.
fn change() -> impl Strategy<Value = (u8, Option<MutationKind>)> {
    let kind = prop_oneof![
        4 => (0_u8..9).prop_map(|value| Some(MutationKind::Put(key(&value.to_string())))),
        2 => Just(Some(MutationKind::Delete)),
        1 => Just(Some(MutationKind::Lock)),
        1 => Just(None),
    ];
    (0_u8..12, kind)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// A paged scan, in either direction, returns the same rows as point reads of its keys.
    #[test]
    fn a_scan_agrees_with_point_reads(
        changes in prop::collection::vec(change(), 0..60),
        (start, end) in (0_u8..12, 0_u8..13),
        limit in 1_usize..6,
        at in 0_u64..130,
        locked in prop::collection::vec((0_u8..12, any::<bool>()), 0..6),
    ) {
        let world = World::default();
        let name = |number: u8| format!("k{number:02}");
        for (round, (number, kind)) in changes.into_iter().enumerate() {
            let start_ms = 10 + 2 * round as u64;
            let Some(kind) = kind else { continue };
            world.prewrite(&Txn::new(start_ms).and(&name(number), kind)).unwrap();
            world.commit(start_ms, &name(number), start_ms + 1).unwrap();
        }
        for (number, deletes) in locked {
            let kind = if deletes { MutationKind::Delete } else { MutationKind::Put(key("held")) };
            let txn = Txn::put(140 + u64::from(deletes), "p", "v").and(&name(number), kind);
            world.prewrite(&txn).unwrap();
        }
        let committed_locks = vec![ts(141)];
        let at = ReadAt { committed_locks, ..ReadAt::new(if at < 125 { ts(at) } else { ts(200) }) };
        let (start, end) = (name(start.min(end)), name(start.max(end)));
        let all = (0..12).map(name).filter(|name| (&start..&end).contains(&name));
        let mut expected: Vec<_> = batch_get(&world.view(), &at, &all.map(|name| key(&name)).collect::<Vec<_>>()).unwrap();
        for reverse in [false, true] {
            let mut rows = Vec::new();
            let mut rest = encoded_range(start.as_bytes(), end.as_bytes());
            loop {
                let page = TxnScan { range: rest.clone(), reverse, ..request("", "", limit) };
                let page = scan(&world.view(), &at, &page).unwrap().unwrap();
                let is_last = page.len() < limit;
                if let Some((last, _)) = page.last() {
                    let last = encoded_range(last, b"").start;
                    rest = match reverse {
                        false => KeyRange::new([&last[..], &[0xff; 9]].concat(), rest.end),
                        true => KeyRange::new(rest.start, last),
                    };
                }
                rows.extend(page);
                if is_last { break }
            }
            prop_assert_eq!(&rows, &expected);
            expected.reverse();
        }
    }
}

#[test]
fn a_scan_with_sample_step_counts_only_returned_rows_against_its_limit_and_skips_no_lock() {
    let world = World::default();
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        world.write(10, key, "v", 20);
    }
    world.delete(21, "b", 22);
    let at = ReadAt::new(ts(50));
    let sample = |limit| TxnScan { sample_step: 3, ..request("", "", limit) };
    assert_eq!(run(&world, &at, &sample(9)), "a=v e=v h=v");
    assert_eq!(run(&world, &at, &sample(2)), "a=v e=v");
    assert_eq!(run(&world, &at, &TxnScan { reverse: true, ..sample(9) }), "h=v e=v a=v");
    world.prewrite(&Txn::put(30, "c", "w")).unwrap();
    assert_eq!(run(&world, &at, &sample(9)), "a=v c! f=v");
}

#[test]
fn rc_check_ts_fails_on_any_newer_change_among_the_keys_read() {
    type Change = fn(&World);
    let changes: [(&str, Change); 4] = [
        ("c", |world| world.write(60, "c", "new", 70)),
        ("c", |world| world.delete(60, "c", 70)),
        ("bb", |world| world.write(60, "bb", "inserted", 70)),
        ("c", |world| drop(world.prewrite(&Txn::put(60, "c", "locked")).unwrap())),
    ];
    for (changed, change) in changes {
        let world = World::default();
        for key in ["a", "b", "c", "d"] {
            world.write(10, key, "v", 50);
        }
        // A lock that changes nothing is no conflict, before or after its commit.
        world.prewrite(&Txn::new(51).and("a", MutationKind::Lock)).unwrap();
        world.commit(51, "a", 52).unwrap();
        world.prewrite(&Txn::new(53).and("b", MutationKind::Lock)).unwrap();
        change(&world);

        let at = ReadAt { rejects_newer: true, ..ReadAt::new(ts(50)) };
        let is_conflict = |error: TxnFailure| {
            matches!(error, TxnFailure::Txn(MvccError::WriteConflict { key, primary, reason, .. })
                if key == changed && primary == changed && reason == ConflictReason::RcCheckTs)
        };
        let reverse = |limit| TxnScan { reverse: true, ..request("", "", limit) };
        assert!(is_conflict(get(&world.view(), &at, &key(changed)).unwrap_err()));
        for covering in [request("", "", 9), request("", "", 3), reverse(3)] {
            assert!(is_conflict(scan(&world.view(), &at, &covering).unwrap_err()));
        }
        assert_eq!(world.get_at(&at, "a").unwrap().unwrap(), "v");
        assert_eq!(run(&world, &at, &request("", "", 2)), "a=v b=v");
        assert_eq!(run(&world, &at, &reverse(1)), "d=v");
    }
}

#[test]
fn a_page_is_bounded_and_says_where_it_ends() {
    let world = world();
    world.write(30, "c", &long_value('x'), 40);
    world.prewrite(&Txn::put(45, "e", "v")).unwrap();
    let read = |start, limit, page| {
        let (at, scan) = (ReadAt::new(ts(50)), request(start, "", limit));
        let response = wire::read_page(&world.view(), &at, scan, page).unwrap();
        let show = |it: &KvPair| match it.error {
            Some(_) => format!("{}! ", text(&it.key)),
            None => {
                format!("{}:{}@{} ", text(&it.key), it.value.len(), Tso(it.commit_ts).physical_ms())
            }
        };
        let (pairs, end) =
            (String::from_iter(response.pairs.iter().map(show)), response.page.unwrap());
        format!("{pairs}{} to {}", end.count, text(&end.last_key.unwrap_or("end".into())))
    };
    let page = |value_prefix| ScanPage { max_bytes: 1_000, value_prefix, count_only: false };
    assert_eq!(read("", 9, page(None)), "a:1@20 1 to a");
    assert_eq!(read("b", 9, page(None)), format!("c:{}@40 1 to c", long_value('x').len()));
    assert_eq!(read("", 9, page(Some(2))), "a:1@20 c:2@40 d:2@40 e! 4 to end");
    assert_eq!(read("", 2, page(Some(0))), "a:0@20 c:0@40 2 to c");
    let count = ScanPage { count_only: true, ..ScanPage::default() };
    assert_eq!(read("", 3, count), "3 to d");
    assert_eq!(read("", 9, count), "e! 4 to end");
    assert_eq!(read("f", 9, count), "0 to end");
}
