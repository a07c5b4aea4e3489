//! Forward scans without an end key (*open scans*), by callers who may read only some prefixes.
//!
//! The Java client never sends the end of a scan: it drops the extra rows itself. Such a scan must
//! start at a readable key, and returns the readable keys of the region from there on. It skips the
//! gaps between the caller's prefixes instead of ending at the first gap, because after a response
//! with fewer rows than the limit, clients assume that the region has no more rows. A scan with an
//! explicit end outside the prefix is denied.

use bytes::Bytes;
use quorate_proto::access::Permissions;
use quorate_proto::limits::MAX_READ_BYTES;
use quorate_proto::wire::kvrpcpb::KvPair;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, memcomparable};

use super::ReadRequest;
use super::keyspace::{API_V2, KEYSPACE_BYTES};
use super::read::ReadOp;
use crate::core::execution::read::{AdmittedRead, ReadError, TxnRead};
use crate::core::execution::result::RequestOutput;
use crate::core::format::region_error::RegionError;

/// Limits an open scan to the readable range that it starts in. Returns all readable ranges of the
/// original scan, for [`ReadRequest::extend_to`], or an empty vector for any other request.
pub(super) fn restrict_to_readable(
    cmd: &mut RequestCmd,
    permissions: &Permissions,
) -> Vec<KeyRange> {
    let (api_version, start, end) = match cmd {
        RequestCmd::RawScan(req) if !req.reverse => {
            (req.context.map(|it| it.api_version), &req.start_key, &mut req.end_key)
        }
        RequestCmd::Scan(req) if !req.reverse && req.page.is_none() => {
            (req.context.as_ref().map(|it| it.api_version), &req.start_key, &mut req.end_key)
        }
        _ => return Vec::new(),
    };
    // Clients of API V2 replace a missing end by that of the keyspace.
    let is_open = match api_version {
        Some(API_V2) => {
            start.get(..KEYSPACE_BYTES).is_some_and(|id| KeyRange::with_prefix(id).end == *end)
        }
        Some(_) | None => end.is_empty(),
    };
    if !is_open || !permissions.readable().iter().any(|range| range.contains(start)) {
        return Vec::new();
    }
    let scanned = KeyRange::new(start.clone(), end.clone());
    let ranges: Vec<_> =
        permissions.readable().iter().filter_map(|it| it.intersection(&scanned)).collect();
    if let Some(first) = ranges.first() {
        *end = first.end.clone();
    }
    ranges
}

impl ReadRequest {
    /// Lets a scan continue in the other ranges that [`restrict_to_readable`] returned.
    pub(super) fn extend_to(&mut self, ranges: Vec<KeyRange>) {
        let [_, .., last] = &ranges[..] else { return };
        // The check for in-memory locks (which the leader makes for a follower read) uses the
        // scan's start and end, so those must span all ranges.
        if let Some((_, end, _)) = scan_fields(&mut self.op) {
            *end = last.end.clone();
            self.readable = ranges.into();
        }
    }

    /// Scans the readable ranges in order with `execute`, up to the limit or the end of the region.
    pub(super) fn scan_readable(
        &self,
        permit: &AdmittedRead,
        execute: impl Fn(&ReadOp) -> Result<RequestOutput, ReadError>,
    ) -> Result<RequestOutput, ReadError> {
        let is_encoded =
            self.context.api_version == API_V2 || matches!(self.op, ReadOp::Transactional(_));
        let is_in_region = |key: &Bytes| match is_encoded {
            true => permit.range().contains(&memcomparable::encode(key)),
            false => permit.range().contains(key),
        };
        let (mut op, mut rows) = (self.op.clone(), Vec::new());
        let (mut output, mut bytes, mut previous_row_count) = (RequestOutput::Done, 0, 0);
        for (index, range) in self.readable.iter().enumerate() {
            let Some((start, end, limit)) = scan_fields(&mut op) else { break };
            *limit -= previous_row_count;
            if index > 0 && (*limit == 0 || !is_in_region(&range.start)) {
                break;
            }
            (*start, *end) = (range.start.clone(), range.end.clone());
            output = execute(&op)?;
            let Some(found) = rows_of(&mut output) else { return Ok(output) };
            bytes += found.iter().map(prost::Message::encoded_len).sum::<usize>();
            if !rows.is_empty() && !found.is_empty() && bytes > MAX_READ_BYTES {
                let (region, limit) = (permit.region(), MAX_READ_BYTES);
                return Err(RegionError::ResponseTooLarge { region, limit }.into());
            }
            previous_row_count = found.len() as u32;
            rows.append(found);
        }
        if let Some(last) = rows_of(&mut output) {
            *last = rows;
        }
        Ok(output)
    }
}

/// Returns the start, the end and the limit of a scan.
fn scan_fields(op: &mut ReadOp) -> Option<(&mut Bytes, &mut Bytes, &mut u32)> {
    match op {
        ReadOp::Scan(scan) | ReadOp::ExpiryScan(scan) => {
            Some((&mut scan.start, &mut scan.end, &mut scan.limit))
        }
        ReadOp::Transactional(TxnRead::Scan(_, req)) => {
            Some((&mut req.start_key, &mut req.end_key, &mut req.limit))
        }
        _ => None,
    }
}

/// Returns the rows of a scan, unless it has failed as a whole.
fn rows_of(output: &mut RequestOutput) -> Option<&mut Vec<KvPair>> {
    match output {
        RequestOutput::Pairs(pairs) => Some(pairs),
        RequestOutput::Wire(response) => match &mut **response {
            ResponseCmd::Scan(scanned) if scanned.error.is_none() => Some(&mut scanned.pairs),
            _ => None,
        },
        RequestOutput::Done | RequestOutput::Value(_) => None,
    }
}
