//! Tests of raw reads: the epoch and lease checks before a read (*admission*), its results, and the
//! recheck after it (*confirmation*), which can invalidate a result.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::limits::{MAX_READ_BYTES, MAX_SCAN_LIMIT, MAX_VALUE_BYTES};
use quorate_proto::wire::kvrpcpb::{Context, KeyRange, KvPair, RawBatchScanRequest};
use quorate_proto::{PeerId, RegionId, Term};
use quorate_store::core::format::command::put_all;
use quorate_store::core::{
    AdmittedRead, ConfirmError, RawScan, ReadAdmission, ReadError, ReadMode, RegionError,
};

use super::world::{World, child, context, peer, region, stamp};

const NOW: Instant = Instant::from_millis(1_000);
const SOON: Instant = Instant::from_millis(1_100);
const LATE: Instant = Instant::from_millis(1_500);

/// Returns a store that leads `r1` (below `m`) and `r2` (from `m`), with leases until 1.4 s.
fn world() -> World {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    for key in ["a", "b", "c", "d"] {
        world.put(1, key, &key.repeat(3));
    }
    world.put(2, "x", "xxx");
    for id in [1, 2] {
        world.lead(id);
        let view = Arc::clone(world.local(id).view());
        view.grant(Instant::from_millis(1_400), Instant::from_millis(1_300));
    }
    world
}

fn lease(world: &World, id: u64) -> AdmittedRead {
    match world.read_path().admit(&context(&world.region(id)), NOW).unwrap() {
        ReadAdmission::Lease(permit) => permit,
        ReadAdmission::NeedsIndex(region) => panic!("{region} should have a lease"),
    }
}

fn refusal<T: std::fmt::Debug>(result: Result<T, ReadError>) -> RegionError {
    match result.unwrap_err() {
        ReadError::Region(error) => error,
        ReadError::Engine(error) => panic!("{error}"),
        must_wait @ (ReadError::CommitPending | ReadError::Expiring) => panic!("{must_wait}"),
    }
}

#[test]
fn a_leader_with_a_lease_reads_at_once() {
    let world = world();
    let reads = world.read_path();
    let permit = lease(&world, 1);
    assert_eq!(reads.get(&permit, b"a", ReadMode::Blocking).unwrap().unwrap(), "aaa");
    assert_eq!(reads.get(&permit, b"e", ReadMode::Blocking).unwrap(), None);
    assert_eq!(reads.confirm(&permit, SOON), Ok(()));
    assert!(!permit.should_renew_lease());
    let outside = refusal(reads.get(&permit, b"x", ReadMode::Blocking));
    assert!(matches!(outside, RegionError::KeyNotInRegion { .. }));
    assert_eq!(world.local(1).stats().read_keys(), 2);
}

#[test]
fn only_one_reader_requests_a_lease_renewal() {
    let world = world();
    let context = context(&world.region(1));
    let renew = |now| match world.read_path().admit(&context, now).unwrap() {
        ReadAdmission::Lease(permit) => permit.should_renew_lease(),
        ReadAdmission::NeedsIndex(_) => panic!("the lease should still be valid"),
    };
    let late = Instant::from_millis(1_350);
    assert_eq!([renew(NOW), renew(late), renew(late)], [false, true, false]);
}

#[test]
fn a_pause_between_admission_and_confirmation_voids_the_read() {
    let world = world();
    let permit = lease(&world, 1);
    let late = world.read_path().confirm(&permit, LATE);
    assert_eq!(late, Err(ConfirmError::NeedsIndex(RegionId(1))));
}

#[test]
fn a_revoked_and_regranted_lease_voids_the_read() {
    let world = world();
    let permit = lease(&world, 1);
    let local = world.local(1);
    local.view().revoke();
    local.view().grant(Instant::from_millis(9_000), Instant::from_millis(8_000));
    let confirmed = world.read_path().confirm(&permit, SOON);
    assert_eq!(confirmed, Err(ConfirmError::NeedsIndex(RegionId(1))));
}

