//! Tests of region lookups by raw and transactional clients in one key space.

use quorate_placement::core::driver::LeaderRequest;
use quorate_placement::core::driver::requests::key_lookup::{
    ByKey, EncodingHints, KeyEncoding, Lookup,
};
use quorate_placement::core::driver::requests::routes::{FoundRegions, Previous};
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_proto::memcomparable::{decode, encode};
use quorate_proto::route::RouteTag;
use quorate_proto::wire::{metapb, pdpb, placement as wire};

use super::TestMember;
use crate::support::store_join_request;

/// Returns the key encoding of a new connection.
fn new_connection() -> KeyEncoding {
    KeyEncoding::Guessed(EncodingHints::default())
}

/// Like `new_connection`, after the connection has sent a memcomparable key.
fn memcomparable() -> KeyEncoding {
    new_connection().with_evidence(&encode(b"k"))
}

/// Returns a leader whose regions have these boundaries, with ids from 100.
pub(super) fn with_boundaries(boundaries: &[Vec<u8>]) -> TestMember {
    let mut node = TestMember::leader(7);
    let joined = node.request(store_join_request(1)).unwrap();
    let store_id = joined.store_id;
    let starts = [Vec::new()].into_iter().chain(boundaries.iter().cloned());
    let ends = boundaries.iter().cloned().chain([Vec::new()]);
    let regions = (100..).zip(starts.zip(ends)).map(|(id, (start, end))| {
        let peer = metapb::Peer { id: id + 100, store_id, role: 0 };
        let region = metapb::Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 9 }),
            peers: vec![peer],
        };
        let (region, leader) = (Some(region), Some(peer));
        wire::RegionReport { region, leader, term: 7, ..Default::default() }
    });
    let report = wire::StoreReport {
        cluster_id: 9,
        store_id,
        incarnation: 1,
        full: true,
        regions: regions.collect(),
        ..Default::default()
    };
    node.request(Heartbeat::new(report, 1).unwrap()).unwrap();
    node
}

fn look_up<R: ByKey>(
    node: &mut TestMember,
    request: R,
    encoding: KeyEncoding,
) -> <Lookup<R> as LeaderRequest>::Response
where
    Lookup<R>: LeaderRequest,
{
    node.request(Lookup::new(request, encoding)).unwrap()
}

pub(super) fn get_region(key: &[u8]) -> pdpb::GetRegionRequest {
    pdpb::GetRegionRequest { header: None, region_key: key.to_vec().into() }
}

fn scan(start: &[u8], end: &[u8], limit: i32) -> pdpb::ScanRegionsRequest {
    let (start_key, end_key) = (start.to_vec().into(), end.to_vec().into());
    pdpb::ScanRegionsRequest { header: None, start_key, end_key, limit }
}

fn ranges(found: FoundRegions) -> Vec<(u64, Vec<u8>, Vec<u8>)> {
    let regions = pdpb::ScanRegionsResponse::from(found).region_metas;
    let range = |it: metapb::Region| (untagged(it.id), it.start_key.to_vec(), it.end_key.to_vec());
    regions.into_iter().map(range).collect()
}

/// Returns a region's id without its route tag.
fn untagged(id: u64) -> u64 {
    RouteTag::detach(id).0.0
}

/// Returns raw and memcomparable boundaries, two of them with no transactional key in between.
fn mixed_boundaries() -> Vec<Vec<u8>> {
    vec![b"\0".to_vec(), b"a".to_vec(), encode(b"b"), b"c".to_vec(), b"c\0".to_vec(), encode(b"d")]
}

#[test]
fn transactional_clients_decode_every_boundary_and_miss_no_key() {
    let mut node = with_boundaries(&mixed_boundaries());
    let txn = new_connection();
    let regions = ranges(look_up(&mut node, scan(&encode(b""), b"", 0), txn));
    // r100 ends below the smallest transactional key, and r104 can hold no such key.
    let ids: Vec<u64> = regions.iter().map(|(id, ..)| *id).collect();
    assert_eq!(ids, [101, 102, 103, 105, 106]);
    for pair in regions.windows(2) {
        assert_eq!(pair[0].2, pair[1].1, "no gap between two regions");
        decode(&pair[0].2).unwrap();
    }
    assert_eq!(regions[4].2, b"");
    for key in [&b""[..], b"a", b"a\xff", b"b", b"bb", b"c", b"c\0", b"cc", b"d", b"zz"] {
        let key = encode(key);
        let region = look_up(&mut node, get_region(&key), txn).region.unwrap();
        let found = regions.iter().find(|(_, start, end)| {
            start.as_slice() <= &key[..] && (end.is_empty() || &key[..] < end.as_slice())
        });
        let (id, start, end) = found.unwrap();
        assert_eq!(
            (untagged(region.id), &region.start_key[..], &region.end_key[..]),
            (*id, &start[..], &end[..])
        );
        let exact = mixed_boundaries().iter().filter(|boundary| **boundary <= key).count() as u64;
        assert_eq!(untagged(region.id), 100 + exact, "raw clients find the same region");
    }
    let before = look_up(&mut node, Previous(get_region(&encode(b"cc"))), txn).region.unwrap();
    assert_eq!((untagged(before.id), decode(&before.end_key).unwrap()), (103, b"c".to_vec()));
    let none = look_up(&mut node, Previous(get_region(&encode(b""))), txn);
    assert_eq!((none.header.unwrap().error, none.region), (None, None));
    // Newer clients use the empty key for the start of the key space.
    let first = look_up(&mut node, get_region(b""), memcomparable()).region.unwrap();
    assert_eq!(untagged(first.id), 101);
    // The limit counts only visible regions, and the scan stops at the end of the range.
    let limited = ranges(look_up(&mut node, scan(&encode(b"b"), &encode(b"d"), 2), txn));
    assert_eq!(limited.iter().map(|(id, ..)| *id).collect::<Vec<_>>(), [103, 105]);
    let end = ranges(look_up(&mut node, scan(&encode(b"b"), &encode(b"c"), 0), txn));
    assert_eq!(end.len(), 1);
    let range = |start: &[u8], end: &[u8]| pdpb::KeyRange {
        start_key: start.to_vec().into(),
        end_key: end.to_vec().into(),
    };
    let batch = pdpb::BatchScanRegionsRequest {
        ranges: vec![range(&encode(b"a"), &encode(b"b")), range(&encode(b"c"), b"")],
        contain_all_key_range: true,
        ..Default::default()
    };
    let found = pdpb::BatchScanRegionsResponse::from(look_up(&mut node, batch, txn));
    assert_eq!(found.header.unwrap().error, None);
    let ids: Vec<u64> =
        found.regions.into_iter().map(|it| untagged(it.region.unwrap().id)).collect();
    assert_eq!(ids, [102, 105, 106]);
}

