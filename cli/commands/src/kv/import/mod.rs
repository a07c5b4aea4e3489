//! `quorate kv import`: loads a file of records as fast as the cluster accepts them.
//!
//! A thread reads and parses the file, and batches are written with bounded concurrency. The last
//! line with a given key wins: no two batches in flight share a key, and no batch has a key twice.
//! So a batch whose outcome is unknown can simply be retried, because this import has not written
//! its keys in between. Transactional keys are committed batch by batch, not as one transaction.
//!
//! A batch that has failed is retried alone. On slow disks, it would otherwise keep missing its
//! deadline behind the other batches.
//!
//! The checkpoint is the file offset of the oldest batch in flight. A resumed import parses the
//! file from the start, to get the header and line numbers, and writes only the records after that
//! offset.
//!
//! A file passes through `rows` (text, split into cells), `records` (keys and values, with the help
//! of `pairs` and `tables`) and `batches`. Only the flags and the first line decide how it is read,
//! in `dialect`. A row that could be read in two ways is rejected, with the flags for each.

mod batches;
mod dialect;
mod dry_run;
mod header;
mod pairs;
mod raw;
mod record_keys;
mod records;
mod rows;
mod tables;
mod verify;

use std::collections::{BTreeMap, HashSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use quorate_backup::stall::{MARGIN, StallTimer};
use quorate_client::bulk::BulkRecord;
use quorate_client::{Client, TxnError, TxnResult};
use serde_json::json;
use tokio::sync::{RwLock, mpsc};

use self::batches::{Findings, ImportEvent, read_batches};
use self::dialect::Dialect;
use self::rows::ReadError;
use super::LazyClient;
use super::checkpoint::FileCheckpoint;
use super::compression::is_compressed;
use super::formats::FileFormat;
use super::kind::{KindArgs, KvKind};
use super::progress::FileProgress;
use super::text::open;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format};

/// How long an import may go without progress if neither `--retry` nor `--timeout` is given.
const DEFAULT_RETRY: Duration = Duration::from_secs(60);
/// Delay before a batch is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Loads records.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Any table other than keys and values needs --key, as in `--key id --prefix user/`.")]
pub(crate) struct ImportArgs {
    /// The file, or - for stdin
    pub(super) file: PathBuf,
    #[command(flatten)]
    keys: KindArgs,
    /// Stop at the first bad line instead of skipping it
    #[arg(long)]
    strict: bool,
    /// Write nothing: check the file and show its first records
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    dialect: Dialect,
    /// Expire keys after at most this long: seconds, or 15m, 1h30m, 7d
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, conflicts_with = "txn",
          value_parser = super::write::parse_ttl)]
    ttl: Option<Duration>,
    /// Resume an interrupted import of the same file
    #[arg(long)]
    resume: bool,
    /// Read every record back and compare
    #[arg(long)]
    verify: bool,
    /// Number of batches written concurrently
    #[arg(long, value_name = "COUNT", default_value_t = 16,
          value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: u16,
    /// Seconds to keep retrying while the cluster accepts no batch [default: a given
    /// --timeout, or 60]
    #[arg(long, value_name = "SECONDS", value_parser = crate::duration::seconds::<u64>(0..=86_400))]
    retry: Option<u64>,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

/// How the records of an import are written.
#[derive(Clone, Copy)]
struct Target {
    kind: KvKind,
    ttl: Option<Duration>,
}

/// The options of an import.
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// The file, or `-` for stdin.
    pub file: PathBuf,
    /// Stop at the first bad line instead of skipping it.
    pub strict: bool,
    /// Number of batches written concurrently.
    pub concurrency: u16,
    /// How long to keep retrying while the cluster accepts no batch.
    pub retry_timeout: Duration,
}