#[test]
fn a_split_voids_lease_reads_and_read_index_reads() {
    let mut world = world();
    let reads = world.read_path();
    let context = context(&world.region(1));
    let permit = lease(&world, 1);
    let indexed = reads.admit_at_index(&context).unwrap();
    world.split(1, vec![child(3, "c")]);
    let current = vec![world.region(1), world.region(3)];
    let changed = RegionError::EpochNotMatch { current };
    assert_eq!(reads.confirm(&permit, SOON), Err(ConfirmError::Region(changed.clone())));
    assert_eq!(reads.confirm(&indexed, SOON), Err(ConfirmError::Region(changed.clone())));
    assert_eq!(reads.admit(&context, NOW).unwrap_err(), changed);
    assert_eq!(reads.admit_at_index(&context).unwrap_err(), changed);
}

#[test]
fn a_region_that_was_removed_voids_the_read() {
    let mut world = world();
    let reads = world.read_path();
    let permit = lease(&world, 1);
    world.applier.destroy(RegionId(1)).unwrap();
    let not_found = RegionError::RegionNotFound(RegionId(1));
    assert_eq!(reads.confirm(&permit, SOON), Err(ConfirmError::Region(not_found)));
}

#[test]
fn leader_without_a_lease_needs_read_index() {
    let world = world();
    let reads = world.read_path();
    let context = context(&world.region(1));
    let admission = reads.admit(&context, LATE).unwrap();
    assert!(matches!(admission, ReadAdmission::NeedsIndex(RegionId(1))));
    // Once the read index is applied locally, a leader change does not matter.
    let permit = reads.admit_at_index(&context).unwrap();
    world.local(1).view().set_leader(Term(7), Some(PeerId(12)));
    assert_eq!(reads.get(&permit, b"a", ReadMode::Blocking).unwrap().unwrap(), "aaa");
    assert_eq!(reads.confirm(&permit, LATE), Ok(()));
}

#[test]
fn follower_redirects_all_but_replica_reads() {
    let world = world();
    let reads = world.read_path();
    let local = world.local(1);
    local.view().set_leader(Term(7), Some(PeerId(12)));
    local.view().revoke();
    let plain = context(&world.region(1));
    let leader = Some(peer(1, 2));
    let refused = reads.admit(&plain, NOW).unwrap_err();
    assert_eq!(refused, RegionError::NotLeader { region: RegionId(1), leader });
    for replica_context in
        [Context { replica_read: true, ..plain }, Context { stale_read: true, ..plain }]
    {
        let admission = reads.admit(&replica_context, NOW).unwrap();
        assert!(matches!(admission, ReadAdmission::NeedsIndex(RegionId(1))));
    }
}

#[test]
fn batch_get_returns_only_existing_keys() {
    let world = world();
    let reads = world.read_path();
    let permit = lease(&world, 1);
    let keys = ["c", "e", "a", "c"].map(|key| Bytes::from_static(key.as_bytes()));
    let pairs = reads.batch_get(&permit, &keys, ReadMode::Blocking).unwrap();
    assert_eq!(format_pairs(&pairs), ["c=ccc", "a=aaa", "c=ccc"]);
    let outside =
        refusal(reads.batch_get(&permit, &[Bytes::from_static(b"z")], ReadMode::Blocking));
    assert!(matches!(outside, RegionError::KeyNotInRegion { .. }));
    let many = vec![Bytes::from_static(b"a"); 10_241];
    // TiKV's Rust client sends all keys of a region in one request.
    assert_eq!(reads.batch_get(&permit, &many, ReadMode::Blocking).unwrap().len(), many.len());
}

fn format_pairs(pairs: &[KvPair]) -> Vec<String> {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    pairs.iter().map(|pair| format!("{}={}", text(&pair.key), text(&pair.value))).collect()
}

fn forward(start: &str, end: &str, limit: u32) -> RawScan {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    RawScan { start: bytes(start), end: bytes(end), limit, key_only: false, reverse: false }
}

