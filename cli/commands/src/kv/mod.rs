//! `quorate kv`: reads and writes keys and ranges, and imports and exports files.
//!
//! Keys are UTF-8, with `\xNN` for every unprintable byte; the module `values` reads values.
//! Commands use raw keys, or transactional keys with `--txn`; the module `view` hides the
//! difference for reads.

pub(crate) mod as_of;
mod change_feed;
mod checkpoint;
mod checksum;
mod compression;
mod delete_range;
pub(crate) mod etcd_keys;
mod expiry;
mod export;
pub(crate) mod formats;
mod gc_hold;
pub mod import;
mod kind;
pub mod lines;
mod ls;
pub(crate) mod other_kinds;
pub(crate) mod pages;
pub(crate) mod progress;
pub(crate) mod range;
mod read_from;
mod revisions;
mod scan;
mod shell;
mod text;
mod values;
mod view;
mod watch;
mod wildcard;
pub(crate) mod words;
mod write;
pub(crate) mod wrong_kind;

use std::cell::RefCell;
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, ReadFrom, Timestamp, Transaction, Ttl};
use quorate_proto::key;
use quorate_proto::keys::KeyKind;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

pub use self::kind::{KindArgs, KvKind};
pub(crate) use self::text::{decoded, open};
pub(crate) use self::values::EscapeArgs;
use self::values::ValueArgs;
use self::view::{ReadView, ViewArgs};
use self::write::WriteArgs;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Format};

/// Reads and writes keys.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_args(|arg| arg.global(true).display_order(100)))]
pub struct KvCommand {
    #[command(subcommand)]
    mode: KvMode,
    #[command(flatten)]
    connection: ConnectArgs,
}

// A single command, or the shell.
#[derive(Clone, Debug, clap::Subcommand)]
enum KvMode {
    #[command(flatten)]
    One(Box<Kv>),
    /// Run these commands interactively with history and completion, or from a pipe, one per line
    #[command(
        mut_arg("txn", |arg| arg.help("Start on transactional keys, as after `use txn`")),
        mut_arg("raw_keys", |arg| arg.help("Start on raw keys, as after `use raw`"))
    )]
    Shell {
        /// When reading from a pipe, continue after a failed command and exit with the first
        /// failure's code
        #[arg(long)]
        keep_going: bool,
        #[command(flatten)]
        keys: KindArgs,
        #[command(flatten)]
        escape_args: EscapeArgs,
    },
}

