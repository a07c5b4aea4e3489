//! `quorate kv`: single keys, ranges, and files of them.
//!
//! Keys and values are written in one syntax everywhere: UTF-8, with `\xNN` for
//! every byte that is not printable.

mod batches;
mod checkpoint;
mod export;
mod formats;
mod from;
pub(crate) mod import;
pub(crate) mod lines;
pub(crate) mod progress;
mod range;
mod rows;
mod scan;
mod shell;
mod tsv_header;
mod verify;
mod watch;
mod write;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, Ttl};
use quorate_proto::key;
use quorate_proto::limits::MAX_VALUE_BYTES;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use self::write::WriteArgs;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format, Table};

/// Reads and writes keys.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_args(|arg| arg.global(true).display_order(100)))]
pub(crate) struct KvCommand {
    #[command(subcommand)]
    mode: KvMode,
    #[command(flatten)]
    connection: ConnectArgs,
}

// One command, or many.
#[derive(Clone, Debug, clap::Subcommand)]
enum KvMode {
    #[command(flatten)]
    One(Box<Kv>),
    /// Type these commands with history, completion and hints, or pipe them in, one a line
    Shell {
        /// From a pipe: go on after a command that failed, and end with the first one's exit code
        #[arg(long)]
        keep_going: bool,
    },
}

// What the command line and the shell both take.
#[derive(Clone, Debug, clap::Subcommand)]
enum Kv {
    /// Write a value
    #[command(
        after_help = "What begins with a dash stands behind two: quorate kv put -- -key -value"
    )]
    Put {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Read a value; exit code 1 where there is none
    Get {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Write the value's bytes as they are, without escapes and without a line end
        #[arg(long)]
        raw: bool,
        #[command(flatten)]
        from: from::From,
        #[command(flatten)]
        options: KvArgs,
    },
    /// Delete a key; deleting one that is not there is no error
    Delete {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Compare and swap: write only over an expected value; exit code 4 on a mismatch
    #[command(
        group = clap::ArgGroup::new("condition").required(true),
        after_help = "On a mismatch nothing is written, and stdout has the value that was found."
    )]
    Cas {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Only if the key has this value now
        #[arg(long, value_name = "OLD", allow_negative_numbers = true, group = "condition")]
        expect: Option<String>,
        /// Only if the key has no value now
        #[arg(long, group = "condition")]
        absent: bool,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Add to a decimal number and print the sum; a key without a value counts as 0
    Incr {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// What to add; may be negative
        #[arg(allow_negative_numbers = true, default_value_t = 1)]
        by: i64,
        #[command(flatten)]
        options: WriteArgs,
    },
    /// Tell how long a key has left to live; exit code 1 where it has no value
    Ttl {
        /// UTF-8, with \xNN for other bytes
        #[arg(allow_negative_numbers = true)]
        key: String,
        #[command(flatten)]
        options: KvArgs,
    },
    /// Tell what became of a write that was given --operation
    #[command(after_help = "Exit code 0 committed, 1 failed, 2 pending, replicated or unknown.")]
    Operation {
        /// The name that the write was given
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        id: String,
        /// The key that it wrote: only its region is asked, instead of all
        #[arg(long, allow_negative_numbers = true)]
        key: Option<String>,
        #[command(flatten)]
        shape: output::OutputArgs,
    },
    /// List pairs in the order of their keys
    Scan(scan::ScanArgs),
    /// Count the keys and bytes of a range, with a CRC-64 over its pairs
    Checksum {
        #[command(flatten)]
        range: range::RangeArgs,
        #[command(flatten)]
        shape: output::OutputArgs,
    },
    /// Print changes to a key, a prefix or a range as they happen
    Watch(watch::WatchArgs),
    /// Load TSV, CSV or JSON lines from a file, or from stdin with -
    Import(import::ImportArgs),
    /// Write pairs as TSV, CSV or JSON lines to a file, or to stdout
    Export(export::ExportArgs),
}

