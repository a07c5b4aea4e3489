//! TiKV's API V2, in which a key begins with its mode (`r` or `x`) and its keyspace.
//!
//! A store treats those bytes as part of the key. The only difference from V1 is that clients route
//! raw keys by their memcomparable form, so raw keys are stored in that form.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::{Context, TxnContext, UnsafeDestroyRangeRequest};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{KeyRange, memcomparable};

use super::read::ReadOp;
use super::write::{RawPair, RawWrite};
use crate::core::execution::read::{AdmittedRead, RawScan, ReadError, ReadMode, ReadPath};
use crate::core::execution::result::{RequestFailure, RequestOutput};

/// The value of `api_version` for V2 in a request's context.
pub(super) const API_V2: u32 = 2;
/// Bytes of mode and keyspace id at the start of a key.
pub(super) const KEYSPACE_BYTES: usize = 4;

/// Rejects API versions other than V1 and V2.
pub(crate) fn check_version(api_version: u32) -> Result<(), RequestFailure> {
    match api_version {
        0 | API_V2 => Ok(()),
        other => Err(RequestFailure::Invalid(format!(
            "api_version {other} is not supported: use API V1 (0) or V2 (2)"
        ))),
    }
}

/// Normalizes the ranges of an API V2 request: an end at the start of the next keyspace is replaced
/// by the end of the request's own keyspace prefix.
///
/// The two differ if the keyspace id ends in `ff`: clients end keyspace `r 00 00 ff` at
/// `r 00 01 00`, but its prefix ends at `r 00 01`. No keyspace has a key in between, but a role
/// grant on the prefix does not cover that gap, so the request would be denied.
pub(super) fn clamp_ranges(cmd: &mut RequestCmd) {
    let is_v2 = |api_version: Option<u32>| api_version == Some(API_V2);
    let raw = |context: Option<Context>| is_v2(context.map(|it| it.api_version));
    let txn = |context: &Option<TxnContext>| is_v2(context.as_ref().map(|it| it.api_version));
    match cmd {
        RequestCmd::RawScan(req) if raw(req.context) => clamp(&mut req.start_key, &mut req.end_key),
        RequestCmd::RawDeleteRange(req) if raw(req.context) => {
            clamp(&mut req.start_key, &mut req.end_key);
        }
        RequestCmd::RawBatchScan(req) if raw(req.context) => {
            req.ranges.iter_mut().for_each(|it| clamp(&mut it.start_key, &mut it.end_key));
        }
        RequestCmd::RawChecksum(req) if raw(req.context) => {
            req.ranges.iter_mut().for_each(|it| clamp(&mut it.start_key, &mut it.end_key));
        }
        RequestCmd::Scan(req) if txn(&req.context) => clamp(&mut req.start_key, &mut req.end_key),
        RequestCmd::ScanLock(req) if txn(&req.context) => {
            clamp(&mut req.start_key, &mut req.end_key)
        }
        RequestCmd::DeleteRange(req) if txn(&req.context) => {
            clamp(&mut req.start_key, &mut req.end_key);
        }
        _ => {}
    }
}

/// Does the same as [`clamp_ranges`] for `UnsafeDestroyRange`, which is not a batch command.
pub(crate) fn clamp_destroyed_range(req: &mut UnsafeDestroyRangeRequest) {
    if req.context.as_ref().is_some_and(|context| context.api_version == API_V2) {
        clamp(&mut req.start_key, &mut req.end_key);
    }
}

/// Clamps the upper bound, which is the first one in a reverse scan.
fn clamp(first: &mut Bytes, second: &mut Bytes) {
    let (lower, upper) = if first <= second { (first, second) } else { (second, first) };
    let Some(prefix) = lower.get(..KEYSPACE_BYTES) else { return };
    let end = KeyRange::with_prefix(prefix).end;
    let padding = upper.strip_prefix(&end[..]).filter(|_| upper.len() == KEYSPACE_BYTES);
    if !end.is_empty() && padding.is_some_and(|bytes| bytes.iter().all(|byte| *byte == 0)) {
        *upper = end;
    }
}

