//! `quorate kv put|delete|cas|incr`, and `kv operation`, which reports the outcome of such a write.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{AtomicOutcome, AtomicWrite, OperationStatus, Swap, Transaction};
use quorate_proto::key;
use serde_json::json;

use super::kind::{KindArgs, KvKind};
use super::values::ValueArgs;
use super::view::ViewArgs;
use super::{
    KvArgs, LazyClient, emit_result, etcd_keys, parse_bytes, result_line, wildcard, wrong_kind,
};
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format};

/// Flags shared by all writes.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WriteArgs {
    /// Idempotency key: if the write is repeated with the same id, it is applied once and returns
    /// the same result
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    operation: Option<String>,
    #[command(flatten)]
    common: KvArgs,
}

impl WriteArgs {
    /// Runs [`wrong_kind::check_key`] for a write with these flags.
    async fn check_kind(
        &self,
        cluster: &LazyClient,
        key: &str,
        keys: KindArgs,
        ttl: Option<Duration>,
    ) -> CliResult<bool> {
        let operation = self.operation.as_deref();
        let given = [ttl.map(|_| "--ttl"), operation.map(|_| "--operation")];
        let raw_flags = Vec::from_iter(given.into_iter().flatten());
        wrong_kind::check_key(cluster, keys, &parse_bytes(key, "key")?, &raw_flags, operation).await
    }
}

/// Calls a write method with the operation id if one is given, and otherwise on the client itself.
macro_rules! send {
    ($cluster:ident, $args:ident, $method:ident($key:ident $(, $more:expr)*)) => {{
        let (client, key, timer) = $args.common.begin($cluster, $key, KvKind::Raw).await?;
        let response = match &$args.operation {
            Some(id) => client.operation(id).$method(key $(, $more)*).await?,
            None => client.$method(key $(, $more)*).await?,
        };
        timer.report();
        response
    }};
}

/// Parses a TTL, which must be in whole seconds.
pub(super) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = text.parse().map(Duration::from_secs).ok().or_else(|| crate::duration::parse(text));
    let ttl = ttl.filter(|ttl| !ttl.is_zero() && ttl.subsec_nanos() == 0);
    ttl.ok_or_else(|| "use whole seconds above 0, such as 90, 90s, 15m, 1h30m or 7d".to_owned())
}

pub(super) async fn put(
    cluster: &LazyClient,
    key: &str,
    value: Bytes,
    ttl: Option<Duration>,
    args: &WriteArgs,
) -> CliResult {
    match ttl {
        Some(ttl) => send!(cluster, args, put_with_ttl(key, value, ttl)),
        None => send!(cluster, args, put(key, value)),
    }
    Ok(())
}

/// Deletes a key, and says if it remains as a key of the other kind.
pub(super) async fn delete(
    cluster: &LazyClient,
    key: &str,
    keys: KindArgs,
    args: &WriteArgs,
) -> CliResult {
    wildcard::check_key(cluster, ViewArgs::current(keys), key).await?;
    let kind = keys.kind();
    let remains = match kind {
        KvKind::Raw => {
            let has_both_kinds = args.check_kind(cluster, key, keys, None).await?;
            send!(cluster, args, delete(key));
            has_both_kinds
        }
        KvKind::Transactional => {
            commit(cluster, key, None, args).await?;
            cluster.transaction().is_none()
                && kind
                    .other_with(cluster.client().await?, parse_bytes(key, "key")?)
                    .await
                    .is_some()
        }
    };
    if remains {
        let other = kind.other();
        let also = if args.operation.is_some() { " and omit --operation" } else { "" };
        output::note(&format!(
            "note: a separate {other} key of this name remains: {}{also} to select it",
            other.advice()
        ));
    }
    Ok(())
}