/// Runs the command. The exit code is 2 if lines were skipped, or if the cluster fails after it may
/// have applied a record.
///
/// # Errors
/// The file cannot be read, a batch is not accepted in time, or verification finds a difference.
pub(super) async fn import(mut args: ImportArgs, cluster: &LazyClient) -> CliResult {
    args.dialect.is_transactional = args.keys.kind() == KvKind::Transactional;
    let timeout = cluster.connection.given_timeout();
    let options = ImportOptions {
        file: args.file.clone(),
        strict: args.strict,
        concurrency: args.concurrency,
        retry_timeout: args.retry.map(Duration::from_secs).or(timeout).unwrap_or(DEFAULT_RETRY),
    };
    let (source, size) = open(&args.file)?;
    if size.is_none() && (args.verify || args.resume) {
        return Err(CliFailure::error(format!(
            "{} cannot be read twice: give a file to use --verify or --resume",
            display_name(&args.file)
        )));
    }
    let content_size = size.filter(|_| !is_compressed(&args.file));
    if args.dry_run {
        let events = read_batches(source, &args.file, args.dialect.clone());
        return dry_run::check(&args, events, FileProgress::new("check", content_size)).await;
    }
    let client = cluster.client().await?;
    let kind = args.keys.kind();
    if kind == KvKind::Raw {
        // A pipe can deliver any amount.
        crate::stream_gaps::warn_of_bulk_write(client, content_size.unwrap_or(u64::MAX)).await;
    }
    let checkpoint = match args.file.metadata().ok().zip(size) {
        Some((metadata, size)) => {
            let txn = if kind == KvKind::Transactional { " with --txn" } else { "" };
            let ttl = args.ttl.map(|ttl| format!(" with --ttl {}", ttl.as_secs()));
            let ttl = ttl.unwrap_or_default();
            let job = format!(
                "a file of {size} bytes changed at {}.{:09}, {}{txn}{ttl}, for cluster {}",
                metadata.mtime(),
                metadata.mtime_nsec(),
                args.dialect,
                client.cluster_id()
            );
            // Up to 0.1.8, offsets in such TSV counted added quotes and escapes, so they could be ahead
            // of the work. Under another name, those checkpoints give way to a start from the top.
            let by_name = FileFormat::from_extension(&args.file);
            let is_tsv = args.dialect.may_be_tsv_with_quotes(by_name);
            FileCheckpoint::new(if is_tsv { "import-tsv" } else { "import" }, &metadata, job)
        }
        None => FileCheckpoint::default(),
    };
    let position = checkpoint.begin(args.resume)?.unwrap_or(0);
    let mut progress = FileProgress::new("import", content_size);
    if position > 0 {
        output::note(&format!("resuming after {}", output::bytes(position)));
        progress.skip(position);
    }
    let in_flight = InFlight { position, checkpoint, ..InFlight::default() };
    let events = read_batches(source, &args.file, args.dialect.clone());
    let target = Target { kind, ttl: args.ttl };
    let started_at = Instant::now();
    let findings =
        load(client, target, events, &options, timeout, in_flight, &mut progress).await?;
    let Findings { bad_lines, repeats, expired } = findings;
    let records = progress.records();
    let seconds = progress.seconds();
    let rate = progress.rate();
    drop(progress);

    let verified = if args.verify {
        let (source, _) = open(&args.file)?;
        let progress = FileProgress::new("verify", content_size);
        let batches = read_batches(source, &args.file, args.dialect.clone());
        let verified = verify::verify(client, kind, batches, repeats, progress).await;
        Some(verified.map_err(|failure| {
            match failure.cause {
                Some(_) => failure.after("all records were written"),
                // A TTL is in whole seconds, so a key can expire up to a second early.
                None if args
                    .ttl
                    .is_some_and(|ttl| started_at.elapsed().as_secs() + 1 >= ttl.as_secs()) =>
                {
                    CliFailure::error(
                        "records expired before they were verified: use a longer --ttl",
                    )
                    .after("all records were written")
                }
                None => failure,
            }
        })?)
    } else {
        None
    };
    let text = match args.output_args.format() {
        Format::Json => json!({
            "records": records, "bad_lines": bad_lines, "repeated_keys": repeats, "seconds": seconds,
            "records_per_second": rate, "expired": expired, "verified": verified,
        })
        .to_string(),
        Format::Table | Format::Plain => {
            let skipped = if bad_lines == 0 {
                String::new()
            } else {
                format!(", {bad_lines} bad lines skipped")
            };
            let expired = if expired == 0 {
                String::new()
            } else {
                format!(", {} skipped", output::plural(expired, "expired record"))
            };
            let read_back =
                verified.map_or_else(String::new, |count| format!(", {count} read back and equal"));
            format!(
                "imported {} in {seconds:.1} s ({}/s){skipped}{expired}{}{read_back}",
                output::plural(records, "record"),
                output::count(rate),
                findings.describe_repeats()
            )
        }
    };
    output::emit_done(&format!("{text}\n"))?;
    if bad_lines > 0 { Err(CliFailure::quiet(Code::Degraded)) } else { Ok(()) }
}