/// Returns the write with its keys in their stored form, for a region with the given range.
pub(super) fn stored_write(write: &RawWrite, region: &KeyRange) -> RawWrite {
    let encode_pair =
        |pair: &RawPair| RawPair { key: encoded(&pair.key), value: pair.value.clone(), ..*pair };
    match write {
        RawWrite::Put(pair) => RawWrite::Put(encode_pair(pair)),
        RawWrite::BatchPut(pairs) => RawWrite::BatchPut(pairs.iter().map(encode_pair).collect()),
        RawWrite::CompareAndSwap(pair, expected) => {
            RawWrite::CompareAndSwap(encode_pair(pair), expected.clone())
        }
        RawWrite::CompareAndDelete(key, expected) => {
            RawWrite::CompareAndDelete(encoded(key), expected.clone())
        }
        RawWrite::Increment { key, by, ttl } => {
            RawWrite::Increment { key: encoded(key), by: *by, ttl: *ttl }
        }
        RawWrite::Subscribe(..) => unreachable!("watches are refused in API V2"),
        RawWrite::Delete(key) => RawWrite::Delete(encoded(key)),
        RawWrite::BatchDelete(keys) => RawWrite::BatchDelete(keys.iter().map(encoded).collect()),
        RawWrite::DeleteRange(start, end) => {
            RawWrite::DeleteRange(encoded(start), encode_bound(end, region))
        }
    }
}

/// Runs [`ReadOp::execute`], converting keys between the client's form and the stored form.
pub(super) fn execute(
    op: &ReadOp,
    reads: &ReadPath,
    permit: &AdmittedRead,
    mode: ReadMode,
) -> Result<RequestOutput, ReadError> {
    let Some(stored) = stored_read(op, permit.range()) else {
        return op.execute(reads, permit, mode);
    };
    let mut found = stored.execute(reads, permit, mode)?;
    decode_keys(&mut found);
    Ok(found)
}

/// Returns a raw read with its keys in their stored form, or `None` for any other read.
pub(super) fn stored_read(op: &ReadOp, region: &KeyRange) -> Option<ReadOp> {
    let encode_scan = |scan: &RawScan| RawScan {
        start: encode_bound(&scan.start, region),
        end: encode_bound(&scan.end, region),
        ..*scan
    };
    Some(match op {
        ReadOp::Get(key) => ReadOp::Get(encoded(key)),
        ReadOp::BatchGet(keys) => ReadOp::BatchGet(keys.iter().map(encoded).collect()),
        ReadOp::Scan(scan) => ReadOp::Scan(encode_scan(scan)),
        ReadOp::ExpiryScan(scan) => ReadOp::ExpiryScan(encode_scan(scan)),
        ReadOp::BatchScan(scans) => ReadOp::BatchScan(scans.iter().map(encode_scan).collect()),
        ReadOp::Ttl(key) => ReadOp::Ttl(encoded(key)),
        ReadOp::Checksum { ranges, with_hash, .. } => {
            let ranges = ranges
                .iter()
                .map(|range| KeyRange::new(encoded(&range.start), encoded(&range.end)));
            ReadOp::Checksum { ranges: ranges.collect(), is_v2: true, with_hash: *with_hash }
        }
        ReadOp::Transactional(_) | ReadOp::Operation(_) | ReadOp::Locks(_) => return None,
    })
}

/// Converts the keys of raw pairs from their stored form to the client's.
pub(super) fn decode_keys(found: &mut RequestOutput) {
    if let RequestOutput::Pairs(pairs) = found {
        for pair in pairs {
            // A key that a V1 client wrote into this range is returned unchanged.
            if let Ok(plain) = memcomparable::decode(&pair.key) {
                pair.key = plain.into();
            }
        }
    }
}

/// Encodes a key. The empty key stays empty: it is either rejected or means no bound.
fn encoded(key: &Bytes) -> Bytes {
    if key.is_empty() { Bytes::new() } else { memcomparable::encode(key).into() }
}

/// Encodes a range bound. Clients see the region's end rounded up to a valid memcomparable key,
/// outside the region, so that value is mapped back to the real end.
fn encode_bound(key: &Bytes, region: &KeyRange) -> Bytes {
    let encoded_key = encoded(key);
    if encoded_key == memcomparable::up(&region.end) { region.end.clone() } else { encoded_key }
}