// The commands shared by the command line and the shell.
#[derive(Clone, Debug, clap::Subcommand)]
enum Kv {
    /// Write a value
    #[command(
        after_help = "Put -- before arguments that begin with a dash: quorate kv put -- -key -value",
        mut_arg("escapes", |arg| arg.conflicts_with("file")),
        mut_arg("txn", |arg| arg.conflicts_with_all(["ttl", "operation"]))
    )]
    Put {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        keys: KindArgs,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Read a value; exit code 1 if the key does not exist
    #[command(
        after_help = "A pipe or file gets the stored bytes and a newline. A terminal, or -o \
        table, gets \\xNN for unprintable bytes."
    )]
    Get {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Print only the stored bytes, without a newline, also on a terminal
        #[arg(long)]
        raw: bool,
        #[command(flatten)]
        view: ViewArgs,
        #[command(flatten)]
        from: read_from::ReadFromArgs,
        #[command(flatten)]
        options: KvArgs,
    },
    /// Delete a key; deleting a missing key is not an error
    #[command(mut_arg("txn", |arg| arg.conflicts_with("operation")))]
    Delete {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        #[command(flatten)]
        keys: KindArgs,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Delete all keys of a range or a prefix, after a confirmation
    DeleteRange(delete_range::DeleteRangeArgs),
    /// Compare and swap: write only if the current value matches; exit code 4 on a mismatch
    #[command(
        group = clap::ArgGroup::new("condition").required(true),
        after_help = "On a mismatch nothing is written, and stdout has the value that was found.",
        mut_arg("txn", |arg| arg.conflicts_with_all(["ttl", "operation"]))
    )]
    Cas {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Write only if the key currently has this value
        #[arg(long, value_name = "OLD", allow_negative_numbers = true, group = "condition")]
        expect: Option<OsString>,
        /// Write only if the key does not exist
        #[arg(long, group = "condition")]
        absent: bool,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        keys: KindArgs,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Add to a decimal number and print the sum; a key without a value counts as 0
    #[command(mut_arg("txn", |arg| arg.conflicts_with_all(["ttl", "operation"])))]
    Incr {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Amount to add; may be negative
        #[arg(allow_negative_numbers = true, default_value_t = 1)]
        by: i64,
        /// If this creates the key, expire it after this time: seconds, or 15m, 1h30m, 7d. An
        /// existing key keeps its TTL [default: never]
        #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = write::parse_ttl)]
        ttl: Option<Duration>,
        #[command(flatten)]
        keys: KindArgs,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Show a key's remaining time to live; exit code 1 if the key does not exist
    Ttl {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        #[command(flatten)]
        options: KvArgs,
    },
    /// Show the outcome of a write that was made with --operation
    #[command(after_help = "Exit code 0 committed, 1 failed, 2 pending, replicated or unknown.")]
    Operation {
        /// The operation id given to the write
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        id: String,
        /// The key that was written; limits the lookup to its region instead of all regions
        #[arg(long, allow_negative_numbers = true)]
        key: Option<String>,
        #[command(flatten)]
        output_args: output::OutputArgs,
    },
    /// List key-value pairs in key order
    Scan(scan::ScanArgs),
    /// List the prefixes and keys directly below a prefix, with --sizes like du
    Ls(ls::LsArgs),
    /// Count the keys and bytes of a range, with a hash of its pairs
    Checksum(checksum::ChecksumArgs),
    /// Print changes to a key, a prefix or a range as they happen
    Watch(watch::WatchArgs),
    /// Load TSV, CSV or JSON lines from a file, or from stdin with -; --key loads any table
    ///
    /// A file of keys and values needs no flag. `kv export` writes all three formats. `kv scan -o plain`
    /// writes TSV, which needs --keep-quotes if a key or value starts with a double quote. A key that
    /// occurs more than once is reported, and its last line wins.
    ///
    /// With --key, the cells of CSV and TSV become JSON strings. A line whose key is missing or
    /// repeated is reported and skipped.
    ///
    /// Files are UTF-8, or UTF-16 with a byte order mark, unless --encoding says otherwise. They may be
    /// compressed with gzip.
    Import(import::ImportArgs),
    /// Write pairs as TSV, CSV or JSON lines to a file, or to stdout
    Export(export::ExportArgs),
}

impl Kv {
    /// Returns true if `--timeout` limits the whole command, and not each of its steps.
    fn is_short(&self) -> bool {
        match self {
            Self::Put { .. }
            | Self::Get { .. }
            | Self::Delete { .. }
            | Self::Cas { .. }
            | Self::Incr { .. }
            | Self::Ttl { .. } => true,
            Self::Operation { key, .. } => key.is_some(),
            Self::DeleteRange(_)
            | Self::Scan(_)
            | Self::Ls(_)
            | Self::Checksum(_)
            | Self::Watch(_)
            | Self::Import(_)
            | Self::Export(_) => false,
        }
    }

    /// Returns true if the command changes keys.
    fn writes(&self) -> bool {
        match self {
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Cas { .. }
            | Self::Incr { .. }
            | Self::DeleteRange(_)
            | Self::Import(_) => true,
            Self::Get { .. }
            | Self::Ttl { .. }
            | Self::Operation { .. }
            | Self::Scan(_)
            | Self::Ls(_)
            | Self::Checksum(_)
            | Self::Watch(_)
            | Self::Export(_) => false,
        }
    }

    /// Returns true if the command can be a part of the shell's transaction.
    fn can_join_transaction(&self) -> bool {
        match self {
            Self::Put { .. }
            | Self::Get { .. }
            | Self::Delete { .. }
            | Self::Cas { .. }
            | Self::Incr { .. }
            | Self::Scan(_)
            | Self::Ls(_) => true,
            Self::DeleteRange(_)
            | Self::Ttl { .. }
            | Self::Operation { .. }
            | Self::Checksum(_)
            | Self::Watch(_)
            | Self::Import(_)
            | Self::Export(_) => false,
        }
    }

    fn reads_stdin(&self) -> bool {
        let stdin = Path::new("-");
        matches!(self, Self::Import(args) if args.file == stdin)
            || matches!(self, Self::Put { value, .. } | Self::Cas { value, .. }
                if value.file.as_deref() == Some(stdin))
    }
}

/// Flags shared by all single-key `kv` commands.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KvArgs {
    /// Print the serving region and leader, and the latency, on stderr
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

impl KvArgs {
    /// Parses the key, connects, and starts timing the operation.
    async fn begin<'a>(
        &self,
        lazy_client: &'a LazyClient,
        key: &str,
        kind: KvKind,
    ) -> CliResult<(&'a Client, Bytes, TimedOperation)> {
        let key = parse_bytes(key, "key")?;
        let client = lazy_client.client().await?;
        let timer =
            TimedOperation::begin(client, &KeyKind::from(kind).lookup_key(&key), self.verbose)
                .await?;
        Ok((client, key, timer))
    }
}