/// Imports a file of KEY TAB VALUE lines, and counts the written records in `counter`. Bad lines are
/// not imported.
///
/// # Errors
/// The same as for the command.
pub async fn load_counted(
    client: &Client,
    kind: KvKind,
    options: &ImportOptions,
    counter: Arc<AtomicU64>,
) -> CliResult {
    let (source, _) = open(&options.file)?;
    let events = read_batches(source, &options.file, Dialect::plain_tsv());
    load(
        client,
        Target { kind, ttl: None },
        events,
        options,
        None,
        InFlight::default(),
        &mut FileProgress::with_counter(counter),
    )
    .await
    .map(|_| ())
}

/// Reads back and compares every record of such a file. Returns their number.
///
/// # Errors
/// Records are missing or differ, or cannot be read.
pub async fn verify_counted(
    client: &Client,
    kind: KvKind,
    file: &Path,
    counter: Arc<AtomicU64>,
) -> CliResult<u64> {
    let (source, _) = open(file)?;
    let events = read_batches(source, file, Dialect::plain_tsv());
    verify::verify(client, kind, events, 0, FileProgress::with_counter(counter)).await
}

/// Returns the file's name for messages.
fn display_name(path: &Path) -> std::borrow::Cow<'_, str> {
    if path.as_os_str() == "-" { "stdin".into() } else { path.to_string_lossy() }
}

/// Writes all batches.
async fn load(
    client: &Client,
    target: Target,
    mut events: mpsc::Receiver<ImportEvent>,
    options: &ImportOptions,
    timeout: Option<Duration>,
    mut in_flight: InFlight,
    progress: &mut FileProgress,
) -> CliResult<Findings> {
    let retry_timeout = options.retry_timeout;
    let retries = Retries {
        timeout: retry_timeout,
        turn: RwLock::new(()),
        progress_at: Instant::now().into(),
    };
    let mut writing = FuturesUnordered::new();
    let mut findings = Findings::default();
    let mut repeated = HashSet::new();
    loop {
        // Keep writing while the input stalls: a commit that is not polled would hold its locks.
        let event = tokio::select! {
            biased;
            event = events.recv() => event,
            Some(done) = writing.next() => {
                finish_batch(done, &mut writing, &mut in_flight, progress).await?;
                continue;
            }
        };
        let Some(event) = event else { break };
        match event {
            // Already written by an earlier run.
            ImportEvent::Batch(_, position) if position <= in_flight.position => repeated.clear(),
            ImportEvent::Batch(records, position) => {
                while writing.len() >= usize::from(options.concurrency)
                    || in_flight.shares_key_with(&records)
                {
                    let Some(done) = writing.next().await else { break };
                    finish_batch(done, &mut writing, &mut in_flight, progress).await?;
                }
                let id = in_flight.add(&records, position);
                let timer = StallTimer::new(timeout.map(|timeout| timeout.max(retry_timeout)));
                let repeated = std::mem::take(&mut repeated);
                writing.push(write(client.clone(), target, records, repeated, id, &retries, timer));
            }
            ImportEvent::Bad(number, why) => {
                findings.bad_lines += 1;
                let line = format!("{} line {number}: {why}", display_name(&options.file));
                if options.strict {
                    while let Some(done) = writing.next().await {
                        finish_batch(done, &mut writing, &mut in_flight, progress).await?;
                    }
                    return Err(CliFailure::error(format!(
                        "{line}; stopped, with {} records written (omit --strict to skip bad \
                         lines)",
                        progress.records()
                    )));
                }
                progress.warn(&line);
            }
            ImportEvent::Repeat(repeat) => {
                findings.add_repeat(&repeat, &display_name(&options.file), progress);
                repeated.insert(repeat.key);
            }
            ImportEvent::ReadError(error) => {
                while let Some(done) = writing.next().await {
                    finish_batch(done, &mut writing, &mut in_flight, progress).await?;
                }
                return Err(read_failure(&error, &options.file, progress.records()));
            }
        }
    }
    while let Some(done) = writing.next().await {
        finish_batch(done, &mut writing, &mut in_flight, progress).await?;
    }
    in_flight.checkpoint.remove();
    Ok(Findings { expired: in_flight.expired, ..findings })
}

