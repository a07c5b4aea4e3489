//! The gRPC services of the change feed.
//!
//! * [`source`]: reads from the regions that this store leads, for the SDK.
//! * [`gateway`]: the merged feed of the whole cluster, for clients in other languages.
//! * [`read_ahead`]: limits the memory of those feeds; [`body`]: encodes their responses.

mod body;
mod gateway;
mod read_ahead;
mod source;

use quorate_proto::KeyRange;
use quorate_proto::access::{AccessDenial, AccessRole};
use quorate_server::listen::LivePermissions;
use tonic::Status;

pub(crate) use self::gateway::FeedGateway;
pub(crate) use self::source::FeedSourceService;

/// Maximum bytes of MVCC records that one read scans. Scanning them takes tens of milliseconds.
pub(super) const SCAN_BYTES: usize = 8 << 20;

/// Checks that the caller may currently read all keys of `range`.
fn authorize(permissions: &mut LivePermissions, range: &KeyRange) -> Result<(), Status> {
    match permissions.current().check_range(AccessRole::Read, &range.start, &range.end) {
        Ok(()) => Ok(()),
        Err(denial @ AccessDenial::Pending) => Err(Status::unavailable(denial.to_string())),
        Err(denial) => {
            permissions.caller.security().record_denial(&permissions.caller, &denial);
            Err(Status::permission_denied(denial.to_string()))
        }
    }
}