impl Kv {
    fn reads_stdin(&self) -> bool {
        let stdin = Path::new("-");
        matches!(self, Self::Import(args) if args.file == stdin)
            || matches!(self, Self::Put { value, .. } | Self::Cas { value, .. }
                if value.file.as_deref() == Some(stdin))
    }
}

/// What to write, and for how long.
#[derive(Clone, Debug, clap::Args)]
struct ValueArgs {
    /// UTF-8, with \xNN for other bytes
    #[arg(allow_negative_numbers = true, required_unless_present = "file")]
    value: Option<String>,
    /// Instead of VALUE: the bytes of this file as they are, or of stdin with -
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Let the key expire after this time: seconds, or 15m, 1h30m, 7d [default: never]
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = write::parse_ttl)]
    ttl: Option<Duration>,
}

impl ValueArgs {
    fn bytes(&self) -> CliResult<Bytes> {
        match &self.file {
            Some(file) => read(file),
            None => written(self.value.as_deref().unwrap_or_default(), "value"),
        }
    }
}

/// What all `kv` commands on single keys take.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KvArgs {
    /// Say on stderr which region and leader served it, and how long that took
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    shape: output::OutputArgs,
}

impl KvArgs {
    /// What an operation on the key that a person wrote begins with.
    async fn begin<'a>(
        &self,
        cluster: &'a LazyClient,
        key: &str,
    ) -> CliResult<(&'a Client, Bytes, TimedOperation)> {
        let key = written(key, "key")?;
        let client = cluster.client().await?;
        let timed = TimedOperation::begin(client, &key, self.verbose).await?;
        Ok((client, key, timed))
    }
}

/// Connects when first needed: bad input is refused without a cluster, and a shell connects once.
struct LazyClient {
    connection: ConnectArgs,
    client: OnceCell<Client>,
}

impl LazyClient {
    async fn client(&self) -> CliResult<&Client> {
        self.client.get_or_try_init(|| self.connection.client()).await
    }
}

/// Runs the command.
///
/// # Errors
/// Bad input, an operation that failed, or a key that is not there.
pub(crate) async fn run(KvCommand { mode, connection }: KvCommand) -> CliResult {
    let cluster = LazyClient { connection, client: OnceCell::new() };
    match mode {
        KvMode::One(command) => execute(*command, &cluster).await,
        KvMode::Shell { keep_going } => shell::shell(&cluster, keep_going).await,
    }
}

async fn execute(command: Kv, cluster: &LazyClient) -> CliResult {
    match command {
        Kv::Put { key, value, options } => {
            write::put(cluster, &key, value.bytes()?, value.ttl, &options).await
        }
        Kv::Get { key, raw, from, options } => get(cluster, &key, raw, from, &options).await,
        Kv::Delete { key, options } => write::delete(cluster, &key, &options).await,
        Kv::Cas { key, expect, absent: _, value, options } => {
            let expected = expect.map(|text| written(&text, "expected value")).transpose()?;
            write::cas(cluster, &key, expected, value.bytes()?, value.ttl, &options).await
        }
        Kv::Incr { key, by, options } => write::incr(cluster, &key, by, &options).await,
        Kv::Ttl { key, options } => ttl(cluster, &key, &options).await,
        Kv::Operation { id, key, shape } => {
            let key = key.map(|text| written(&text, "key")).transpose()?;
            write::status(cluster, &id, key, shape.format()).await
        }
        Kv::Scan(args) => scan::scan(args, cluster).await,
        Kv::Checksum { range, shape } => checksum(cluster, &range, shape.format()).await,
        Kv::Watch(args) => watch::watch(args, cluster).await,
        Kv::Import(args) => import::import(args, cluster).await,
        Kv::Export(args) => export::export(args, cluster).await,
    }
}

/// Reads what a person wrote.
pub(crate) fn written(text: &str, what: &str) -> CliResult<Bytes> {
    key::parse(text)
        .map(Bytes::from)
        .map_err(|error| CliFailure::error(format!("the {what} `{text}` cannot be read: {error}")))
}