/// Writes a transactional key, in the open transaction or else in one of its own. Deletes it if
/// `value` is `None`.
pub(super) async fn commit(
    cluster: &LazyClient,
    key: &str,
    value: Option<Bytes>,
    args: &WriteArgs,
) -> CliResult {
    let (client, key, timer) = args.common.begin(cluster, key, KvKind::Transactional).await?;
    etcd_keys::check_write(&key)?;
    match (cluster.transaction(), value) {
        (Some(transaction), Some(value)) => transaction.put(key, value)?,
        (Some(transaction), None) => transaction.delete(key)?,
        (None, value) => cluster.commit_blind(client, &[(key, value)]).await?,
    }
    timer.report();
    Ok(())
}

/// Commits the atomic write that `make` builds for the parsed key.
async fn write_atomic(
    cluster: &LazyClient,
    key: &str,
    args: &WriteArgs,
    make: impl FnOnce(Bytes) -> AtomicWrite,
) -> CliResult<AtomicOutcome> {
    let (client, key, timer) = args.common.begin(cluster, key, KvKind::Transactional).await?;
    etcd_keys::check_write(&key)?;
    let outcome = client.write_atomic_within_deadline(make(key)).await?;
    timer.report();
    Ok(outcome)
}

/// Replaces a value in the open transaction with the one that `change` returns, if any. Returns the
/// second result of `change`.
async fn update<T>(
    cluster: &LazyClient,
    key: &str,
    args: &WriteArgs,
    transaction: Transaction,
    change: impl FnOnce(Option<Bytes>) -> CliResult<(Option<Bytes>, T)>,
) -> CliResult<T> {
    let (_, key, timer) = args.common.begin(cluster, key, KvKind::Transactional).await?;
    etcd_keys::check_write(&key)?;
    let (value, result) = change(transaction.get(key.clone()).await?)?;
    if let Some(value) = value {
        transaction.put(key, value)?;
    }
    timer.report();
    Ok(result)
}

/// Adds `by` to the decimal number that `key` has.
fn add(key: &str, value: Option<&[u8]>, by: i64) -> CliResult<i64> {
    let number = value.map_or(Some(0), |text| str::from_utf8(text).ok()?.parse::<i64>().ok());
    let number = number.ok_or_else(|| {
        CliFailure::error(format!("the value of {key} is not a decimal 64-bit integer"))
    })?;
    let overflow = || CliFailure::error(format!("{number} + {by} exceeds a 64-bit integer"));
    number.checked_add(by).ok_or_else(overflow)
}

/// Prints the result of a write, which is committed unless a transaction is open.
fn emit_written(cluster: &LazyClient, text: &str) -> CliResult {
    if cluster.transaction().is_some() { output::emit(text) } else { output::emit_done(text) }
}

pub(super) async fn incr(
    cluster: &LazyClient,
    key: &str,
    keys: KindArgs,
    by: i64,
    ttl: Option<Duration>,
    args: &WriteArgs,
) -> CliResult {
    args.check_kind(cluster, key, keys, ttl).await?;
    let sum = match (keys.kind(), cluster.transaction()) {
        (KvKind::Raw, _) => match ttl {
            Some(ttl) => send!(cluster, args, increment_with_ttl(key, by, ttl)),
            None => send!(cluster, args, increment(key, by)),
        },
        (KvKind::Transactional, Some(transaction)) => {
            let change = |value: Option<Bytes>| {
                add(key, value.as_deref(), by).map(|sum| (Some(sum.to_string().into()), sum))
            };
            update(cluster, key, args, transaction, change).await?
        }
        (KvKind::Transactional, None) => {
            let add = |key| AtomicWrite::increment(key, by);
            let AtomicOutcome::Committed { sum: Some(sum), .. } =
                write_atomic(cluster, key, args, add).await?
            else {
                let failure = CliFailure::error(format!("the store returned no sum for {key}"));
                return Err(failure.after("the increment is committed"));
            };
            sum
        }
    };
    let key = parse_bytes(key, "key")?;
    let document = output::json_record(json!({"value": sum}), &[("key", Some(&key))]);
    emit_written(cluster, &result_line(args.common.output_args.format(), sum, &document))
}