/// The time limit of a transactional put or deletion, unless `--timeout` is given. It outlasts the
/// locks of a dead client.
const TXN_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects on first use, so that bad input is rejected without a cluster and a shell connects
/// once.
struct LazyClient {
    connection: ConnectArgs,
    /// See [`Kv::is_short`].
    is_short: bool,
    /// True in a shell whose commands a person types.
    is_interactive: bool,
    client: OnceCell<Client>,
    /// The shell's open transaction, which all reads and writes then use.
    transaction: RefCell<Option<Transaction>>,
}

impl LazyClient {
    async fn client(&self) -> CliResult<&Client> {
        let connect = || async {
            let end = self.connection.end().filter(|_| self.is_short);
            self.connection.client().await.map(|client| client.until(end))
        };
        self.client.get_or_try_init(connect).await
    }

    fn transaction(&self) -> Option<Transaction> {
        self.transaction.borrow().clone()
    }

    /// Reports that a key is absent. To a person that is an answer, and to a script a failure.
    fn report_absence(&self, message: String) -> CliResult {
        if !self.is_interactive {
            return Err(CliFailure::error(message));
        }
        output::note(&message);
        Ok(())
    }

    /// Opens the view that a command reads.
    async fn view(&self, args: ViewArgs, from: ReadFrom) -> CliResult<ReadView> {
        let client = self.client().await?;
        match (self.transaction(), args.at) {
            (None, _) => args.open(client, from).await,
            (Some(transaction), None) => Ok(ReadView::of_transaction(client, transaction)),
            (Some(_), Some(_)) => Err(CliFailure::error(
                "a transaction reads as of its `begin`: omit --at, or `commit` or `rollback` first",
            )),
        }
    }

    /// Commits `writes`, and releases their locks before the process can exit.
    async fn commit_blind(&self, client: &Client, writes: &[(Bytes, Option<Bytes>)]) -> CliResult {
        let deadline = self.connection.given_timeout().unwrap_or(TXN_TIMEOUT);
        let client = client.with_deadline(deadline).awaiting_lock_release();
        Ok(client.write_blind_within_deadline(writes).await?)
    }
}

/// Runs the command.
///
/// # Errors
/// The input is invalid, the operation fails, or the key does not exist.
pub async fn run(KvCommand { mode, connection }: KvCommand) -> CliResult {
    let is_short = matches!(&mode, KvMode::One(command) if command.is_short());
    let (client, transaction) = Default::default();
    let is_interactive = matches!(mode, KvMode::Shell { .. }) && std::io::stdin().is_terminal();
    let lazy_client = LazyClient { connection, is_short, is_interactive, client, transaction };
    match mode {
        KvMode::One(command) => execute(*command, &lazy_client).await,
        KvMode::Shell { keep_going, keys, escape_args } => {
            shell::shell(&lazy_client, keys.named(), escape_args, keep_going).await
        }
    }
}

async fn execute(command: Kv, lazy_client: &LazyClient) -> CliResult {
    match command {
        Kv::Put { key, value, keys, options } => match keys.kind() {
            KvKind::Raw => write::put(lazy_client, &key, value.bytes()?, value.ttl, &options).await,
            KvKind::Transactional => {
                write::commit(lazy_client, &key, Some(value.bytes()?), &options).await
            }
        },
        Kv::Get { key, raw, view, from, options } => {
            get(lazy_client, &key, raw, view, from, &options).await
        }
        Kv::Delete { key, keys, options } => write::delete(lazy_client, &key, keys, &options).await,
        Kv::DeleteRange(args) => delete_range::delete_range(args, lazy_client).await,
        Kv::Cas { key, expect, absent: _, value, keys, options } => {
            let expected = expect.map(|text| value.expected(&text)).transpose()?;
            write::cas(lazy_client, &key, keys, expected, &value, &options).await
        }
        Kv::Incr { key, by, ttl, keys, options } => {
            write::incr(lazy_client, &key, keys, by, ttl, &options).await
        }
        Kv::Ttl { key, options } => ttl(lazy_client, &key, &options).await,
        Kv::Operation { id, key, output_args } => {
            let key = key.map(|text| parse_bytes(&text, "key")).transpose()?;
            write::status(lazy_client, &id, key, output_args.format()).await
        }
        Kv::Scan(args) => scan::scan(args, lazy_client).await,
        Kv::Ls(args) => ls::ls(args, lazy_client).await,
        Kv::Checksum(args) => checksum::checksum(args, lazy_client).await,
        Kv::Watch(args) => watch::watch(args, lazy_client).await,
        Kv::Import(args) => import::import(args, lazy_client).await,
        Kv::Export(args) => export::export(args, lazy_client).await,
    }
}

