//! The tag in a request's region id, which names the key encoding of the boundaries that the client
//! routed with (`docs/design/routing.md#key-encodings`).

use quorate_proto::route::RouteTag;
use quorate_proto::wire::kvrpcpb::Context;

/// Removes the tag from the region id. `is_memcomparable` is true if the request's keys are stored
/// in their memcomparable form.
///
/// If the tag does not match the request, the epoch is removed too. A missing epoch counts as
/// version 0, which no region has, so the epoch check then fails with `epoch_not_match`.
pub(in crate::core) fn resolve(context: Context, is_memcomparable: bool) -> Context {
    let (region, tag) = RouteTag::detach(context.region_id);
    let fits = match tag {
        None => return context,
        Some(RouteTag::Rounded { .. }) => is_memcomparable,
        Some(RouteTag::Exact) => !is_memcomparable,
    };
    Context { region_id: region.0, region_epoch: context.region_epoch.filter(|_| fits), ..context }
}