/// The bytes of a file that is to be a value; no more than a little over what one may have.
fn read(file: &Path) -> CliResult<Bytes> {
    use std::io::Read as _;
    let (source, _) = batches::open(file)?;
    let mut value = Vec::new();
    let read = source.take(MAX_VALUE_BYTES as u64 + 1).read_to_end(&mut value);
    read.map_err(|error| CliFailure::error(format!("cannot read {}: {error}", file.display())))?;
    if value.len() > MAX_VALUE_BYTES {
        return Err(CliFailure::error(format!(
            "{} is longer than a value may be, {MAX_VALUE_BYTES} bytes: store it in parts",
            file.display()
        )));
    }
    Ok(value.into())
}

async fn get(
    cluster: &LazyClient,
    text: &str,
    raw: bool,
    from: from::From,
    options: &KvArgs,
) -> CliResult {
    use std::io::Write as _;
    let (client, key, timed) = options.begin(cluster, text).await?;
    let value = client.get_with(key.clone(), from.options()).await?;
    timed.report();
    let Some(value) = value else {
        return Err(CliFailure { code: Code::Error, words: format!("no value under {text}") });
    };
    if raw {
        let mut stdout = std::io::stdout().lock();
        let written = stdout.write_all(&value).and_then(|()| stdout.flush());
        return written.map_err(output::write_failure);
    }
    let value = key::display(&value);
    answer(options.shape.format(), &value, &json!({"key": key::display(&key), "value": value}))
}

async fn ttl(cluster: &LazyClient, text: &str, options: &KvArgs) -> CliResult {
    let (client, key, timed) = options.begin(cluster, text).await?;
    let ttl = client.ttl(key.clone()).await?;
    timed.report();
    let seconds = match ttl.ok_or_else(|| CliFailure::error(format!("no value under {text}")))? {
        Ttl::Forever => None,
        Ttl::Left(left) => Some(left.as_secs().max(1)),
    };
    let format = options.shape.format();
    let shown = match seconds {
        Some(seconds) if format == Format::Table => {
            humantime::format_duration(Duration::from_secs(seconds)).to_string()
        }
        Some(seconds) => seconds.to_string(),
        None => "forever".to_owned(),
    };
    answer(format, shown, &json!({"key": key::display(&key), "ttl_seconds": seconds}))
}

async fn checksum(cluster: &LazyClient, range: &range::RangeArgs, format: Format) -> CliResult {
    let range = range.ordered()?;
    let sum = cluster.client().await?.checksum(range).await?;
    let mut table = Table::new(&["crc64", "keys", "bytes"]);
    table.push(vec![json!(format!("{:016x}", sum.crc64)), json!(sum.keys), json!(sum.bytes)]);
    answer(format, table.render(format).trim_end(), &table.to_json()[0])
}

/// Writes the text, or for programs the document.
fn answer(format: Format, text: impl std::fmt::Display, document: &Value) -> CliResult {
    output::emit(&match format {
        Format::Table | Format::Plain => format!("{text}\n"),
        Format::Json => format!("{document}\n"),
    })
}

/// Who serves a key, and since when an operation on it runs.
struct TimedOperation {
    begun: Instant,
    route: Option<String>,
}

impl TimedOperation {
    async fn begin(client: &Client, key: &Bytes, verbose: bool) -> CliResult<Self> {
        let route = if verbose {
            let route = client.locate(key.clone()).await?;
            let (region, leader) = (route.region.id, route.leader.store);
            Some(format!("region {region}, leader {leader} at {}", route.address))
        } else {
            None
        };
        Ok(Self { begun: Instant::now(), route })
    }
    fn report(&self) {
        if let Some(route) = &self.route {
            output::note(&format!("{route}, {} µs", self.begun.elapsed().as_micros()));
        }
    }
}
