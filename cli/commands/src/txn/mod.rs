//! `quorate txn`: runs a conditional transaction, shows a key's MVCC versions and the current
//! locks, and resolves stuck transactions.

mod conditional;
mod script;

use std::path::PathBuf;
use std::time::SystemTime;

use quorate_client::{Client, KeyVersion, Timestamp, TxnError, TxnLock};
use quorate_proto::wire::placement::LockWait;
use serde_json::{Value, json};

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::kv::{EscapeArgs, parse_bytes};
use crate::output::{self, Table};

/// Runs, inspects and resolves transactions.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Txn {
    /// Run a serializable transaction with conditions on several keys; exit code 4 if a condition
    /// does not hold
    #[command(after_help = conditional::HELP)]
    Run {
        /// The file with the transaction, or - for standard input
        #[arg(default_value = "-")]
        file: PathBuf,
        #[command(flatten)]
        escape_args: EscapeArgs,
        #[command(flatten)]
        options: Options,
    },
    /// Show a key's lock, its waiters, and its versions (newest first) back to the last deletion or
    /// the GC safe point; exit code 1 if there is no lock or version
    Show {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Maximum number of versions
        #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
        limit: usize,
        #[command(flatten)]
        options: Options,
    },
    /// List locks with their age and the transactions that wait for them
    Locks {
        /// Start key (inclusive); if empty or absent, start at the first key
        #[arg(allow_negative_numbers = true)]
        start: Option<String>,
        /// End key (exclusive); if empty or absent, continue to the last key
        #[arg(allow_negative_numbers = true)]
        end: Option<String>,
        /// Maximum number of locks
        #[arg(long, value_name = "COUNT", default_value_t = 100)]
        limit: usize,
        #[command(flatten)]
        options: Options,
    },
    /// Resolve the transaction that locks a key: commit it if its primary has committed, else roll
    /// it back
    Resolve {
        /// A key that `quorate txn locks` lists
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Resolve it even if its TTL has not expired; a client that is still running then fails to
        /// commit
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: Options,
    },
}

/// Flags shared by all `txn` commands.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// The input is invalid, the key has no lock or version, or the cluster does not respond.
pub async fn run(command: Txn) -> CliResult {
    match command {
        Txn::Run { file, escape_args, options } => {
            conditional::run(&file, escape_args, &options).await
        }
        Txn::Show { key: text, limit, options } => {
            let key = parse_bytes(&text, "key")?;
            let client = options.connection.short_client().await?;
            let versions = client.key_versions(key.clone(), limit).await?;
            let next_key = [key.as_ref(), &[0]].concat();
            let locks = client.txn_locks(key, next_key, 1).await?;
            let waits = waits(&client, &locks).await?;
            if versions.is_empty() && locks.is_empty() {
                let message = format!(
                    "no transactional value exists under {text}; `quorate kv get` reads values \
                     written with the raw API"
                );
                return Err(CliFailure::new(Code::Error, message));
            }
            output::emit(&history(&locks, &waits, &versions).render(options.output_args.format()))
        }
        Txn::Locks { start, end, limit, options } => {
            let start = parse_bytes(start.as_deref().unwrap_or(""), "start")?;
            let end = parse_bytes(end.as_deref().unwrap_or(""), "end")?;
            let client = options.connection.client().await?;
            let locks = client.txn_locks(start, end, limit).await?;
            if locks.is_empty() {
                output::note("no locks found");
            }
            let waits = waits(&client, &locks).await?;
            output::emit(
                &locks_table(&locks, &waits, SystemTime::now())
                    .render(options.output_args.format()),
            )
        }
        Txn::Resolve { key, force, options } => resolve(&key, force, &options).await,
    }
}

/// Resolves the transaction that locks the key `text`, and prints its outcome.
async fn resolve(text: &str, force: bool, options: &Options) -> CliResult {
    let key = parse_bytes(text, "key")?;
    let client = options.connection.client().await?;
    let next_key = [key.as_ref(), &[0]].concat();
    let Some(lock) = client.txn_locks(key, next_key, 1).await?.pop() else {
        let message = format!("no transaction holds a lock on {text}; see `quorate txn locks`");
        return Err(CliFailure::error(message));
    };
    let start = lock.start.as_u64();
    let resolved = match client.resolve_transaction(&lock, force).await {
        Err(TxnError::Blocked { .. }) => {
            return Err(CliFailure::error(format!(
                "transaction {start} may still be running: its TTL of {} has not expired; --force \
                 resolves it anyway",
                output::format_duration(lock.life)
            )));
        }
        resolved => resolved?,
    };
    let outcome = if resolved.committed.is_some() { "committed" } else { "rolled back" };
    let committed = resolved.committed.map(|at| at.as_u64());
    let mut table = Table::new(&["transaction", "outcome", "commit", "locks"]);
    table.push(vec![json!(start), json!(outcome), json!(committed), json!(resolved.locks)]);
    output::emit_done(&table.render(options.output_args.format()))
}

/// Fetches the current lock waits from placement, unless there are no locks.
pub async fn waits(client: &Client, locks: &[TxnLock]) -> quorate_client::Result<Vec<LockWait>> {
    if locks.is_empty() { Ok(Vec::new()) } else { client.placement().lock_waits().await }
}

/// Returns the start timestamps of the transactions that wait for `lock`.
pub fn waiters<'a>(
    waits: &'a [LockWait],
    lock: &'a TxnLock,
) -> impl Iterator<Item = Timestamp> + 'a {
    let waits_for_lock =
        waits.iter().filter(|wait| wait.key == lock.key && wait.holder == lock.start.as_u64());
    waits_for_lock.map(|wait| Timestamp::from_u64(wait.waiter))
}

/// Formats a timestamp's physical part as a UTC time.
fn format_time(at: Timestamp) -> Value {
    json!(output::utc_time(at.physical_ms))
}

fn history(locks: &[TxnLock], waits: &[LockWait], versions: &[KeyVersion]) -> Table {
    let mut table = Table::new(&["state", "timestamp", "time", "value"]);
    for lock in locks {
        let state = format!("held ({})", lock.kind);
        table.push(vec![
            json!(state),
            json!(lock.start.as_u64()),
            format_time(lock.start),
            Value::Null,
        ]);
        for waiter in waiters(waits, lock) {
            table.push(vec![
                json!("waits"),
                json!(waiter.as_u64()),
                format_time(waiter),
                Value::Null,
            ]);
        }
    }
    for version in versions {
        let at = version.committed;
        let value = output::escaped(&version.value);
        table.push(vec![json!("committed"), json!(at.as_u64()), format_time(at), value]);
    }
    table
}

fn locks_table(locks: &[TxnLock], waits: &[LockWait], now: SystemTime) -> Table {
    let mut table = Table::new(&[
        "key",
        "held for",
        "transaction",
        "began",
        "age",
        "client",
        "primary",
        "waited for by",
    ]);
    for lock in locks {
        let waiters: Vec<String> =
            waiters(waits, lock).map(|waiter| waiter.as_u64().to_string()).collect();
        let age = output::format_duration(output::elapsed_since(lock.start.physical_ms, now));
        table.push(vec![
            output::escaped(&lock.key),
            json!(lock.kind),
            json!(lock.start.as_u64()),
            format_time(lock.start),
            json!(age),
            json!(if lock.expired { "silent" } else { "alive" }),
            output::escaped(&lock.primary),
            if waiters.is_empty() { Value::Null } else { json!(waiters.join(",")) },
        ]);
    }
    table
}
