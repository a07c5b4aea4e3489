//! Responses that are read page by page from a snapshot: the first pass measures their size, and
//! the second encodes them.

use bytes::Bytes;
use prost::Message;
use quorate_consensus::time::Instant;
use quorate_proto::wire::kvrpcpb::{
    Context, KvPair, RawScanRequest, RawScanResponse, ScanRequest, ScanResponse, TxnContext,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{Term, Tso, memcomparable};
use quorate_store::core::execution::result::{RequestFailure, RequestOutput};
use quorate_store::core::format::command::{put_all, txn_writes};
use quorate_store::core::mvcc::{CommitMode, MvccReader, Prewrite, PrewriteStep, prewrite};
use quorate_store::core::request::{
    ClientRequest, MAX_STREAMED_BYTES, Measurement, PagedRead, ReadStep,
};
use quorate_store::core::{ReadMode, RegionError};

use super::transactions::puts;
use super::world::{World, child, context, region, stamp};

const ROWS: usize = 2_500;

/// Returns a leader with rows for several pages, under keys that both API versions can read.
fn world() -> World {
    let mut world = World::new(vec![region(1, "", "")]);
    let keys: Vec<_> =
        (0..ROWS).map(|at| memcomparable::encode(format!("r{at:05}").as_bytes())).collect();
    let pairs: Vec<_> = keys.iter().map(|key| (key, key)).collect();
    world.apply(1, put_all(stamp(&world.region(1), 0), &pairs).unwrap());
    world.lead(1);
    world.local(1).view().grant(Instant::from_millis(1_400), Instant::from_millis(1_300));
    world
}

/// Returns a scan of all rows as a paged read, and the result of the same scan without paging.
fn scan(world: &World, api_version: u32, reverse: bool) -> (PagedRead, Vec<KvPair>) {
    let context = Some(Context { api_version, ..context(&world.region(1)) });
    let request = RawScanRequest { context, limit: u32::MAX, reverse, ..Default::default() };
    let Some((_, Ok(ClientRequest::Read(read)))) =
        ClientRequest::parse(RequestCmd::RawScan(request))
    else {
        panic!("not a read");
    };
    let reads = world.read_path();
    let ReadStep::Execute(permit) = read.next(&reads, Instant::from_millis(1_000)) else {
        panic!()
    };
    let Ok(RequestOutput::Pairs(whole)) = read.execute(&reads, &permit, ReadMode::Blocking) else {
        panic!()
    };
    assert_eq!(whole.len(), ROWS);
    (read.paged(&reads, &permit).unwrap(), whole)
}

#[test]
fn pages_add_up_to_the_response_at_the_time_of_the_snapshot() {
    for (api_version, reverse) in [(0, false), (0, true), (2, false), (2, true)] {
        let mut world = world();
        let (paged, whole) = scan(&world, api_version, reverse);
        world.put(1, "before", "the first pass");
        let Measurement::Size(size) = paged.measure(&world.read_path(), MAX_STREAMED_BYTES) else {
            panic!()
        };
        world.put(1, "between", "the passes");
        let mut pages: Vec<Bytes> = Vec::new();
        let keep = &mut |page| {
            pages.push(page);
            true
        };
        paged.encode(keep).unwrap();
        assert_eq!((pages.len(), pages.concat().len()), (3, size.bytes));
        assert_eq!(pages.iter().map(Bytes::len).max(), Some(size.largest_page));
        assert!(RawScanResponse::decode(&pages.concat()[..]).unwrap().kvs == whole);
    }
}

#[test]
fn the_first_pass_refuses_an_oversized_response_and_a_changed_region() {
    let mut world = world();
    let (paged, _) = scan(&world, 0, false);
    let refusal = |world: &World, limit| match paged.measure(&world.read_path(), limit) {
        Measurement::Failed(Err(RequestFailure::Region(error))) => error,
        other => panic!("{other:?}"),
    };
    assert!(matches!(refusal(&world, 1_000), RegionError::ResponseTooLarge { limit: 1_000, .. }));
    world.split(1, vec![child(3, "r01")]);
    assert!(matches!(refusal(&world, MAX_STREAMED_BYTES), RegionError::EpochNotMatch { .. }));
}

#[test]
fn a_paged_scan_repeats_only_the_first_lock_of_an_empty_value_in_its_response() {
    let mut world = world();
    let keys = Vec::from_iter((0..ROWS).map(|at| format!("t{at:05}")));
    let mut pairs = Vec::from_iter(keys.iter().map(|key| (key.as_str(), "")));
    pairs[0].1 = "not empty";
    let request = Prewrite { mode: CommitMode::TwoPhase, ..puts(10, &pairs) };
    let step = prewrite(&MvccReader::new(&world.engine, Tso::ZERO), request);
    let Ok(PrewriteStep::Ready(effect)) = step else { panic!("not prewritten") };
    let locks = txn_writes(stamp(&world.region(1), 0), Term(0), &effect.writes, Tso::ZERO);
    world.apply(1, locks.unwrap());

    let Context { region_id, region_epoch, peer, .. } = context(&world.region(1));
    let context = Some(TxnContext { region_id, region_epoch, peer, ..Default::default() });
    let request = ScanRequest { context, limit: u32::MAX, version: 20, ..Default::default() };
    let Some((_, Ok(ClientRequest::Read(read)))) =
        ClientRequest::parse(RequestCmd::Scan(request.into()))
    else {
        panic!("not a read");
    };
    let reads = world.read_path();
    let ReadStep::Execute(permit) = read.next(&reads, Instant::from_millis(1_000)) else {
        panic!()
    };
    let mut encoded = Vec::new();
    let keep = &mut |page: Bytes| {
        encoded.extend(page);
        true
    };
    read.paged(&reads, &permit).unwrap().encode(keep).unwrap();
    let response = ScanResponse::decode(&encoded[..]).unwrap();
    assert_eq!(response.pairs.len(), ROWS);
    assert_eq!(response.error.unwrap().locked.unwrap().key, "t00001");
}
