//! Tests of whom a reservation delays, and for how long.

use std::time::Duration;

use quorate_proto::access::{AccessRules, Permissions, Principal, RoleGrant};
use quorate_proto::wire::access::RoleBindings;
use quorate_proto::wire::kvrpcpb::{
    KeyRange, Mutation, PrewriteRequest, Reservation, ScanLockRequest, TxnContext,
};
use quorate_proto::wire::placement::ReservationEntry;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_store::core::RegionError;
use quorate_store::core::execution::result::RequestFailure;
use quorate_store::core::execution::txn_scheduler::{TxnStep, TxnTask};
use quorate_store::core::request::ClientRequest;

use super::txn_scheduler::{NOW, Store, parse, result};
use super::world::child;

/// Returns a reservation of the transaction that began at 10.
fn of(start: &str, end: &str) -> Reservation {
    let range = KeyRange { start_key: start.to_owned().into(), end_key: end.to_owned().into() };
    Reservation { ranges: vec![range], first_start_ts: 10, ttl_ms: 3_000, ..Default::default() }
}

fn request(store: &Store, reservation: Reservation) -> RequestCmd {
    let (context, reservation) = (Some(store.context()), Some(reservation));
    let scan =
        ScanLockRequest { context, reservation, start_key: "w".into(), ..Default::default() };
    RequestCmd::ScanLock(scan.into())
}

fn reserve(store: &mut Store, reservation: Reservation) {
    let mut task = parse(request(store, reservation));
    result(store.advance(&mut task, "reserve"));
}

/// Sends a request as the client `name`, under the space-separated `grants`.
fn reserve_as(store: &mut Store, name: &str, grants: &str, reservation: Reservation) {
    let bindings = grants.split(' ').map(|text| (&text.parse::<RoleGrant>().unwrap()).into());
    let rules = AccessRules::try_from(RoleBindings { revision: 1, bindings: bindings.collect() });
    let caller = Permissions::new(Principal::Client(vec![name.to_owned()]), Some(&rules.unwrap()));
    let parsed = ClientRequest::parse_for(request(store, reservation), &caller, drop).unwrap().1;
    let Ok(ClientRequest::Transaction(mut task)) = parsed else { panic!("{parsed:?}") };
    result(store.advance(&mut task, "reserve"));
}

fn is_refused(store: &mut Store, task: &mut TxnTask) -> bool {
    let step = store.advance(task, "writer");
    matches!(step, TxnStep::Respond(Err(RequestFailure::Region(RegionError::Reserved { .. }))))
}

/// Returns those of the one-letter `keys` that a younger transaction cannot write.
fn reserved(store: &mut Store, keys: &'static str) -> String {
    let is_reserved = |key: &&'static str| {
        let mut task = store.prewrite_key(key, 20, false);
        is_refused(store, &mut task)
    };
    (0..keys.len()).map(|at| &keys[at..=at]).filter(is_reserved).collect()
}

#[test]
fn a_reservation_refuses_all_kinds_of_writes_but_only_of_younger_transactions() {
    let mut store = Store::new();
    reserve(&mut store, Reservation { exempt_up_to: 15, ..of("a", "b") });
    for (start_version, first_start_ts, expected) in
        [(9, 0, false), (15, 0, false), (16, 0, true), (20, 10, false), (20, 11, true)]
    {
        for (try_one_pc, blind) in [(false, false), (true, false), (true, true)] {
            let prewrite = PrewriteRequest {
                context: Some(TxnContext { first_start_ts, ..store.context() }),
                mutations: ["A", "a"]
                    .map(|it| Mutation { key: it.into(), ..Default::default() })
                    .into(),
                primary_lock: "A".into(),
                start_version,
                try_one_pc,
                blind,
                ..Default::default()
            };
            let mut task = parse(RequestCmd::Prewrite(prewrite.into()));
            assert_eq!(is_refused(&mut store, &mut task), expected, "{task:?}");
        }
    }
    let locks = [store.lock(15), store.lock(16)];
    assert_eq!(locks.map(|mut task| is_refused(&mut store, &mut task)), [false, true]);
}

#[test]
fn a_reservation_survives_a_split_and_ends_at_its_release_or_expiry() {
    let mut store = Store::new();
    reserve(&mut store, of("b", "d"));
    reserve(&mut store, Reservation { id: 1, ..of("e", "f") });
    store.world.split(1, vec![child(2, "A")]);
    store.now = NOW + Duration::from_secs(2);
    reserve(&mut store, of("g", ""));
    assert_eq!(reserved(&mut store, "abcdefz"), "bcez");
    store.now = NOW + Duration::from_secs(3);
    assert_eq!(reserved(&mut store, "abcdefz"), "bcz");
    reserve(&mut store, Reservation { ttl_ms: 0, ..of("g", "") });
    assert_eq!(reserved(&mut store, "abcdefz"), "");
}

