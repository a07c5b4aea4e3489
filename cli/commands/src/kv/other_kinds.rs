//! Notes on stderr for a command that looks at one kind of keys, where the keys are of another.
//!
//! A note is only advice. Its reads wait for no lock and share one short timeout, and the first
//! error ends them silently, so that a caller without the role `read` is denied only once.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, PlacementClient, TxnResult};
use quorate_proto::keys::{ETCD_DATA_PREFIX, ETCD_GRANT_PREFIX, KeyKind};
use quorate_proto::{KeyRange, key};

use super::etcd_keys;
use super::kind::KvKind;
use crate::exit::CliResult;
use crate::output;

/// Timeout for all reads that look for keys of other kinds.
pub(super) const HINT_TIMEOUT: Duration = Duration::from_secs(1);
/// Keys are near each other if they share this many bytes, or the first half of a shorter key. A
/// raw bound misplaces only transactional keys that share as many with it.
const NEAR_BYTES: usize = 8;

/// Connects a client, and runs the reads for a note with it.
pub(crate) async fn look_with_client<F: Future<Output = CliResult>>(
    placement: &PlacementClient,
    look: impl FnOnce(Client) -> F,
) {
    let connect_and_look = async {
        look(Client::with_placement(placement.clone(), ClientOptions::default()).await?).await
    };
    // Neither an error nor a timeout may change the command's result.
    let _ = tokio::time::timeout(HINT_TIMEOUT, connect_and_look).await;
}

/// Says if `range` has keys that a watch of the keys of kind `used` does not see. Never returns.
pub(super) async fn note_while_watching(
    client: &Client,
    used: KvKind,
    range: Option<&KeyRange>,
) -> Infallible {
    if let Some(range) = range {
        // This delays nothing, so it needs no timeout of its own. An error only loses the note.
        let _ = look_in_range(client, used, range).await;
    }
    std::future::pending().await
}

async fn look_in_range(client: &Client, used: KvKind, range: &KeyRange) -> TxnResult<()> {
    if has_other_kind(client, used, range).await? {
        output::note(&ignored("the range", used.other()));
    }
    note_etcd_keys(client, used, range).await
}

/// Returns true if `range` has keys of the kind that is not `used`. The records of etcd's gateways
/// do not count.
///
/// # Errors
/// A read fails.
pub(crate) async fn has_other_kind(
    client: &Client,
    used: KvKind,
    range: &KeyRange,
) -> TxnResult<bool> {
    if used == KvKind::Raw && etcd_keys::is_within(range) {
        return Ok(false);
    }
    has_keys(client, used.other().into(), range).await
}

/// Says if `range` has etcd keys. They are a namespace of their own, so they matter only if it has
/// no key of kind `used`.
pub(super) async fn note_etcd_keys(
    client: &Client,
    used: KvKind,
    range: &KeyRange,
) -> TxnResult<()> {
    if has_etcd_keys_without(client, &[used.into()], range).await? {
        output::note(&format!(
            "note: the range has etcd keys, which this command ignores: use an etcd client \
             (they are stored as transactional keys under {})",
            key::display(ETCD_DATA_PREFIX)
        ));
    }
    Ok(())
}

/// Says if a quota or a rule for raw or transactional keys seems to be meant for etcd's. Each of
/// `subjects` has a name and a range, and `selector` is the syntax that selects etcd's keys.
pub(crate) async fn note_if_meant_for_etcd(
    placement: &PlacementClient,
    subjects: &[(String, KeyRange)],
    selector: &str,
) {
    let (as_in_grants, others): (Vec<_>, Vec<_>) =
        subjects.iter().partition(|(_, range)| range.start.starts_with(ETCD_GRANT_PREFIX));
    for (name, _) in as_in_grants {
        let grant = key::display(ETCD_GRANT_PREFIX);
        output::note(&format!(
            "note: {name} does not cover etcd's keys: select them with {selector}, not with {grant}"
        ));
    }
    if others.is_empty() {
        return;
    }
    look_with_client(placement, |client| async move {
        let covered = [KeyKind::Raw, KeyKind::Transactional];
        for (name, range) in others {
            if has_etcd_keys_without(&client, &covered, range).await? {
                output::note(&format!(
                    "note: {name} does not cover etcd's keys, and its range has no others: select \
                     them with {selector}"
                ));
            }
        }
        Ok(())
    })
    .await;
}

/// Returns true if `range` has etcd keys, and no keys of these `kinds`.
async fn has_etcd_keys_without(
    client: &Client,
    kinds: &[KeyKind],
    range: &KeyRange,
) -> TxnResult<bool> {
    for kind in kinds {
        if has_keys(client, *kind, range).await? {
            return Ok(false);
        }
    }
    has_keys(client, KeyKind::Etcd, range).await
}

/// Returns the note that `place` has keys of a kind that the command has not selected.
pub(crate) fn ignored(place: &str, kind: KvKind) -> String {
    let advice = kind.advice();
    format!("note: {place} has {kind} keys, which this command ignores: {advice} to select them")
}

/// Returns true if keys of kind `other` are near `key`, and no key of kind `used` is nearer. The
/// nearer key is the one with the longer common prefix.
///
/// # Errors
/// A read fails.
pub(crate) async fn is_nearer(
    client: &Client,
    other: KeyKind,
    used: KeyKind,
    key: &Bytes,
) -> TxnResult<bool> {
    // The keys that share `length` bytes with `key`. One more than it has selects the key itself.
    let sharing = |length: usize| match key.get(..length) {
        Some(prefix) => KeyRange::with_prefix(prefix),
        None => KeyRange::inclusive(key.clone(), key),
    };
    let mut shared = key.len().div_ceil(2).min(NEAR_BYTES);
    let mut too_many = key.len() + 2;
    if !has_keys(client, other, &sharing(shared)).await? {
        return Ok(false);
    }
    while shared + 1 < too_many {
        let middle = shared.midpoint(too_many);
        if has_keys(client, other, &sharing(middle)).await? {
            shared = middle;
        } else {
            too_many = middle;
        }
    }
    Ok(shared > key.len() || !has_keys(client, used, &sharing(shared + 1)).await?)
}

/// Returns true if `keys` has a key of this kind. The records of etcd's gateways count as
/// transactional keys only if the range lies within their prefix.
///
/// # Errors
/// A read fails.
pub(crate) async fn has_keys(client: &Client, kind: KeyKind, keys: &KeyRange) -> TxnResult<bool> {
    if !kind.is_transactional() {
        let KeyRange { start, end } = kind.range(keys);
        return Ok(!client.scan_keys(start, end, 1).await?.is_empty());
    }
    for KeyRange { start, end } in quorate_client::sparing_etcd(kind.stored_range(keys)) {
        if client.first_txn_key(start, end).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
