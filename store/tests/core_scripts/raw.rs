//! Tests of TTLs, operation ids and watches over longer periods than a simulation covers.

use bytes::Bytes;
use quorate_client::idempotency::{WriteSession, named, wrap};
use quorate_consensus::time::Instant;
use quorate_engine::{Cf, Reader as _};
use quorate_proto::checksum::Checksum;
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::kvrpcpb::{
    Context, KeyRange, KvPair, RawBatchPutRequest, RawCasRequest, RawChecksumRequest,
    RawDeleteRangeRequest, RawGetRequest, RawPutRequest,
};
use quorate_proto::wire::raw::{
    Cursor, IncrementRequest, OperationId, WatchRequest, WatchResponse, WatchTimes,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_store::core::execution::read::WatchPolls;
use quorate_store::core::execution::result::{RequestFailure, RequestOutput};
use quorate_store::core::format::{command, value};
use quorate_store::core::request::{ClientRequest, ReadStep, RequestKind, to_wire};
use quorate_store::core::state::journal::{operations, watch_log};
use quorate_store::core::{ApplyResponse, ReadMode, RegionError, WriteOutput};

use super::merge::{commit_command, prepare};
use super::world::{World, child, context, dump, region, stamp};

const NOW: u64 = 1_800_000_000_000;

fn world() -> World {
    World::new(vec![region(1, "", "")])
}

fn parse(world: &World, id: u64, request: impl Fn(Option<Context>) -> RequestCmd) -> ClientRequest {
    world.lead(id);
    ClientRequest::parse(request(Some(context(&world.region(id))))).unwrap().1.unwrap()
}

fn propose(
    world: &World,
    id: u64,
    time_ms: u64,
    request: impl Fn(Option<Context>) -> RequestCmd,
) -> Bytes {
    let ClientRequest::Write(write) = parse(world, id, request) else { panic!("expected a write") };
    write.prepare(&world.directory(), time_ms).unwrap().0
}

fn write(
    world: &mut World,
    id: u64,
    time_ms: u64,
    request: impl Fn(Option<Context>) -> RequestCmd,
) -> ApplyResponse {
    world.apply(id, propose(world, id, time_ms, request)).1
}

fn put(value: Bytes, ttl: u64) -> impl Fn(Option<Context>) -> RequestCmd {
    move |context| {
        RequestCmd::RawPut(RawPutRequest {
            context,
            key: "a".into(),
            value: value.clone(),
            ttl,
            ..Default::default()
        })
    }
}

fn swap(from: &'static str, to: &'static str) -> impl Fn(Option<Context>) -> RequestCmd {
    move |context| {
        let (key, previous_value, value) = ("a".into(), from.into(), to.into());
        RequestCmd::RawCas(Box::new(RawCasRequest {
            context,
            key,
            previous_value,
            value,
            ..Default::default()
        }))
    }
}

fn increment(id: &OperationId) -> impl Fn(Option<Context>) -> RequestCmd {
    |context| {
        wrap(
            id,
            RequestCmd::Increment(IncrementRequest { context, key: "a".into(), by: 1, ttl: 0 }),
        )
    }
}

#[test]
fn delayed_put_does_not_overwrite_an_acknowledged_cas() {
    let (mut world, mut session) = (world(), WriteSession::new(1));
    let id = session.begin(NOW);
    let copy = propose(&world, 1, NOW, |context| wrap(&id, put("1".into(), 0)(context)));
    // In one batch: the compare-and-swap must see the put that is not in the engine yet.
    let log = [copy.clone(), propose(&world, 1, NOW, swap("1", "2")), copy.clone()];
    let task = world.task(1, &log);
    assert_eq!(world.try_apply(vec![task]).1[2].response, ApplyResponse::Done);
    session.end(&id);
    assert_eq!(
        write(&mut world, 1, NOW, increment(&session.begin(NOW))),
        WriteOutput::Sum(3).into()
    );
    world.restart();
    let out_of_window = RegionError::OperationIdOutOfWindow { time_ms: NOW };
    assert_eq!(world.apply(1, copy).1, ApplyResponse::Refused(out_of_window));
    assert_eq!(world.get("a").unwrap(), "3");
}

#[test]
fn a_large_write_whose_id_would_expire_in_the_queue_is_not_proposed() {
    let (world, mut session) = (world(), WriteSession::new(1));
    let (oldest, newest) = (NOW - operations::MAX_AGE_MS, NOW + operations::MAX_CLOCK_SKEW_MS);
    let refusals = [oldest + 5_000, oldest + 60_000, newest, newest + 1].map(|issued_ms| {
        let id = session.begin(issued_ms);
        let request = |context| wrap(&id, put(vec![0; 8 << 10].into(), 0)(context));
        let ClientRequest::Write(write) = parse(&world, 1, request) else {
            panic!("expected a write")
        };
        matches!(
            write.prepare(&world.directory(), NOW),
            Err(RequestFailure::Region(RegionError::OperationIdOutOfWindow { time_ms: NOW }))
        )
    });
    assert_eq!(refusals, [true, false, false, true]);
}

#[test]
fn reused_operation_id_reveals_nothing_about_another_key() {
    let mut world = world();
    let id = |name| OperationId { issued_ms: NOW, ..named(name, 7) };
    let (increment_id, cas_id) = (id("counted"), id("swapped"));
    assert_eq!(write(&mut world, 1, NOW, increment(&increment_id)), WriteOutput::Sum(1).into());
    let found = WriteOutput::Compared { swapped: false, found: Some("1".into()) };
    let failing_cas = |context| wrap(&cas_id, swap("0", "2")(context));
    assert_eq!(write(&mut world, 1, NOW, failing_cas), found.into());

    let other_range = Cursor { start: "b".into(), end: "c".into(), ..Cursor::default() };
    let count = |context| {
        RequestCmd::Increment(IncrementRequest { context, key: "b".into(), by: 1, ttl: 0 })
    };
    for id in [&increment_id, &cas_id] {
        for result in [
            write(&mut world, 1, NOW, |context| wrap(id, count(context))),
            write(&mut world, 1, NOW, |context| wrap(id, watch(&other_range)(context))),
        ] {
            let ApplyResponse::Output(output) = result else { panic!("{result:?}") };
            assert!(matches!(*output, WriteOutput::Failed(_)), "{output:?}");
        }
    }
    assert_eq!(world.get("b"), None);
}

#[test]
fn named_operations_survive_a_split_and_a_restart_and_expire() {
    let mut world = world();
    let id = |sum: i64| OperationId { issued_ms: NOW, ..named(&format!("order-{sum}"), 7) };
    let send_increments = |world: &mut World, region, time_ms| {
        for sum in 1..=200 {
            assert_eq!(
                write(world, region, time_ms, increment(&id(sum))),
                WriteOutput::Sum(sum).into()
            );
        }
    };
    send_increments(&mut world, 1, NOW);
    world.restart();
    world.split(1, vec![child(7, "m")]);
    send_increments(&mut world, 7, NOW + operations::RETENTION_MS);
    assert!(!dump(&world.engine, Cf::Journal).is_empty());

    let time_ms = NOW + 2 * operations::RETENTION_MS;
    let refused = ApplyResponse::Refused(RegionError::OperationIdOutOfWindow { time_ms });
    assert_eq!(write(&mut world, 7, time_ms, increment(&id(1))), refused);
    assert!(dump(&world.engine, Cf::Journal).is_empty());
}

#[test]
fn operation_ids_of_both_regions_survive_a_merge() {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    let count = |key: &'static str, fingerprint| {
        let id = OperationId { issued_ms: NOW, ..named("shared", fingerprint) };
        move |context| {
            wrap(
                &id,
                RequestCmd::Increment(IncrementRequest { context, key: key.into(), by: 1, ttl: 0 }),
            )
        }
    };
    let incremented_once = || ApplyResponse::from(WriteOutput::Sum(1));
    assert_eq!(write(&mut world, 1, NOW, count("a", 7)), incremented_once());
    assert_eq!(write(&mut world, 2, NOW, count("n", 8)), incremented_once());
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    let merge = commit_command(&world.region(2), &frozen_source, frozen);
    assert_eq!(world.apply(2, merge).1, ApplyResponse::Done);

    assert_eq!(write(&mut world, 2, NOW, count("a", 7)), incremented_once());
    assert_eq!(write(&mut world, 2, NOW, count("n", 8)), incremented_once());
    assert_ne!(write(&mut world, 2, NOW, count("x", 9)), incremented_once());
    assert_eq!(
        ["a", "n", "x"].map(|key| world.get(key)),
        [Some("1".into()), Some("1".into()), None]
    );
}

