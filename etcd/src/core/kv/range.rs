//! Evaluates the options of a range. It keeps only the pairs that can still be in the response.

use bytes::Bytes;

use super::view::{Keys, Scan, pair_bytes};
use crate::{
    core::{error::Result, layout::span, limits::Reservation},
    pb::{
        self,
        range_request::{SortOrder, SortTarget},
    },
};

/// The page size of a scan with a small limit whose filters may reject most pairs.
const FILTERED_PAGE: usize = 256;

/// Returns the response without a header. The caller has chosen `keys` by the request's revision.
pub(super) async fn evaluate(
    request: &pb::RangeRequest,
    keys: &dyn Keys,
    memory: &mut Reservation,
) -> Result<pb::RangeResponse> {
    let (target, order) = (request.sort_target(), request.sort_order());
    let limit = usize::try_from(request.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX);
    // One further pair shows whether there are more.
    let wanted = if request.count_only { 0 } else { limit.saturating_add(1) };
    let is_filtered = filters(request) != [(0, 0); 2];
    // Given a target without an order, etcd sorts only the first pairs by key.
    let stops_early = request.count_only
        || target == SortTarget::Key
        || (order == SortOrder::None && !is_filtered);
    let mut scan = Scan::all(!request.keys_only || target == SortTarget::Value);
    scan.reverse = target == SortTarget::Key && order == SortOrder::Descend;

    let mut rest = span(&request.key, &request.range_end);
    let (mut kvs, mut count) = (Vec::new(), 0);
    let (mut held, mut reserved) = (0, 0);
    while let Some(range) = rest.take() {
        if stops_early && kvs.len() >= wanted {
            count += keys.count(range).await?;
            break;
        }
        let room = if stops_early { wanted - kvs.len() } else { usize::MAX };
        scan.limit = if is_filtered { room.max(FILTERED_PAGE) } else { room };
        let page = keys.page(range, scan).await?;
        count += page.pairs.len() as i64;
        rest = page.rest;
        for pair in page.pairs.into_iter().filter(|pair| passes(request, pair)).take(room) {
            held += pair_bytes(&pair);
            kvs.push(pair);
        }
        if kvs.len() / 2 >= wanted {
            sort(request, &mut kvs);
            held -= kvs.drain(wanted..).map(|pair| pair_bytes(&pair)).sum::<usize>();
        }
        memory.grow(held.saturating_sub(reserved))?;
        reserved = reserved.max(held);
    }

    sort(request, &mut kvs);
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    for pair in kvs.iter_mut().filter(|_| request.keys_only) {
        pair.value = Bytes::new();
        // Unless it sorts by value, etcd answers from its index, which has no leases.
        pair.lease = if scan.with_values { pair.lease } else { 0 };
    }
    Ok(pb::RangeResponse { header: None, kvs, more, count })
}

/// Returns the bounds of the creation and the modification revision. Zero is no bound.
fn filters(request: &pb::RangeRequest) -> [(i64, i64); 2] {
    [
        (request.min_create_revision, request.max_create_revision),
        (request.min_mod_revision, request.max_mod_revision),
    ]
}

fn passes(request: &pb::RangeRequest, pair: &pb::KeyValue) -> bool {
    let mut checks = filters(request).into_iter().zip([pair.create_revision, pair.mod_revision]);
    checks.all(|((min, max), revision)| revision >= min && (max == 0 || revision <= max))
}

/// Sorts stably, so ties stay in key order.
fn sort(request: &pb::RangeRequest, pairs: &mut [pb::KeyValue]) {
    let (target, descends) = (request.sort_target(), request.sort_order() == SortOrder::Descend);
    pairs.sort_by(|a, b| {
        let (a, b) = if descends { (b, a) } else { (a, b) };
        match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    });
}
