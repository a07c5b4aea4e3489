//! Fails a command that names no kind of keys and finds no raw key, where there are transactional
//! ones. Its user has probably forgotten `--txn`, and it would succeed at nothing.
//!
//! Only a completed search fails a command: one that is denied or times out changes nothing. The
//! search waits for no lock and requests no timestamp.

use bytes::Bytes;
use quorate_client::{Client, OperationStatus};
use quorate_proto::keys::KeyKind;
use quorate_proto::{KeyRange, key};
use tokio::time::{Instant, timeout_at};

use super::kind::{KindArgs, KvKind};
use super::other_kinds::{HINT_TIMEOUT, has_keys, has_other_kind, ignored, note_etcd_keys};
use super::{LazyClient, etcd_keys};
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Checks a range before a command acts on it, and notes the keys that the command ignores.
/// `raw_flags` are the given flags that cannot be combined with `--txn`.
pub(super) async fn check_range(
    client: &Client,
    keys: KindArgs,
    range: &KeyRange,
    raw_flags: &[&str],
) -> CliResult {
    // The command itself has to pass the same regions, so this read needs no shorter timeout.
    let is_empty = async { matches!(has_keys(client, KeyKind::Raw, range).await, Ok(false)) };
    check(client, keys, range, raw_flags, is_empty).await
}

/// Like [`check_range`], after a command has listed the whole range.
pub(super) async fn check_listing(
    client: &Client,
    keys: KindArgs,
    range: &KeyRange,
    raw_flags: &[&str],
    is_empty: bool,
) -> CliResult {
    check(client, keys, range, raw_flags, std::future::ready(is_empty)).await
}

async fn check(
    client: &Client,
    keys: KindArgs,
    range: &KeyRange,
    raw_flags: &[&str],
    is_empty: impl Future<Output = bool>,
) -> CliResult {
    if keys.names_raw() {
        return Ok(());
    }
    let used = keys.kind();
    let end = Instant::now() + HINT_TIMEOUT;
    let Ok(Ok(has_other)) = timeout_at(end, has_other_kind(client, used, range)).await else {
        return Ok(());
    };
    if has_other {
        if keys.named().is_none() && is_empty.await {
            return Err(only_transactional("the range", raw_flags));
        }
        output::note(&ignored("the range", used.other()));
    }
    // An error or a timeout only loses the note.
    let _ = timeout_at(end, note_etcd_keys(client, used, range)).await;
    Ok(())
}

/// Checks a key before a write that depends on whether it exists. Returns true if no kind is named
/// and the key also exists as a transactional key. `operation` is the write's operation id.
pub(super) async fn check_key(
    cluster: &LazyClient,
    keys: KindArgs,
    key: &Bytes,
    raw_flags: &[&str],
    operation: Option<&str>,
) -> CliResult<bool> {
    if keys.named().is_some() || etcd_keys::is_reserved(key) {
        return Ok(false);
    }
    let client = cluster.client().await?;
    // `--timeout` limits the whole command, so the search must leave most of it to the write.
    let end = Instant::now() + HINT_TIMEOUT.min(cluster.connection.timeout() / 4);
    let Ok(Some(_)) = timeout_at(end, KvKind::Raw.other_with(client, key.clone())).await else {
        return Ok(false);
    };
    if let Ok(Ok(true)) = timeout_at(end, finds_nothing(client, key, operation)).await {
        let key = key::display(key);
        return Err(refusal(&format!("{key} exists only as a transactional key"), "it", raw_flags));
    }
    Ok(true)
}

/// Returns true if the raw key is absent, unless the write repeats an operation: that must return
/// its first result.
async fn finds_nothing(
    client: &Client,
    key: &Bytes,
    operation: Option<&str>,
) -> quorate_client::Result<bool> {
    // Unlike `get`, this does not transfer the value.
    if client.ttl(key.clone()).await?.is_some() {
        return Ok(false);
    }
    let Some(id) = operation else { return Ok(true) };
    Ok(client.operation(id).status_at(key.clone()).await? == OperationStatus::Unknown)
}

/// Returns the failure of a command that has found only transactional keys in `place`.
pub(crate) fn only_transactional(place: &str, raw_flags: &[&str]) -> CliFailure {
    refusal(&format!("{place} has transactional keys, but no raw keys"), "them", raw_flags)
}

fn refusal(finding: &str, object: &str, raw_flags: &[&str]) -> CliFailure {
    let omit: String = raw_flags.iter().map(|flag| [" and omit ", flag].concat()).collect();
    CliFailure::error(format!(
        "{finding}: add --txn{omit} to select {object}, or add --raw-keys if you mean raw keys"
    ))
}
