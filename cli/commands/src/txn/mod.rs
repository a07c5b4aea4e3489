//! `quorate txn`: runs a conditional transaction, shows a key's MVCC versions and the current
//! locks, and resolves stuck transactions.

mod conditional;
mod inspect;
mod script;

use std::path::PathBuf;

use quorate_client::TxnError;
use serde_json::json;

pub use self::inspect::{waiters, waits};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::kv::pages::LimitArgs;
use crate::kv::range::RangeArgs;
use crate::kv::{EscapeArgs, parse_bytes};
use crate::output::{self, Table};

/// The number of versions that `txn show` prints on a terminal by default.
const FIRST_VERSIONS: usize = 20;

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
    #[command(mut_arg("limit", |arg| arg
        .help("Maximum number of versions [default: 20 on a terminal, else all]")
        .value_parser(clap::builder::RangedU64ValueParser::<usize>::new().range(1..))))]
    Show {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        #[command(flatten)]
        limit: LimitArgs,
        #[command(flatten)]
        options: Options,
    },
    /// List locks with their age and the transactions that wait for them
    Locks {
        #[command(flatten)]
        range: RangeArgs,
        #[command(flatten)]
        limit: LimitArgs,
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
        Txn::Show { key, limit, options } => {
            let key = parse_bytes(&key, "key")?;
            let client = options.connection.client().await?;
            let limit = limit.with_first_page(FIRST_VERSIONS);
            inspect::show(&client, key, limit, options.output_args.format()).await
        }
        Txn::Locks { range, limit, options } => {
            let range = range.parse()?;
            let client = options.connection.client().await?;
            inspect::locks(&client, range, limit, options.output_args.format()).await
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
    let committed = resolved.committed.map(|at| output::timestamp(at.as_u64()));
    let mut table = Table::new(&["transaction", "outcome", "commit", "locks"]);
    table.push(vec![
        output::timestamp(start),
        json!(outcome),
        json!(committed),
        json!(resolved.locks),
    ]);
    output::emit_done(&table.render(options.output_args.format()))
}