#[test]
fn a_reservation_lasts_at_most_20_seconds_or_3_if_its_holders_role_can_be_revoked() {
    let mut store = Store::new();
    let with_ttl = |id, start, end, ttl_ms| Reservation { id, ttl_ms, ..of(start, end) };
    reserve(&mut store, with_ttl(1, "a", "b", 8_000));
    reserve(&mut store, with_ttl(2, "b", "c", u64::MAX));
    reserve_as(&mut store, "app", "app=admin", with_ttl(3, "c", "d", u64::MAX));
    for (id, start, end, principal) in
        [(4, "d", "e", Principal::Node), (5, "e", "f", Principal::Plain)]
    {
        let request = request(&store, with_ttl(id, start, end, u64::MAX));
        let parsed = ClientRequest::parse_for(request, &Permissions::new(principal, None), drop);
        let Ok(ClientRequest::Transaction(mut task)) = parsed.unwrap().1 else { panic!("{id}") };
        result(store.advance(&mut task, "reserve"));
    }
    for (second, keys) in
        [(2, "abcde"), (3, "abde"), (7, "abde"), (8, "bde"), (19, "bde"), (20, "")]
    {
        store.now = NOW + Duration::from_secs(second);
        assert_eq!(reserved(&mut store, "abcde"), keys, "after {second} s");
    }
}

#[test]
fn a_reservation_lists_the_lock_of_a_write_in_flight() {
    let mut store = Store::new();
    let mut writer = store.prewrite_key("a", 20, false);
    let proposal = store.open(&mut writer, "writer");
    let mut task = parse(request(&store, Reservation { list_locks: true, ..of("a", "c") }));
    assert!(matches!(store.advance(&mut task, "reserve"), TxnStep::Wait));
    assert_eq!(reserved(&mut store, "b"), "b");
    store.replicate(&mut writer, proposal);
    assert!(matches!(store.advance(&mut task, "reserve"), TxnStep::ConfirmLease(_)));
    let response = result(task.on_lease_checked(&store.scheduler, (NOW, 0), &mut store.woken));
    assert!(matches!(response, ResponseCmd::ScanLock(it) if it.locks[0].lock_version == 20));
}

#[test]
fn the_role_read_can_delay_writers_but_not_lock_them_out() {
    let grants = ["app=write:w", "app=read:p", "viewer=read"];
    let bindings = grants.map(|text| (&text.parse::<RoleGrant>().unwrap()).into()).to_vec();
    let rules = AccessRules::try_from(RoleBindings { revision: 1, bindings }).unwrap();
    let reserve_all = |store: &Store, name: &str, id| {
        let caller = Permissions::new(Principal::Client(vec![name.to_owned()]), Some(&rules));
        let request = request(store, Reservation { id, ..of("", "") });
        ClientRequest::parse_for(request, &caller, drop).unwrap().1
    };
    let mut store = Store::new();
    assert!(reserve_all(&store, "viewer", 0).is_err());
    for second in 0..60 {
        store.now = NOW + Duration::from_secs(second);
        // A new id does not restart the clock.
        let parsed = reserve_all(&store, "app", second);
        let Ok(ClientRequest::Transaction(mut task)) = parsed else { panic!("{parsed:?}") };
        result(store.advance(&mut task, "reserve"));
        assert_eq!(reserved(&mut store, "apqwx"), if second % 25 < 20 { "pw" } else { "w" });
    }
}

#[test]
fn reservations_are_bounded_in_number_and_size() {
    let mut store = Store::new();
    (1..=256).for_each(|id| reserve(&mut store, Reservation { id, ..of("a", "b") }));
    reserve(&mut store, of("b", "c"));
    reserve(&mut store, Reservation { id: 1, ..of("c", "d") });
    assert_eq!(reserved(&mut store, "abc"), "ac");
    let ranges = (0..5_000).flat_map(|it| of(&format!("{it}a"), &format!("{it}b")).ranges);
    let large = request(&store, Reservation { ranges: ranges.collect(), ..of("", "") });
    assert!(ClientRequest::parse(large).unwrap().1.is_err());
}

