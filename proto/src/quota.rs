//! The meaning of a quota's keys and of its limit, which placement, stores, gateways and commands
//! share.

use crate::{KeyRange, RangeSet, key};

use crate::keys::Scope;
use crate::wire::placement::{Quota, QuotaKeys, QuotaUsage};

/// The size that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// The newest versions of the keys that exist.
    Live,
    /// All records, with old versions, deletion markers, locks and rollback records.
    Stored,
}

/// Returns the size that a quota limits.
pub fn measure(quota: &Quota) -> Measure {
    if quota.limits_live_data { Measure::Live } else { Measure::Stored }
}

/// Returns the bytes that count toward a quota's limit.
pub fn counted_bytes(usage: &QuotaUsage) -> u64 {
    match usage.quota.as_ref().map(measure) {
        Some(Measure::Live) => usage.live_bytes.unwrap_or(0),
        Some(Measure::Stored) | None => usage.used_bytes,
    }
}

/// Returns the keys of a quota.
pub fn keys(quota: &Quota) -> QuotaKeys {
    quota.keys.clone().unwrap_or_default()
}

/// Returns the kinds of keys that a quota covers.
pub fn scope(keys: &QuotaKeys) -> Scope {
    match (keys.is_etcd, keys.keyspace.is_empty()) {
        (true, _) => Scope::Etcd,
        (false, true) => Scope::Plain,
        (false, false) => Scope::Keyspace(keys.keyspace_id),
    }
}

/// Returns the region bounds that hold a quota's keys.
pub fn bounds(keys: &QuotaKeys) -> RangeSet {
    scope(keys).bounds(&KeyRange::with_prefix(&keys.prefix))
}

/// Names a quota's keys in a message: `the prefix "cart/" of the keyspace shop`.
pub fn describe(keys: &QuotaKeys) -> String {
    let prefix = format!("the prefix \"{}\"", key::display(&keys.prefix));
    let scope = match scope(keys) {
        Scope::Plain => return prefix,
        Scope::Etcd => "etcd's data".to_owned(),
        Scope::Keyspace(_) => format!("the keyspace {}", keys.keyspace),
    };
    if keys.prefix.is_empty() { scope } else { format!("{prefix} of {scope}") }
}

/// Says how to get room under a quota.
pub fn advice(quota: &Quota) -> String {
    let command = set_command(quota);
    match measure(quota) {
        Measure::Live => format!(
            "delete some of its keys, or raise the limit with {command}. An application that writes \
             in order to delete needs the limit raised first"
        ),
        Measure::Stored => format!(
            "raise the limit with {command}. This quota counts old versions, so deleting \
             transactional or etcd keys adds to the usage, and frees room only after GC \
             (gc.retention_ms). An application that writes in order to delete needs the limit \
             raised first"
        ),
    }
}

/// Returns the command that changes only a quota's limit. Without its flags, it would set another
/// quota, or limit another size.
fn set_command(quota: &Quota) -> String {
    let keys = keys(quota);
    let prefix = if keys.prefix.is_empty() { "" } else { "PREFIX " };
    let flags = match scope(&keys) {
        Scope::Plain => String::new(),
        Scope::Etcd => "--etcd ".to_owned(),
        Scope::Keyspace(_) => format!("--keyspace {} ", keys.keyspace),
    };
    let measure = match measure(quota) {
        Measure::Live => "",
        Measure::Stored => " --count-old-versions",
    };
    format!("`quorate quota set {prefix}{flags}--size SIZE{measure}`")
}

/// Returns `plain`, `etcd` or `keyspace`, for listings and metrics.
pub fn scope_name(keys: &QuotaKeys) -> &'static str {
    match scope(keys) {
        Scope::Plain => "plain",
        Scope::Etcd => "etcd",
        Scope::Keyspace(_) => "keyspace",
    }
}