/// Runs `kv cas`. On a mismatch, prints the current value, ready for `--expect`.
pub(super) async fn cas(
    cluster: &LazyClient,
    key: &str,
    keys: KindArgs,
    expected: Option<Bytes>,
    value_args: &ValueArgs,
    args: &WriteArgs,
) -> CliResult {
    let value = value_args.bytes()?;
    let mismatch_reason =
        if expected.is_some() { "has another value" } else { "has a value already" };
    args.check_kind(cluster, key, keys, value_args.ttl).await?;
    let swap = match (keys.kind(), value_args.ttl, cluster.transaction()) {
        (KvKind::Raw, Some(ttl), _) => {
            send!(cluster, args, compare_and_swap_with_ttl(key, expected, value, ttl))
        }
        (KvKind::Raw, None, _) => send!(cluster, args, compare_and_swap(key, expected, value)),
        (KvKind::Transactional, _, Some(transaction)) => {
            let change = |found: Option<Bytes>| {
                if found == expected {
                    Ok((Some(value), Swap::Swapped))
                } else {
                    Ok((None, Swap::Found(found)))
                }
            };
            update(cluster, key, args, transaction, change).await?
        }
        (KvKind::Transactional, _, None) => {
            let put = |key| match expected {
                Some(expected) => AtomicWrite::put(key, value).if_value(expected),
                None => AtomicWrite::put(key, value).if_absent(),
            };
            match write_atomic(cluster, key, args, put).await? {
                AtomicOutcome::Committed { .. } => Swap::Swapped,
                AtomicOutcome::Mismatch { found, .. } => Swap::Found(found.map(|(value, _)| value)),
            }
        }
    };
    let key = parse_bytes(key, "key")?;
    let format = args.common.output_args.format();
    let found = match swap {
        Swap::Swapped if format != Format::Json => return Ok(()),
        Swap::Swapped => {
            let document = output::json_record(json!({"swapped": true}), &[("key", Some(&key))]);
            return emit_written(cluster, &format!("{document}\n"));
        }
        Swap::Found(found) => found,
    };
    let has_escapes = value_args.flags.escapes;
    // A closed pipe must not turn a mismatch into success.
    let _ = emit_found(&key, found.as_deref(), format, has_escapes);
    let why = if found.is_some() { mismatch_reason } else { "has no value" };
    let mut message = format!("not written: {} {why}", key::display(&key));
    if !has_escapes && found.is_some_and(|found| found.contains(&0) || found.ends_with(b"\n")) {
        message += "; a shell variable would lose its zero bytes or final newline, so pass \
                    --escapes to print and expect it";
    }
    Err(CliFailure::new(Code::Mismatch, message))
}

/// Prints the value that `kv cas` has found, in the syntax in which the same command reads values.
fn emit_found(key: &[u8], found: Option<&[u8]>, format: Format, has_escapes: bool) -> CliResult {
    if format == Format::Json {
        let fields = [("key", Some(key)), ("found", found)];
        let document = output::json_record(json!({"swapped": false}), &fields);
        return output::emit(&format!("{document}\n"));
    }
    match found {
        Some(found) if has_escapes => output::emit(&format!("{}\n", key::display(found))),
        Some(found) => {
            output::emit_value(found, format, "to expect it in this form, add --escapes")
        }
        None => Ok(()),
    }
}

pub(super) async fn status(
    cluster: &LazyClient,
    id: &str,
    key: Option<Bytes>,
    format: Format,
) -> CliResult {
    let operation = cluster.client().await?.operation(id);
    let status = match key {
        Some(key) => operation.status_at(key).await?,
        None => operation.status().await?,
    };
    let (word, code) = match status {
        OperationStatus::Committed => ("committed", None),
        OperationStatus::Failed => ("failed", Some(Code::Error)),
        OperationStatus::Pending => ("pending", Some(Code::Degraded)),
        OperationStatus::Replicated => ("replicated", Some(Code::Degraded)),
        OperationStatus::Unknown => ("unknown", Some(Code::Degraded)),
    };
    let emitted = emit_result(format, word, &json!({"operation": id, "status": word}));
    code.map_or(emitted, |code| Err(CliFailure::quiet(code)))
}