/// Parses a key, or a part of one, from the command line. `what` names it in the error.
pub(crate) fn parse_bytes(text: &str, what: &str) -> CliResult<Bytes> {
    key::parse(text)
        .map(Bytes::from)
        .map_err(|error| CliFailure::error(format!("the {what} `{text}` cannot be read: {error}")))
}

async fn get(
    lazy_client: &LazyClient,
    text: &str,
    raw: bool,
    view: ViewArgs,
    from: read_from::ReadFromArgs,
    options: &KvArgs,
) -> CliResult {
    let (client, key, timer) = options.begin(lazy_client, text, view.kind()).await?;
    let value = lazy_client.view(view, from.replica()).await?.get(key.clone()).await?;
    timer.report();
    let Some(value) = value else {
        let detail = match view.at {
            Some(at) => Some(format!(" as of {at}")),
            None if view.keys.names_raw() => None,
            None => {
                let other = view.kind().other_with(client, key).await;
                other.map(|other| format!("; it exists as a {other} key: {}", other.advice()))
            }
        };
        let detail = detail.unwrap_or_default();
        return lazy_client.report_absence(format!("no value under {text}{detail}"));
    };
    if raw {
        return output::emit_bytes(&value);
    }
    match options.output_args.format() {
        Format::Json => output::emit(&format!("{}\n", output::json_pair(&key, Some(&value)))),
        format @ (Format::Table | Format::Plain) => {
            output::emit_value(&value, format, "--raw prints it as it is stored")
        }
    }
}

async fn ttl(lazy_client: &LazyClient, text: &str, options: &KvArgs) -> CliResult {
    let (client, key, timer) = options.begin(lazy_client, text, KvKind::Raw).await?;
    let ttl = client.ttl(key.clone()).await?;
    timer.report();
    let seconds = match ttl {
        None => {
            let other = KvKind::Raw.other_with(client, key).await;
            let detail =
                other.map_or("", |_| "; it exists as a transactional key, which has no TTL");
            return lazy_client.report_absence(format!("no value under {text}{detail}"));
        }
        Some(Ttl::Forever) => None,
        Some(Ttl::Left(left)) => Some(left.as_secs().max(1)),
    };
    let format = options.output_args.format();
    let shown = match seconds {
        Some(seconds) if format == Format::Table => {
            humantime::format_duration(Duration::from_secs(seconds)).to_string()
        }
        Some(seconds) => seconds.to_string(),
        None => "forever".to_owned(),
    };
    let document = output::json_record(json!({"ttl_seconds": seconds}), &[("key", Some(&key[..]))]);
    emit_result(format, shown, &document)
}

/// Adds the timestamp of a snapshot to a JSON object.
fn with_snapshot(mut document: Value, at: Option<Timestamp>) -> Value {
    if let Some(at) = at {
        document["snapshot"] = output::timestamp(at.as_u64());
    }
    document
}

/// Prints `text`, or `document` for JSON output.
fn emit_result(format: Format, text: impl std::fmt::Display, document: &Value) -> CliResult {
    output::emit(&result_line(format, text, document))
}

/// Returns the line that [`emit_result`] prints.
fn result_line(format: Format, text: impl std::fmt::Display, document: &Value) -> String {
    match format {
        Format::Table | Format::Plain => format!("{text}\n"),
        Format::Json => format!("{document}\n"),
    }
}

/// The route and start time of an operation, for `--verbose`.
struct TimedOperation {
    started_at: Instant,
    route: Option<String>,
}

impl TimedOperation {
    async fn begin(client: &Client, key: &Bytes, verbose: bool) -> CliResult<Self> {
        let route = if verbose {
            let route = client.locate(key.clone()).await?;
            let region = route.region.id;
            let leader = route.leader.store;
            Some(format!("region {region}, leader {leader} at {}", route.address))
        } else {
            None
        };
        Ok(Self { started_at: Instant::now(), route })
    }
    fn report(&self) {
        if let Some(route) = &self.route {
            output::note(&format!("{route}, {} µs", self.started_at.elapsed().as_micros()));
        }
    }
}