/// Describes an `error` in reading the file at `path`, after this many `records` were written.
fn read_failure(error: &ReadError, path: &Path, records: u64) -> CliFailure {
    let file = display_name(path);
    CliFailure::error(format!("{file} {error}; stopped, with {records} records written"))
}

/// A batch that was written.
struct WrittenBatch {
    id: u64,
    records: u64,
    /// The number of further records, which had expired.
    expired: u64,
}

/// Records a written batch, or ends the import with the failure of `done`.
async fn finish_batch(
    done: CliResult<WrittenBatch>,
    writing: &mut FuturesUnordered<impl Future<Output = CliResult<WrittenBatch>>>,
    in_flight: &mut InFlight,
    progress: &mut FileProgress,
) -> CliResult {
    let done = match done {
        Ok(done) => done,
        Err(failure) => {
            // Codes 1 and 3 mean that nothing was written, which only the other batches can confirm.
            let mut may_have_written = failure.code == Code::Degraded || progress.records() > 0;
            while !may_have_written && let Some(other) = writing.next().await {
                may_have_written = other.err().is_none_or(|it| it.code == Code::Degraded);
            }
            let code = if may_have_written { Code::Degraded } else { failure.code };
            let message = format!(
                "{}; {}{} records were written; run the import again: rewriting a record is \
                 harmless (--resume skips the part of a file that is already imported)",
                failure.message,
                if may_have_written { "at least " } else { "" },
                progress.records()
            );
            return Err(CliFailure { code, message, ..failure });
        }
    };
    in_flight.remove(done.id);
    in_flight.expired += done.expired;
    progress.advance(done.records, in_flight.written_offset());
    Ok(())
}

/// What the batches of one import share to pace their retries.
struct Retries {
    timeout: Duration,
    /// Shared by first attempts, and held alone by a batch that is being retried.
    turn: RwLock<()>,
    /// When a batch was last written.
    progress_at: Mutex<Instant>,
}

/// Writes one batch, retrying until it succeeds or no batch has succeeded for the timeout.
async fn write(
    client: Client,
    target: Target,
    records: Vec<BulkRecord>,
    repeated: HashSet<Bytes>,
    id: u64,
    retries: &Retries,
    mut timer: StallTimer,
) -> CliResult<WrittenBatch> {
    let started = Instant::now();
    let has_time = || started.max(*retries.progress_at.lock()).elapsed() + MARGIN < retries.timeout;
    let mut shared_turn = Some(retries.turn.read().await);
    let mut _own_turn = None;
    let mut may_have_written = false;
    loop {
        let attempt =
            write_once(&client, target, records.clone(), &repeated, &mut may_have_written);
        let error = match timer.attempt(attempt).await? {
            Ok(expired) => {
                *retries.progress_at.lock() = Instant::now();
                let records = (records.len() - expired) as u64;
                return Ok(WrittenBatch { id, records, expired: expired as u64 });
            }
            Err(error) => error,
        };
        let is_retried = should_retry(&error) && has_time();
        let failure = CliFailure::from(error);
        may_have_written |= failure.code == Code::Degraded;
        if is_retried && shared_turn.take().is_some() {
            _own_turn = Some(retries.turn.write().await);
        }
        if !is_retried || !has_time() {
            let code = if may_have_written { Code::Degraded } else { failure.code };
            return Err(CliFailure { code, ..failure });
        }
        timer.record_progress(retries.progress_at.lock().elapsed());
        timer.pause(RETRY_DELAY).await;
    }
}

