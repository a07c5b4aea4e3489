//! Authorization of service safe points (*holds*), which delay MVCC garbage collection.
//!
//! The `write` role on all keys allows any hold. The `read` role on all keys allows only what a
//! backup needs: a hold that expires unless renewed, with the caller's name in its service name. A
//! reader can therefore neither advance the safe point nor release a writer's hold.

use std::time::Duration;

use super::{AccessDenial, AccessRole, Permissions, Requirement};
use crate::wire::pdpb::UpdateServiceGcSafePointRequest;

/// The prefix of the service name under which a backup holds the safe point.
pub const BACKUP_SERVICE: &str = "backup ";
/// How long a backup's hold lasts without renewal.
pub const BACKUP_HOLD: Duration = Duration::from_secs(20 * 60);
/// Maximum characters of the caller's name in a service name, which placement limits to 256 bytes.
const NAME_CHARS: usize = 48;

/// Authorizes a request to set a service safe point. If the caller has only the `read` role, its
/// name is appended to the service name.
///
/// # Errors
/// The caller lacks the role for this hold.
pub fn authorize_hold(
    permissions: &Permissions,
    request: &mut UpdateServiceGcSafePointRequest,
) -> Result<(), AccessDenial> {
    let is_backup = request.service_id.starts_with(BACKUP_SERVICE.as_bytes())
        && request.ttl <= BACKUP_HOLD.as_secs().cast_signed();
    if !is_backup || permissions.has(AccessRole::Write) {
        return permissions.check(Requirement::WriteAll);
    }
    permissions.check_range(AccessRole::Read, b"", b"")?;
    let name: String = permissions.principal.to_string().chars().take(NAME_CHARS).collect();
    request.service_id = [&request.service_id[..], b" by ", name.as_bytes()].concat().into();
    Ok(())
}