#[test]
fn a_retried_range_delete_skips_the_range_already_deleted() {
    let (mut world, id) = (world(), WriteSession::new(1).begin(NOW));
    for end in ["m", ""] {
        world.put(1, "a", "new");
        world.put(1, "z", "old");
        let request =
            |context| RawDeleteRangeRequest { context, end_key: end.into(), ..Default::default() };
        write(&mut world, 1, NOW, |context| {
            wrap(&id, RequestCmd::RawDeleteRange(request(context)))
        });
    }
    assert_eq!(world.keys(), ["a"]);
}

#[test]
fn key_expires_only_once_an_applied_command_has_reached_its_expiry_time() {
    let get = |world: &World, time_ms| {
        let request = |context| {
            RequestCmd::RawGet(RawGetRequest { context, key: "a".into(), cf: String::new() })
        };
        let ClientRequest::Read(read) = parse(world, 1, request) else { panic!("expected a read") };
        let (mut read, reads) = (read.with_time(time_ms), world.read_path());
        read.read_index_applied();
        let ReadStep::Execute(permit) = read.next(&reads, Instant(0)) else {
            panic!("the read was refused")
        };
        read.on_executed(
            &reads,
            &permit,
            read.execute(&reads, &permit, ReadMode::Blocking),
            Instant(0),
        )
    };
    let mut world = world();
    write(&mut world, 1, NOW, put("mine".into(), 5));
    assert!(matches!(
        get(&world, NOW + 4_999),
        ReadStep::Respond(Ok(RequestOutput::Value(Some(_))))
    ));
    assert!(matches!(get(&world, 0), ReadStep::Respond(Err(_))), "expiry needs placement's time");
    let renewal = propose(&world, 1, NOW + 4_999, swap("mine", "mine"));
    // The read first proposes a tick: a no-op command that advances the region's replicated clock.
    let ReadStep::Tick(_, tick) = get(&world, NOW + 5_000) else { panic!("expected a tick") };
    world.apply(1, tick);
    // The key stays expired, regardless of the clock of a later reader or writer.
    assert!(matches!(get(&world, NOW), ReadStep::Respond(Ok(RequestOutput::Value(None)))));
    assert_eq!(
        world.apply(1, renewal).1,
        WriteOutput::Compared { swapped: false, found: None }.into()
    );
}