/// Makes one attempt, and returns the number of expired records. Sets `has_committed` once a part of a
/// transactional batch has committed.
async fn write_once(
    client: &Client,
    target: Target,
    mut records: Vec<BulkRecord>,
    repeated: &HashSet<Bytes>,
    has_committed: &mut bool,
) -> TxnResult<usize> {
    match target.kind {
        KvKind::Raw => Ok(raw::write(client, records, repeated, target.ttl).await?),
        KvKind::Transactional => {
            records.sort_unstable_by(|one, other| one.key.cmp(&other.key));
            let client = client.awaiting_lock_release();
            client.load_transactional_observed(&records, || *has_committed = true).await?;
            Ok(0)
        }
    }
}

/// Returns whether a batch should be retried. Rewriting records that were applied is harmless.
fn should_retry(error: &TxnError) -> bool {
    error.is_undetermined()
        || error.is_retryable()
        || matches!(error, TxnError::Failed(error) if error.is_undetermined())
}

/// The keys of all batches that are being written.
#[derive(Default)]
struct InFlight {
    /// The file offset after the newest batch.
    position: u64,
    keys: HashSet<Bytes>,
    /// The keys of each batch, by its starting offset, which serves as its id.
    batches: BTreeMap<u64, Vec<Bytes>>,
    checkpoint: FileCheckpoint,
    /// The number of expired records in the batches that have ended.
    expired: u64,
}

impl InFlight {
    fn shares_key_with(&self, records: &[BulkRecord]) -> bool {
        records.iter().any(|record| self.keys.contains(&record.key))
    }
    fn add(&mut self, records: &[BulkRecord], position: u64) -> u64 {
        let id = std::mem::replace(&mut self.position, position);
        let keys: Vec<Bytes> = records.iter().map(|record| record.key.clone()).collect();
        self.keys.extend(keys.iter().cloned());
        self.batches.insert(id, keys);
        id
    }
    fn remove(&mut self, id: u64) {
        for key in self.batches.remove(&id).unwrap_or_default() {
            self.keys.remove(&key);
        }
        if self.written_offset() > id && self.checkpoint.is_due() {
            self.checkpoint.save(&self.written_offset());
        }
    }
    /// Returns the file offset up to which all records are written.
    fn written_offset(&self) -> u64 {
        self.batches.keys().next().copied().unwrap_or(self.position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_keep_their_description_of_the_dialect() {
        assert_eq!(Dialect::default().to_string(), "read as the detected format");
    }

    #[test]
    fn a_checkpoint_does_not_pass_a_batch_in_flight() {
        let mut in_flight = InFlight::default();
        let [first, second, third] = [10, 20, 30].map(|position| in_flight.add(&[], position));
        for (done, written) in [(second, 0), (first, 20), (third, 30)] {
            in_flight.remove(done);
            assert_eq!(in_flight.written_offset(), written);
        }
    }

    #[test]
    fn a_batch_waits_while_one_of_its_keys_is_in_flight() {
        let pair = |key: &'static str| BulkRecord {
            key: key.into(),
            value: Bytes::new(),
            expires_ms: None,
        };
        let mut in_flight = InFlight::default();
        let id = in_flight.add(&[pair("a"), pair("b")], 8);
        assert!(in_flight.shares_key_with(&[pair("c"), pair("b")]));
        assert!(!in_flight.shares_key_with(&[pair("c")]));
        in_flight.remove(id);
        assert!(!in_flight.shares_key_with(&[pair("a")]));
    }
}
