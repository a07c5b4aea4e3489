//! Writes and recognises the error reasons that travel only as text.
//!
//! TiKV's protocol and the SDK's `Error`, whose variants applications match, have no field for
//! these causes, so a receiver must read the message. Other code neither writes nor searches for
//! their words. [`classify`] must accept what servers of 0.1.8 send, and the writers must keep the
//! words that its clients search for. The tests pin both.

#[cfg(test)]
#[path = "reason_tests.rs"]
mod tests;

use crate::access::AccessDenial;
use crate::version::{FLOOR_RELEASE, FLOOR_VERSION};
use crate::wire::placement::Quota;
use crate::{RegionId, StoreId, Tso, key};
use crate::{phrase, quota};

/// A cause that a reason reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The caller lacks a permission. [`AccessDenial`] writes this reason.
    PermissionDenied,
    /// See [`FORKED`].
    Forked,
    /// See [`pessimistic_lock_not_found`].
    PessimisticLockNotFound,
    /// See [`rolled_back`].
    RolledBack,
    /// See [`too_old`].
    TooOld {
        /// The region's GC safe point.
        safe_point: Tso,
    },
    /// See [`store_removed`].
    StoreRemoved,
    /// See [`disk_full`].
    DiskFull,
    /// See [`quota_exceeded`].
    QuotaExceeded,
    /// See [`cluster_below_floor`].
    VersionTooLow,
}

/// The start of the reason for a position in a history that the cluster no longer has.
pub const FORKED: &str = "the history has forked: the position belongs to another cluster, or the \
    cluster has since been restored from a copy or had its placement rebuilt";
/// TiKV's wording.
const LOCK_NOT_FOUND: &str = "pessimistic lock not found";
const ROLLED_BACK: &str = " was rolled back on key ";
const TOO_OLD: &str = " is too old: versions up to ";
const STORE_REMOVED: &str = " was removed from this cluster and its replicas were replaced";
const CHECK_COMMAND: &str = "`quorate region check ";
const MAJORITY_OF: &str = "found that a majority of the replicas of ";
const DISK_FULL: &str = "disk full";
const QUOTA_EXCEEDED: &str = "quota exceeded: ";
const RAISE_VERSION: &str = "`quorate settings set cluster_version=";
/// How 0.1.8 refuses a feature without naming the command that raises the version.
const NEEDS_VERSION: &str = "needs cluster_version ";

/// Returns the cause that a reason reports, if it is one of [`Cause`].
pub fn classify(reason: &str) -> Option<Cause> {
    let safe_point = || reason.split_once(TOO_OLD)?.1.split(' ').next()?.parse().ok().map(Tso);
    let mut version_marks = [RAISE_VERSION, NEEDS_VERSION].into_iter();
    // Prefixes come first, because the rest of those reasons may quote a key or a caller's name.
    if AccessDenial::is_denial_message(reason) {
        Some(Cause::PermissionDenied)
    } else if reason.starts_with(QUOTA_EXCEEDED) {
        Some(Cause::QuotaExceeded)
    } else if reason.starts_with(FORKED) {
        Some(Cause::Forked)
    } else if reason.starts_with(LOCK_NOT_FOUND) {
        Some(Cause::PessimisticLockNotFound)
    } else if reason.contains(ROLLED_BACK) {
        Some(Cause::RolledBack)
    } else if let Some(safe_point) = safe_point() {
        Some(Cause::TooOld { safe_point })
    } else if reason.contains(STORE_REMOVED) {
        Some(Cause::StoreRemoved)
    } else if reason.contains(DISK_FULL) {
        Some(Cause::DiskFull)
    } else {
        version_marks.any(|mark| reason.contains(mark)).then_some(Cause::VersionTooLow)
    }
}

/// Returns the reason for a pessimistic transaction that has lost its lock on `key`.
pub fn pessimistic_lock_not_found(start_ts: Tso, key: &[u8]) -> String {
    let key = key::display(key);
    format!("{LOCK_NOT_FOUND}: transaction {start_ts} lost its lock on {key}; run it again")
}

/// Returns the reason for a lock request that finds its transaction's rollback record on `key`.
pub fn rolled_back(start_ts: Tso, key: &[u8]) -> String {
    format!("transaction {start_ts}{ROLLED_BACK}{}", key::display(key))
}

/// Returns the reason for a timestamp behind a region's GC safe point.
pub fn too_old(ts: Tso, safe_point: Tso) -> String {
    format!(
        "timestamp {ts}{TOO_OLD}{safe_point} are collected; begin a new transaction, or raise \
         gc.retention_ms"
    )
}

/// Returns the reason why a store that has left the cluster cannot join it again.
pub fn store_removed(store: StoreId) -> String {
    format!(
        "{store}{STORE_REMOVED}, so its data is stale: start the store with an empty data \
         directory to get a new id"
    )
}

/// Returns the reason for a write to a region that has replicas on full disks.
pub fn disk_full(region: RegionId, full: &[StoreId]) -> String {
    let stores = full.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    format!("{DISK_FULL} on {stores}: {region} accepts only reads and deletes")
}

/// Returns the SDK's reason for a `disk_full` region error. Quorate's stores already name the cause
/// in `reported`; other servers may not.
pub fn disk_full_with_advice(reported: &str) -> String {
    let advice = "free space or add a store";
    if reported.starts_with(DISK_FULL) {
        format!("{reported}; {advice}")
    } else {
        format!("{DISK_FULL}: {reported}; {advice}")
    }
}

/// Returns the reason for a write to the keys of an exceeded quota.
pub fn quota_exceeded(exceeded: &Quota) -> String {
    format!(
        "{QUOTA_EXCEEDED}{} has reached its limit of {}; {}",
        quota::describe(&quota::keys(exceeded)),
        phrase::size(exceeded.limit_bytes),
        quota::advice(exceeded)
    )
}

/// Refuses the data requests of a client whose cluster serves below [`FLOOR_VERSION`]. `found`
/// states the evidence.
pub fn cluster_below_floor(found: &str) -> String {
    format!(
        "this client needs cluster version {FLOOR_VERSION}, but {found}: upgrade all servers to \
         {FLOOR_RELEASE} and run {RAISE_VERSION}{FLOOR_VERSION}`, or stop all of them and start \
         them on the client's release"
    )
}

/// Returns the event of a replica whose group has no majority. Unless placement has recorded that,
/// it is an alert, in the words of releases up to 0.1.5.
pub fn replicas_differ(group: &str, index: u64, is_recorded: bool) -> String {
    let command = match is_recorded {
        true => "`quorate region repair --help`".to_owned(),
        false => format!("{CHECK_COMMAND}{group}`"),
    };
    format!(
        "found that the replicas of {group} differ at index {index} without a majority; nothing is \
         rebuilt: see {command}"
    )
}

/// Returns the event that ends [`replicas_differ`].
pub fn replicas_agree(group: &str) -> String {
    format!("{MAJORITY_OF}{group} agrees again")
}

/// Returns the region whose alert [`replicas_differ`] raises or [`replicas_agree`] ends.
pub fn alerted_region(event: &str) -> Option<RegionId> {
    let (_, rest) = event.split_once(CHECK_COMMAND).or_else(|| event.split_once(MAJORITY_OF))?;
    rest.strip_prefix('r')?.split(['`', ' ']).next()?.parse().ok().map(RegionId)
}
