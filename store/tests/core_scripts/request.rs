//! Tests of raw requests, step by step, with concurrent events between the steps.

use quorate_consensus::time::Instant;
use quorate_proto::wire::kvrpcpb::{Context, RawCasRequest, RawGetRequest, RawPutRequest};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{PeerId, RegionId, Term};
use quorate_store::core::execution::result::{RequestFailure, RequestOutput};
use quorate_store::core::request::{ClientRequest, ReadRequest, ReadStep, to_wire};
use quorate_store::core::{
    AdmittedRead, ApplyResponse, ReadMode, ReadPath, RegionError, StaleClock,
};

use super::world::{World, child, context, region};

const NOW: Instant = Instant::from_millis(1_000);
const LATE: Instant = Instant::from_millis(1_500);

/// Returns a store that leads `r1`, which covers all keys, with a lease until 1.4 s.
fn world() -> (World, ReadPath) {
    let mut world = World::new(vec![region(1, "", "")]);
    world.put(1, "a", "old");
    world.lead(1);
    world.local(1).view().grant(Instant::from_millis(1_400), Instant::from_millis(1_300));
    let reads = world.read_path();
    (world, reads)
}

fn get(context: Context) -> ReadRequest {
    let request = RawGetRequest { context: Some(context), key: "a".into(), ..Default::default() };
    match ClientRequest::parse(RequestCmd::RawGet(request)) {
        Some((_, Ok(ClientRequest::Read(read)))) => read,
        other => panic!("{other:?}"),
    }
}

fn permit(next: ReadStep) -> AdmittedRead {
    let ReadStep::Execute(permit) = next else { panic!("{next:?}") };
    permit
}

#[test]
fn read_that_loses_its_lease_is_retried_with_read_index() {
    let (mut world, reads) = world();
    let mut read = get(context(&world.region(1)));
    let first = permit(read.next(&reads, NOW));
    let found = read.execute(&reads, &first, ReadMode::Blocking);
    world.put(1, "a", "new");
    let next = read.on_executed(&reads, &first, found, LATE);
    assert!(matches!(next, ReadStep::ReadIndex(RegionId(1))), "{next:?}");

    // Once the read index is applied, the read is served locally, even if the leader has changed.
    read.read_index_applied();
    world.local(1).view().set_leader(Term(7), Some(PeerId(12)));
    let second = permit(read.next(&reads, LATE));
    let found = read.execute(&reads, &second, ReadMode::Blocking);
    let ReadStep::Respond(Ok(result)) = read.on_executed(&reads, &second, found, LATE) else {
        panic!()
    };
    assert_eq!(result, RequestOutput::Value(Some("new".into())));

    // A split invalidates the read, because the key may have moved.
    let found = read.execute(&reads, &second, ReadMode::Blocking);
    world.split(1, vec![child(3, "c")]);
    let next = read.on_executed(&reads, &second, found, LATE);
    let ReadStep::Respond(Err(RequestFailure::Region(refused))) = next else { panic!("{next:?}") };
    assert!(matches!(refused, RegionError::EpochNotMatch { .. }));
}

#[test]
fn stale_read_that_loses_its_lease_is_served_locally() {
    let (world, reads) = world();
    let read = get(Context { stale_read: true, ..context(&world.region(1)) });
    let first = permit(read.next(&reads, NOW));
    let found = read.execute(&reads, &first, ReadMode::Blocking);
    let next = read.on_executed(&reads, &first, found, LATE);
    assert!(matches!(next, ReadStep::Stale), "{next:?}");
    let clock = StaleClock { now: LATE, latest_ms: 101_500, quiescence_proof: &|_| None };
    let next = read.admit_stale(&reads, 1_000, &clock);
    let ReadStep::Respond(Err(RequestFailure::Region(refused))) = next else { panic!("{next:?}") };
    assert!(
        matches!(refused, RegionError::DataIsNotReady { .. }),
        "expected DataIsNotReady while the replica's staleness is unknown"
    );
    world.local(1).view().set_closed_timestamp(101_000, NOW);
    permit(read.admit_stale(&reads, 1_000, &clock));
}

#[test]
fn a_write_applied_after_a_split_changes_nothing() {
    let (mut world, _) = world();
    let (context, key) = (Some(context(&world.region(1))), "a".into());
    let request = RawPutRequest { context, key, value: "new".into(), ..Default::default() };
    let Some((_, Ok(ClientRequest::Write(write)))) =
        ClientRequest::parse(RequestCmd::RawPut(request))
    else {
        panic!()
    };
    let (command, info) = write.prepare(&world.directory(), 5).unwrap();
    assert_eq!(info.region(), RegionId(1));
    world.split(1, vec![child(3, "c")]);
    let (_, result) = world.apply(1, command);
    assert!(
        matches!(result, ApplyResponse::Refused(RegionError::EpochNotMatch { .. })),
        "{result:?}"
    );
    assert_eq!(world.get("a").unwrap(), "old");
    let refused = write.prepare(&world.directory(), 5);
    assert!(matches!(refused, Err(RequestFailure::Region(RegionError::EpochNotMatch { .. }))));
}

#[test]
fn get_of_the_empty_key_is_not_found() {
    let (world, reads) = world();
    let request = RawGetRequest { context: Some(context(&world.region(1))), ..Default::default() };
    let parsed = ClientRequest::parse(RequestCmd::RawGet(request));
    let Some((kind, Ok(ClientRequest::Read(read)))) = parsed else { panic!("{parsed:?}") };
    let admitted = permit(read.next(&reads, NOW));
    let found = read.execute(&reads, &admitted, ReadMode::Blocking);
    let next = read.on_executed(&reads, &admitted, found, NOW);
    let ReadStep::Respond(result) = next else { panic!("{next:?}") };
    let ResponseCmd::RawGet(response) = to_wire(kind, result) else { panic!() };
    assert!(response.not_found, "{response:?}");
    assert!(response.region_error.is_none() && response.error.is_empty(), "{response:?}");
}

/// The Java client retries any other error until its timeout.
#[test]
fn compare_and_swap_of_the_empty_key_gets_raft_entry_too_large() {
    for delete in [false, true] {
        let context = Some(context(&region(1, "", "")));
        let request = RawCasRequest { context, delete, ..Default::default() };
        let parsed = ClientRequest::parse(RequestCmd::RawCas(request.into()));
        let Some((kind, Err(failure))) = parsed else { panic!("{parsed:?}") };
        let ResponseCmd::RawCas(response) = to_wire(kind, Err(failure)) else { panic!() };
        let error = response.region_error.unwrap();
        assert!(error.raft_entry_too_large.is_some(), "{error:?}");
        assert!(error.message.contains("empty key"), "{error:?}");
    }
}