#[test]
fn a_renewal_keeps_only_the_keys_that_its_caller_may_still_read() {
    for first_grants in ["app=write:w app=write:p", "app=write:w app=read:p", "app=admin"] {
        for ranges in [of("p", "q").ranges, of("w", "x").ranges, Vec::new()] {
            let mut store = Store::new();
            reserve_as(&mut store, "app", first_grants, of("p", "q"));
            reserve_as(&mut store, "app", first_grants, of("w", "x"));
            assert_eq!(reserved(&mut store, "pw"), "pw");
            reserve_as(&mut store, "app", "app=write:w", Reservation { ranges, ..of("", "") });
            assert_eq!(reserved(&mut store, "pw"), "w", "{first_grants}");
        }
    }
}

#[test]
fn a_reservation_pauses_once_its_caller_may_only_read() {
    let mut store = Store::new();
    reserve_as(&mut store, "app", "app=write", of("p", "q"));
    for second in 0..25 {
        store.now = NOW + Duration::from_secs(second);
        reserve_as(&mut store, "app", "app=write:w app=read:p", of("p", "q"));
        assert_eq!(reserved(&mut store, "p"), if second < 20 { "p" } else { "" });
    }
}

#[test]
fn another_caller_can_neither_release_nor_renew_a_reservation() {
    let (mut store, grants) = (Store::new(), "app=write other=write");
    reserve_as(&mut store, "app", grants, of("p", "q"));
    store.now = NOW + Duration::from_secs(2);
    reserve_as(&mut store, "other", grants, Reservation { ttl_ms: 0, ..of("p", "q") });
    reserve_as(&mut store, "other", grants, of("w", "x"));
    assert_eq!(reserved(&mut store, "pw"), "pw");
    store.now = NOW + Duration::from_secs(3);
    assert_eq!(reserved(&mut store, "pw"), "w");
}

#[test]
fn a_listing_shows_the_owner_and_the_keys_of_unexpired_reservations() {
    let mut store = Store::new();
    reserve(&mut store, Reservation { id: 1, ..of("a", "b") });
    reserve_as(&mut store, "app", "app=admin", of("p", "q"));
    store.now = NOW + Duration::from_secs(2);
    reserve_as(&mut store, "app", "app=admin", of("w", "x"));
    let list = |key: Option<&str>, seconds| {
        let now = NOW + Duration::from_secs(seconds);
        let entries = store.scheduler.list_reservations(key.map(str::as_bytes), now);
        let describe = |it: &ReservationEntry| {
            let ReservationEntry { id, owner, age_ms, ranges, start_key, end_key, .. } = it;
            format!("{id} {owner} {age_ms} {ranges} {start_key:?} {end_key:?}")
        };
        entries.iter().map(describe).collect::<Vec<_>>()
    };
    assert_eq!(list(None, 2).len(), 2);
    assert_eq!(list(None, 3), [r#"0 app 3000 2 b"p" b"x""#]);
    assert_eq!(list(Some("a1"), 2), [r#"1  2000 1 b"a" b"b""#]);
    assert_eq!(list(Some("r"), 2), [""; 0]);
}

#[test]
fn an_ended_reservation_stays_ended_while_it_is_renewed() {
    let mut store = Store::new();
    let with_id = |id, start, end| Reservation { id, ..of(start, end) };
    reserve(&mut store, with_id(1, "a", "b"));
    reserve(&mut store, with_id(2, "b", "c"));
    // The third is held by another store so far.
    store.scheduler.end_reservations(&[1, 3], NOW);
    assert_eq!(reserved(&mut store, "abc"), "b");
    for minutes in [0, 9, 18] {
        store.now = NOW + Duration::from_secs(60 * minutes);
        reserve(&mut store, Reservation { ttl_ms: 0, ..with_id(1, "a", "b") });
        for (id, start, end) in [(1, "a", "b"), (2, "b", "c"), (3, "c", "d")] {
            reserve(&mut store, with_id(id, start, end));
        }
        assert_eq!(reserved(&mut store, "abc"), "b");
    }
    store.now = NOW + Duration::from_secs(60 * 28);
    reserve(&mut store, with_id(1, "a", "b"));
    assert_eq!(reserved(&mut store, "abc"), "a");
}

#[test]
fn the_oldest_ended_ids_are_forgotten_beyond_a_limit() {
    let mut store = Store::new();
    store.scheduler.end_reservations(&[9_999], NOW);
    store.now = NOW + Duration::from_secs(1);
    store.scheduler.end_reservations(&Vec::from_iter(0..4_096), store.now);
    reserve(&mut store, of("a", "b"));
    reserve(&mut store, Reservation { id: 9_999, ..of("b", "c") });
    assert_eq!(reserved(&mut store, "ab"), "b");
}