#[test]
fn raw_clients_get_exact_boundaries_even_for_memcomparable_keys() {
    let mut node = with_boundaries(&mixed_boundaries());
    // Walk from region to region, as a scan does.
    let (mut key, mut encoding, mut seen) = (Vec::new(), new_connection(), Vec::new());
    loop {
        let lookup = Lookup::new(get_region(&key), encoding);
        encoding = lookup.encoding;
        let region = node.request(lookup).unwrap().region.unwrap();
        assert_eq!(region.start_key, key);
        seen.push(region.id);
        if region.end_key.is_empty() {
            break;
        }
        key = region.end_key.to_vec();
    }
    assert_eq!(seen, (100..=106).collect::<Vec<u64>>());
    assert_eq!(encoding, KeyEncoding::Plain);
    assert_eq!(ranges(look_up(&mut node, scan(b"", b"", 0), new_connection())).len(), 7);
    // A plain key always gets exact boundaries, even after memcomparable lookups.
    assert_eq!(memcomparable().with_evidence(b"k"), KeyEncoding::Plain);
    let by_id = pdpb::GetRegionByIdRequest { header: None, region_id: 105 };
    let mut start = |encoding| {
        node.request(Lookup { request: by_id, encoding }).unwrap().region.unwrap().start_key
    };
    assert_eq!(start(KeyEncoding::Plain), &b"c\0"[..]);
    assert_eq!(start(memcomparable()), encode(b"c"), "the boundary must be decodable");
}

#[test]
fn a_route_is_tagged_if_a_wrong_guess_of_the_key_encoding_could_go_unnoticed() {
    let encoding_with_suffix = [encode(b"e"), b"x".to_vec()].concat();
    let mut node =
        with_boundaries(&[b"a".to_vec(), encode(b"b"), encode(b"c"), encoding_with_suffix]);
    let new = EncodingHints { connection: 5, ..EncodingHints::default() };
    let (raw, mixed) = (
        EncodingHints { raw: true, ..new },
        EncodingHints { raw: true, decodes_boundaries: true, ..new },
    );
    let rounded = Some(RouteTag::Rounded { connection: 5 });
    for (hints, key, region, tag) in [
        (new, encode(b"a"), 101, rounded),
        (mixed, encode(b"a"), 101, rounded),
        (new, encode(b"b"), 102, None),
        (mixed, b"aa".to_vec(), 101, None),
        (raw, encode(b"a"), 101, None),
        (raw, encode(b"c"), 103, Some(RouteTag::Exact)),
        (raw, b"d".to_vec(), 103, None),
    ] {
        let found =
            look_up(&mut node, get_region(&key), KeyEncoding::Guessed(hints)).region.unwrap();
        assert_eq!(RouteTag::detach(found.id), (region.into(), tag), "{hints:?}, {key:?}");
        if tag.is_some() {
            let request = pdpb::GetRegionByIdRequest { header: None, region_id: found.id };
            let again =
                node.request(Lookup { request, encoding: KeyEncoding::Guessed(hints) }).unwrap();
            assert_eq!(again.region, Some(found));
        }
    }
}

#[test]
fn a_batch_scan_with_a_limit_skips_no_region() {
    let mut node = with_boundaries(&[b"c".to_vec(), b"d".to_vec(), b"e".to_vec()]);
    // The first two ranges share r100.
    let ranges = [("a", "aa"), ("b", "dd"), ("e", "f")]
        .map(|(start, end)| pdpb::KeyRange { start_key: start.into(), end_key: end.into() });
    for limit in 1..=4 {
        let batch = pdpb::BatchScanRegionsRequest {
            ranges: ranges.to_vec(),
            limit,
            contain_all_key_range: true,
            ..Default::default()
        };
        let found =
            pdpb::BatchScanRegionsResponse::from(look_up(&mut node, batch, KeyEncoding::Plain));
        let ids: Vec<u64> = found.regions.into_iter().map(|it| it.region.unwrap().id).collect();
        assert_eq!(ids, [100, 101, 102, 103][..limit as usize]);
    }
}