fn reverse(start: &str, end: &str, limit: u32) -> RawScan {
    RawScan { reverse: true, ..forward(start, end, limit) }
}

fn scan(world: &World, id: u64, scan: &RawScan) -> Result<Vec<String>, RegionError> {
    let permit = lease(world, id);
    match world.read_path().scan(&permit, scan, ReadMode::Blocking) {
        Ok(pairs) => Ok(format_pairs(&pairs)),
        Err(ReadError::Region(error)) => Err(error),
        Err(ReadError::Engine(error)) => panic!("{error}"),
        Err(must_wait @ (ReadError::CommitPending | ReadError::Expiring)) => panic!("{must_wait}"),
    }
}

#[test]
fn scans_end_with_their_region_their_range_or_their_limit() {
    let world = world();
    let keys = |id, request: &RawScan| {
        let rows = scan(&world, id, request).unwrap();
        rows.iter().map(|row| row[..1].to_owned()).collect::<String>()
    };
    assert_eq!(keys(1, &forward("", "", 100)), "abcd");
    assert_eq!(keys(1, &forward("b", "z", 100)), "bcd");
    assert_eq!(keys(1, &forward("b", "d", 100)), "bc");
    assert_eq!(keys(1, &forward("aa", "", 2)), "bc");
    assert_eq!(keys(1, &forward("b", "b", 100)), "");
    assert_eq!(keys(1, &forward("d", "b", 100)), "");
    assert_eq!(keys(1, &forward("", "", 0)), "");
    assert_eq!(keys(2, &forward("m", "", 100)), "x");
    // Reverse: from below the start down to the end, which is included.
    assert_eq!(keys(1, &reverse("m", "", 100)), "dcba");
    assert_eq!(keys(1, &reverse("d", "b", 100)), "cb");
    assert_eq!(keys(1, &reverse("dd", "", 2)), "dc");
    assert_eq!(keys(1, &reverse("b", "c", 100)), "");
    assert_eq!(keys(2, &reverse("", "", 100)), "x");
    assert_eq!(keys(2, &reverse("z", "a", 100)), "x");
    let keys_only = RawScan { key_only: true, ..forward("", "", 1) };
    assert_eq!(scan(&world, 1, &keys_only).unwrap(), ["a="]);
}

#[test]
fn a_scan_must_start_inside_its_region() {
    let world = world();
    for (id, outside) in [
        (1, forward("m", "", 9)),
        (2, forward("a", "", 9)),
        (1, reverse("", "", 9)),
        (1, reverse("n", "", 9)),
        (2, reverse("m", "", 9)),
    ] {
        let refused = scan(&world, id, &outside);
        assert!(
            matches!(refused, Err(RegionError::KeyNotInRegion { .. })),
            "{outside:?} gave {refused:?}"
        );
    }
    assert!(
        scan(&world, 1, &forward("", "", MAX_SCAN_LIMIT + 1)).is_ok(),
        "a larger limit is accepted, as in TiKV"
    );
}

#[test]
fn oversized_response_is_refused_and_never_truncated() {
    let mut world = world();
    let value = vec![b'v'; MAX_READ_BYTES / 4];
    for key in ["e", "f", "g", "h"] {
        let stamp = stamp(&world.region(1), 0);
        world.apply(1, put_all(stamp, &[(key, &value)]).unwrap());
    }
    let refused = scan(&world, 1, &forward("", "", 100)).unwrap_err();
    assert!(matches!(refused, RegionError::ResponseTooLarge { .. }));
    let wire = refused.to_wire();
    assert!(wire.raft_entry_too_large.is_some(), "expected an error that clients do not retry");
    assert!(wire.message.contains("request fewer keys"), "{}", wire.message);
    assert_eq!(scan(&world, 1, &forward("", "", 7)).unwrap().len(), 7);
    let keys_only = RawScan { key_only: true, ..forward("", "", 100) };
    assert_eq!(scan(&world, 1, &keys_only).unwrap().len(), 8);
    let keys = ["e", "f", "g", "h"].map(|key| Bytes::from_static(key.as_bytes()));
    let refused =
        refusal(world.read_path().batch_get(&lease(&world, 1), &keys, ReadMode::Blocking));
    assert!(matches!(refused, RegionError::ResponseTooLarge { .. }));
}

