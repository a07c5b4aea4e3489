//! Shows region bounds as typed keys, and finds the kind of key that flags name.
//!
//! [`quorate_proto::keys`] does the translation. This module adds the names of keyspaces and the
//! output formats.

use std::collections::BTreeMap;

use quorate_client::PlacementClient;
use quorate_proto::keys::{KeyKind, TypedKey};
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::{KeyRange, key, keyspace};
use serde_json::{Value, json};

use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Format};

/// The names of the columns for [`BoundFormat::cells`].
pub const DECODED_COLUMNS: [&str; 2] = ["decoded start", "decoded end"];

/// How bounds are shown. The default shows each as the kind that it encodes, and keyspaces by id.
#[derive(Clone, Debug, Default)]
pub struct BoundFormat {
    /// Shows each range as the keys of this kind that it holds.
    pub kind: Option<KeyKind>,
    keyspaces: BTreeMap<u32, String>,
}

impl BoundFormat {
    /// Returns a format with the names of the keyspaces in `ranges`, if placement provides them.
    pub async fn for_ranges(
        placement: &PlacementClient,
        kind: Option<KeyKind>,
        ranges: &[KeyRange],
    ) -> Self {
        let mut format = Self { kind, keyspaces: BTreeMap::new() };
        if format.has_keyspace(ranges) {
            format.keyspaces = keyspace_names(placement).await.unwrap_or_default();
        }
        format
    }

    /// Returns the start and the end of `range` for people: `txn "user/7"`.
    pub fn texts(&self, range: &KeyRange) -> [Value; 2] {
        self.decode(range).map(|key| match key {
            Some(TypedKey { kind: KeyKind::Raw, key }) if !key.contains(&b'"') => {
                output::escaped(&key)
            }
            Some(key) => json!(self.text(&key)),
            None => json!(""),
        })
    }

    /// Returns the cells of [`DECODED_COLUMNS`]. Plain output omits raw keys, which need no
    /// decoding.
    pub fn cells(&self, range: &KeyRange, format: Format) -> [Value; 2] {
        self.decode(range).map(|key| match format {
            Format::Json => key.map_or(Value::Null, |key| self.to_json(&key)),
            Format::Plain | Format::Table => {
                json!(key.filter(|key| key.kind != KeyKind::Raw).map(|key| self.text(&key)))
            }
        })
    }

    /// Returns a key as the values of the flags and the argument that select it.
    pub fn to_json(&self, TypedKey { kind, key }: &TypedKey) -> Value {
        let keyspace = kind.keyspace().map(|id| self.keyspace(id));
        json!({"kind": kind.keyword(), "keyspace": keyspace, "key": key::display(key)})
    }

    /// Returns the start and the end of `range`, or `None` for an open end.
    fn decode(&self, range: &KeyRange) -> [Option<TypedKey>; 2] {
        match self.kind.and_then(|kind| Some((kind, kind.keys_in(range)?))) {
            Some((kind, keys)) => {
                [keys.start, keys.end].map(|key| (!key.is_empty()).then(|| TypedKey { kind, key }))
            }
            None => [&range.start, &range.end]
                .map(|bound| (!bound.is_empty()).then(|| TypedKey::from_bound(bound))),
        }
    }

    fn has_keyspace(&self, ranges: &[KeyRange]) -> bool {
        let mut keys = ranges.iter().flat_map(|range| self.decode(range)).flatten();
        keys.any(|key| key.kind.keyspace().is_some())
    }

    fn text(&self, key: &TypedKey) -> String {
        match key.kind.keyspace() {
            // The id is the first number in the text.
            Some(id) => key.to_string().replacen(&id.to_string(), &self.keyspace(id), 1),
            None => key.to_string(),
        }
    }

    fn keyspace(&self, id: u32) -> String {
        self.keyspaces.get(&id).cloned().unwrap_or_else(|| id.to_string())
    }
}

/// Returns the names of the keyspaces that have not been removed, by id.
///
/// # Errors
/// Placement does not respond, or the caller has no role.
pub async fn keyspace_names(placement: &PlacementClient) -> CliResult<BTreeMap<u32, String>> {
    let all = placement.keyspaces().await?.into_iter();
    Ok(all.filter(|it| it.state() != State::Removed).map(|it| (it.id, it.name)).collect())
}

/// Returns the raw or the transactional kind of a keyspace, given its name or else its id.
///
/// # Errors
/// There is no such keyspace, or placement does not respond.
pub async fn keyspace_kind(
    placement: &PlacementClient,
    name: &str,
    is_transactional: bool,
) -> CliResult<KeyKind> {
    let all = placement.keyspaces().await?;
    let named = all.iter().find(|it| it.name == name && it.state() != State::Removed);
    // Bounds outlast a removed keyspace, and the end of one is shown as the start of the next.
    let is_shown = |id: &u32| {
        *id <= keyspace::MAX_ID && (*id == 0 || all.iter().any(|it| [*id, id - 1].contains(&it.id)))
    };
    let id = named.map(|it| it.id).or(name.parse().ok().filter(is_shown));
    let id = id.ok_or_else(|| no_keyspace(name))?;
    Ok(if is_transactional { KeyKind::KeyspaceTransactional(id) } else { KeyKind::KeyspaceRaw(id) })
}

/// Returns the failure of a command that names a keyspace that does not exist.
pub(crate) fn no_keyspace(name: &str) -> CliFailure {
    CliFailure::error(format!("there is no keyspace {name:?}; see `quorate keyspace list`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_shown_with_its_kind_and_the_name_of_its_keyspace() {
        let format = BoundFormat { kind: None, keyspaces: [(1, "shop".to_owned())].into() };
        let range = KeyRange::new("customer/1", KeyKind::KeyspaceTransactional(1).bound(b"1\t"));
        assert_eq!(format.texts(&range), ["customer/1", r#"keyspace shop txn "1\x09""#]);
        assert_eq!(format.cells(&range, Format::Plain)[0], Value::Null);
        assert_eq!(
            format.cells(&range, Format::Json),
            [
                json!({"kind": "raw", "keyspace": null, "key": "customer/1"}),
                json!({"kind": "txn", "keyspace": "shop", "key": r"1\x09"}),
            ]
        );
    }

    #[test]
    fn a_range_is_shown_as_the_keys_of_the_chosen_kind_that_it_holds() {
        let of = |kind| BoundFormat { kind: Some(kind), ..BoundFormat::default() };
        let range = KeyRange::new(KeyKind::Etcd.bound(b"/registry/"), "customer/2");
        assert_eq!(of(KeyKind::Etcd).texts(&range), [r#"etcd "/registry/""#, ""]);
        assert_eq!(
            of(KeyKind::Transactional).texts(&range),
            [r#"txn "__etcd/k//registry/""#, r#"txn "customer""#]
        );
    }
}
