//! Recognises a `*` at the end of a key or prefix that is meant as a wildcard, as it is in Redis.
//!
//! A key may end in `*`. So a command fails only if it would find nothing, while there are keys
//! that the wildcard would match. `\x2a` is always a plain character.

use quorate_client::ReadFrom;
use quorate_proto::KeyRange;

use super::view::ViewArgs;
use super::{LazyClient, parse_bytes};
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Checks the prefix of a command that reads or deletes the keys of `view`.
pub(super) async fn check_prefix(
    cluster: &LazyClient,
    view: ViewArgs,
    prefix: Option<&str>,
) -> CliResult {
    let Some(text) = prefix else { return Ok(()) };
    let selected = KeyRange::with_prefix(&parse_bytes(text, "prefix")?);
    check(cluster, view, text, selected, "omit it").await
}

/// Checks the key of `kv delete`.
pub(super) async fn check_key(cluster: &LazyClient, view: ViewArgs, text: &str) -> CliResult {
    let key = parse_bytes(text, "key")?;
    let selected = KeyRange::inclusive(key.clone(), &key);
    check(cluster, view, text, selected, "omit it and use `delete-range --prefix`").await
}

/// Prints a note for the prefix of a watch, whose keys need not exist yet.
pub(super) fn note(prefix: Option<&str>) {
    if prefix.is_some_and(|text| text.ends_with('*')) {
        output::note("note: * is not a wildcard; for all keys with the prefix, omit it");
    }
}

async fn check(
    cluster: &LazyClient,
    view: ViewArgs,
    text: &str,
    selected: KeyRange,
    advice: &str,
) -> CliResult {
    let Some(stem) = text.strip_suffix('*') else { return Ok(()) };
    let meant = KeyRange::with_prefix(&parse_bytes(stem, "prefix")?);
    let view = cluster.view(view, ReadFrom::Leader).await?;
    // A failed read changes nothing, because the command may need fewer permissions.
    if matches!(view.first_key(selected).await, Ok(None))
        && matches!(view.first_key(meant).await, Ok(Some(_)))
    {
        return Err(CliFailure::error(format!(
            "no key matches {text}, because * is not a wildcard: for all keys with the prefix, \
             {advice}; for the character itself, write \\x2a"
        )));
    }
    Ok(())
}