fn watch(cursor: &Cursor) -> impl Fn(Option<Context>) -> RequestCmd {
    watch_with(cursor, 1, false)
}

fn watch_with(
    cursor: &Cursor,
    limit_bytes: u64,
    is_timed: bool,
) -> impl Fn(Option<Context>) -> RequestCmd {
    move |context| {
        RequestCmd::Watch(Box::new(WatchRequest {
            context,
            cursor: Some(cursor.clone()),
            limit_bytes,
            is_timed,
        }))
    }
}

fn poll(world: &World, revision: u64) -> WatchResponse {
    poll_with(world, revision, 1, false)
}

fn poll_with(world: &World, revision: u64, limit_bytes: u64, is_timed: bool) -> WatchResponse {
    let cursor = Cursor { revision, ..Cursor::default() };
    let ClientRequest::Watch(poll) = parse(world, 1, watch_with(&cursor, limit_bytes, is_timed))
    else {
        panic!("expected a watch")
    };
    let (mut polls, mut polled) = (WatchPolls::default(), None);
    polls.push(poll, (), Instant(0));
    polls.run_round(&world.read_path(), Instant(0), |(), result| {
        polled = Some(to_wire(RequestKind::Watch, result))
    });
    let Some(ResponseCmd::Watch(result)) = polled else { panic!("the poll got no response") };
    *result
}

