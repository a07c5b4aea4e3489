//! The meaning of a quota's keys, which placement, stores and commands share.

use quorate_proto::{KeyRange, key};

use crate::keys::Scope;
use crate::placement::{Quota, QuotaKeys};
use crate::range_set::RangeSet;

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

/// Returns the command that changes a quota's limit. Without its flags, it would set another quota.
pub fn set_command(keys: &QuotaKeys) -> String {
    let prefix = if keys.prefix.is_empty() { "" } else { "PREFIX " };
    let flags = match scope(keys) {
        Scope::Plain => String::new(),
        Scope::Etcd => "--etcd ".to_owned(),
        Scope::Keyspace(_) => format!("--keyspace {} ", keys.keyspace),
    };
    format!("`quorate quota set {prefix}{flags}--size SIZE`")
}

/// Returns `plain`, `etcd` or `keyspace`, for listings and metrics.
pub fn scope_name(keys: &QuotaKeys) -> &'static str {
    match scope(keys) {
        Scope::Plain => "plain",
        Scope::Etcd => "etcd",
        Scope::Keyspace(_) => "keyspace",
    }
}
