//! Checks that a client routed its request with region boundaries in the right key encoding, and
//! converts boundaries to that encoding.
//!
//! Transactional and API V2 clients decode boundaries, so they need them *rounded* up to valid
//! memcomparable keys. Raw API V1 clients need them exact. Placement sometimes has to guess the
//! kind of client, and records its guess in the region id as a [`RouteTag`]. A store always knows
//! the kind from the request. If the tag is wrong, it returns `epoch_not_match` with the right
//! boundaries, before anything is read or written (`docs/design/routing.md#key-encodings`).

use quorate_proto::route::RouteTag;
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::{errorpb, metapb};
use quorate_proto::{KeyRange, memcomparable};

use super::keyspace::API_V2;

/// If the raw API V1 request `cmd` was routed with rounded boundaries, returns the id of the
/// client's connection to placement. Placement must be notified of its wrong guess, because some
/// clients take routes only from placement and not from region errors.
pub fn connection_with_wrong_encoding(cmd: &RequestCmd) -> Option<u32> {
    let context = raw_context(cmd).filter(|context| context.api_version != API_V2)?;
    match RouteTag::detach(context.region_id).1? {
        RouteTag::Rounded { connection } => (connection != 0).then_some(connection),
        RouteTag::Exact => None,
    }
}

/// Returns true for a raw API V2 request. Its response must pass through [`round_raw_error`].
pub fn is_raw_v2(cmd: &RequestCmd) -> bool {
    raw_context(cmd).is_some_and(|context| context.api_version == API_V2)
}

/// Returns the context of a raw request that TiKV's clients send.
fn raw_context(cmd: &RequestCmd) -> Option<&Context> {
    match cmd {
        RequestCmd::RawGet(req) => req.context.as_ref(),
        RequestCmd::RawBatchGet(req) => req.context.as_ref(),
        RequestCmd::RawPut(req) => req.context.as_ref(),
        RequestCmd::RawBatchPut(req) => req.context.as_ref(),
        RequestCmd::RawDelete(req) => req.context.as_ref(),
        RequestCmd::RawBatchDelete(req) => req.context.as_ref(),
        RequestCmd::RawDeleteRange(req) => req.context.as_ref(),
        RequestCmd::RawScan(req) => req.context.as_ref(),
        RequestCmd::RawBatchScan(req) => req.context.as_ref(),
        RequestCmd::RawCas(req) => req.context.as_ref(),
        RequestCmd::RawGetKeyTtl(req) => req.context.as_ref(),
        RequestCmd::RawChecksum(req) => req.context.as_ref(),
        _ => None,
    }
}

/// Rounds the boundaries in the region error of a raw API V2 response.
pub fn round_raw_error(response: &mut ResponseCmd) {
    let error = match response {
        ResponseCmd::RawGet(it) => &mut it.region_error,
        ResponseCmd::RawBatchGet(it) => &mut it.region_error,
        ResponseCmd::RawPut(it) => &mut it.region_error,
        ResponseCmd::RawBatchPut(it) => &mut it.region_error,
        ResponseCmd::RawDelete(it) => &mut it.region_error,
        ResponseCmd::RawBatchDelete(it) => &mut it.region_error,
        ResponseCmd::RawDeleteRange(it) => &mut it.region_error,
        ResponseCmd::RawScan(it) => &mut it.region_error,
        ResponseCmd::RawBatchScan(it) => &mut it.region_error,
        ResponseCmd::RawCas(it) => &mut it.region_error,
        ResponseCmd::RawGetKeyTtl(it) => &mut it.region_error,
        ResponseCmd::RawChecksum(it) => &mut it.region_error,
        _ => return,
    };
    *error = error.take().map(round_boundaries);
}

/// Rounds the boundaries in a region error for a client that decodes them.
pub(super) fn round_boundaries(mut error: Box<errorpb::Error>) -> Box<errorpb::Error> {
    if let Some(changed) = &mut error.epoch_not_match {
        round_regions(&mut changed.current_regions);
    }
    if let Some(outside) = &mut error.key_not_in_region {
        outside.start_key = memcomparable::up(&outside.start_key).into();
        outside.end_key = memcomparable::up(&outside.end_key).into();
    }
    error
}

/// Rounds the boundaries of regions, and removes regions that can hold no memcomparable key.
pub(super) fn round_regions(regions: &mut Vec<metapb::Region>) {
    regions.retain_mut(|region| {
        let range = KeyRange::new(region.start_key.clone(), region.end_key.clone());
        let Some(range) = memcomparable::round(&range) else { return false };
        (region.start_key, region.end_key) = (range.start, range.end);
        true
    });
}