/// A timed watch also returns each change's write time and expiry. Its response is *current* if it
/// covers every write that was acknowledged before the poll.
#[test]
fn a_timed_watch_has_times_and_is_current_only_under_the_lease() {
    let timed = |world: &World, limit_bytes: u64| {
        let response = poll_with(world, 2, limit_bytes, true);
        let WatchTimes { times, is_current } = response.times.unwrap();
        (Vec::from_iter(times.iter().map(|it| (it.time_ms, it.expires_ms))), is_current)
    };
    let (mut world, all) = (world(), Cursor::default());
    write(&mut world, 1, NOW, watch(&all));
    write(&mut world, 1, NOW, put("before the timed watch".into(), 5));
    write(&mut world, 1, NOW, watch_with(&all, 0, true));
    write(&mut world, 1, NOW + 1, put("expires".into(), 5));
    write(&mut world, 1, 0, put("by a leader without placement's time".into(), 0));
    write(&mut world, 1, NOW + 2, put("stays".into(), 0));
    let untimed = poll_with(&world, 1, 0x400, true);
    assert_eq!(untimed.next, [Cursor::default()], "a change without times counts as missed");
    assert_eq!(poll(&world, 1).changes[0].revision, 1);
    let times = vec![(NOW + 1, NOW + 5_001), (0, 0), (NOW + 2, 0)];
    assert_eq!(timed(&world, 1_000), (times.clone(), false));
    world.local(1).view().grant(Instant(1), Instant(1));
    assert_eq!(timed(&world, 1_000), (times, true));
    assert_eq!(timed(&world, 1), (vec![(NOW + 1, NOW + 5_001)], false));
    assert_eq!(poll_with(&world, 2, u64::MAX, false).times, None, "other watches get no times");
}

#[test]
fn watch_history_is_bounded_and_missed_changes_are_reported() {
    // The response to a watcher whose revision the region cannot resume from.
    let gap_response = WatchResponse { next: vec![Cursor::default()], ..Default::default() };
    let mut world = world();
    write(&mut world, 1, NOW, watch(&Cursor::default()));
    for _ in 0..20 {
        write(&mut world, 1, NOW, put(vec![7; 4 << 20].into(), 0));
    }
    assert_eq!(poll(&world, 1), gap_response);
    assert_eq!(poll(&world, 10).changes[0].revision, 10);

    let later = NOW + 2 * watch_log::RETENTION_MS;
    world.apply(1, command::tick(stamp(&world.region(1), later)));
    assert!(dump(&world.engine, Cf::Journal).is_empty());
    write(&mut world, 1, later, put("unwatched".into(), 0));
    write(&mut world, 1, later, watch(&Cursor::default()));
    write(&mut world, 1, later, put("watched".into(), 0));
    assert_eq!(poll(&world, 21), gap_response);
    assert_eq!(poll(&world, 22).changes[0].value, "watched");
}

#[test]
fn a_compare_and_delete_is_seen_by_watchers() {
    let delete = |expected: &'static str| {
        move |context| {
            let (key, previous_value) = ("a".into(), expected.into());
            let request = RawCasRequest { context, key, previous_value, ..Default::default() };
            RequestCmd::RawCas(Box::new(RawCasRequest { delete: true, ..request }))
        }
    };
    let mut world = world();
    write(&mut world, 1, NOW, put("1".into(), 0));
    write(&mut world, 1, NOW, watch(&Cursor::default()));
    let next = world.local(1).raw().revision() + 1;
    let compared = |swapped| WriteOutput::Compared { swapped, found: Some("1".into()) }.into();
    assert_eq!(write(&mut world, 1, NOW, delete("2")), compared(false));
    assert_eq!(world.get("a").unwrap(), "1");
    assert_eq!(write(&mut world, 1, NOW, delete("1")), compared(true));
    assert_eq!(world.get("a"), None);
    let changes = poll(&world, next).changes;
    let kinds: Vec<_> = changes.iter().map(|change| change.kind()).collect();
    assert_eq!(kinds, [quorate_proto::wire::raw::change::Kind::Delete]);
}