#[test]
fn get_scan_and_batch_get_return_the_largest_value_and_batch_get_keeps_duplicate_keys() {
    let mut world = world();
    let value = vec![b'v'; MAX_VALUE_BYTES];
    let stamp = stamp(&world.region(1), 0);
    world.apply(1, put_all(stamp, &[("e", &value)]).unwrap());
    let (reads, permit) = (world.read_path(), lease(&world, 1));
    assert_eq!(
        reads.get(&permit, b"e", ReadMode::Blocking).unwrap().unwrap().len(),
        MAX_VALUE_BYTES
    );
    assert_eq!(scan(&world, 1, &forward("e", "", 1)).unwrap().len(), 1);
    let key = |name: &'static str| Bytes::from_static(name.as_bytes());
    let found = reads.batch_get(&permit, &[key("e")], ReadMode::Blocking).unwrap();
    assert_eq!(found[0].value.len(), MAX_VALUE_BYTES);
    // More keys than one engine batch, including missing and duplicate ones.
    let request: Vec<Bytes> = ["a", "gone", "c", "a"].repeat(10).into_iter().map(key).collect();
    let found = reads.batch_get(&permit, &request, ReadMode::Blocking).unwrap();
    let keys: Vec<&[u8]> = found.iter().map(|pair| pair.key.as_ref()).collect();
    assert_eq!(keys, [&b"a"[..], b"c", b"a"].repeat(10));
    let refused = refusal(reads.batch_get(&permit, &vec![key("e"); 1_000], ReadMode::Blocking));
    assert!(matches!(refused, RegionError::ResponseTooLarge { .. }));
}

#[test]
fn batch_scan_concatenates_its_ranges() {
    let world = world();
    let range = |start: &str, end: &str| KeyRange {
        start_key: Bytes::copy_from_slice(start.as_bytes()),
        end_key: Bytes::copy_from_slice(end.as_bytes()),
    };
    // The second range has no end: it goes up to the third.
    let ranges = vec![range("c", "m"), range("a", ""), range("b", "d")];
    let each_limit = 2;
    let request = RawBatchScanRequest { ranges, each_limit, ..RawBatchScanRequest::default() };
    let scans = RawScan::batch(&request);
    let pairs =
        world.read_path().batch_scan(&lease(&world, 1), &scans, ReadMode::Blocking).unwrap();
    assert_eq!(format_pairs(&pairs), ["c=ccc", "d=ddd", "a=aaa", "b=bbb", "c=ccc"]);
    // If the next range starts at a lower key, it does not bound this one.
    let ranges = vec![range("c", ""), range("a", "b")];
    let request = RawBatchScanRequest { ranges, each_limit, ..RawBatchScanRequest::default() };
    let pairs = world
        .read_path()
        .batch_scan(&lease(&world, 1), &RawScan::batch(&request), ReadMode::Blocking)
        .unwrap();
    assert_eq!(format_pairs(&pairs), ["c=ccc", "d=ddd", "a=aaa"]);
    let ranges = vec![range("d", ""), range("b", "")];
    let mut request = RawBatchScanRequest { ranges, each_limit: 9, ..request };
    request.reverse = true;
    let pairs = world
        .read_path()
        .batch_scan(&lease(&world, 1), &RawScan::batch(&request), ReadMode::Blocking)
        .unwrap();
    assert_eq!(format_pairs(&pairs), ["c=ccc", "b=bbb", "a=aaa"]);
    let many = vec![forward("a", "b", 1); 10_241];
    let pairs = world.read_path().batch_scan(&lease(&world, 1), &many, ReadMode::Blocking);
    assert_eq!(pairs.unwrap().len(), many.len());
}