#[test]
fn an_increment_sets_the_ttl_only_of_a_key_that_it_creates() {
    let count = |key: &'static str| {
        move |context| {
            RequestCmd::ExpiringIncrement(IncrementRequest {
                context,
                key: key.into(),
                by: 1,
                ttl: 5,
            })
        }
    };
    let mut world = world();
    world.put(1, "permanent", "0");
    for (after_ms, in_window, total) in [(0, 1, 1), (4_999, 2, 2), (5_000, 1, 3), (10_000, 1, 4)] {
        let time_ms = NOW + after_ms;
        assert_eq!(write(&mut world, 1, time_ms, count("new")), WriteOutput::Sum(in_window).into());
        assert_eq!(
            write(&mut world, 1, time_ms, count("permanent")),
            WriteOutput::Sum(total).into()
        );
    }
}

#[test]
fn a_batch_can_name_the_exact_end_of_each_ttl() {
    let load = |expires_ms: Vec<u64>| {
        move |context| {
            let pair = |key: &'static str| KvPair { key: key.into(), ..KvPair::default() };
            RequestCmd::RawBatchPut(RawBatchPutRequest {
                context,
                pairs: vec![pair("a"), pair("b")],
                ttls: vec![2, 0],
                expires_ms: expires_ms.clone(),
                ..Default::default()
            })
        }
    };
    let mut world = world();
    for (sent, stored) in [(vec![], NOW + 2_000), (vec![NOW + 1_234, 0], NOW + 1_234)] {
        write(&mut world, 1, NOW, load(sent));
        let expiries = [b"a", b"b"]
            .map(|key| value::parse(&world.engine.get(Cf::Data, key).unwrap().unwrap()).unwrap().1);
        assert_eq!(expiries, [stored, value::NEVER]);
    }
    let (_, incomplete) = ClientRequest::parse(load(vec![NOW])(None)).unwrap();
    assert!(matches!(incomplete, Err(RequestFailure::Invalid(why)) if why.contains("expiry")));
}

#[test]
fn a_checksum_has_a_hash_only_on_request_and_from_version_20() {
    let mut world = world();
    world.put(1, "a", "1");
    world.put(1, "b", "2");
    let mut expected = Checksum::of(b"a", b"1");
    expected += Checksum::of(b"b", b"2");
    let hash = expected.hash.to_be_bytes();
    let tikv_checksum = crc64(&[b"a1"]) ^ crc64(&[b"b2"]);
    for (version, with_hash, hash) in [(19, true, &[][..]), (20, true, &hash[..]), (20, false, &[])]
    {
        let request = |context| {
            let ranges = vec![KeyRange::default()];
            RequestCmd::RawChecksum(RawChecksumRequest { context, algorithm: 0, ranges, with_hash })
        };
        let ClientRequest::Read(mut read) = parse(&world, 1, request) else {
            panic!("expected a read")
        };
        world.directory().set_cluster_version(version);
        read.read_index_applied();
        let reads = world.read_path();
        let ReadStep::Execute(permit) = read.next(&reads, Instant(0)) else {
            panic!("the read was refused")
        };
        let output = read.execute(&reads, &permit, ReadMode::Blocking).unwrap();
        let ResponseCmd::RawChecksum(sum) = to_wire(RequestKind::Checksum, Ok(output)) else {
            panic!("expected a checksum")
        };
        assert_eq!((sum.checksum, &sum.hash[..]), (tikv_checksum, hash));
    }
}
