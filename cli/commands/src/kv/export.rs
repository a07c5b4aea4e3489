//! `quorate kv export`: writes a key range to a file that `kv import` can read.
//!
//! The data goes to FILE.partial, which is renamed once it is complete and synced, so that a
//! partial export is never mistaken for a complete one.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::bulk::BulkRecord;
use quorate_client::{Client, Timestamp};
use quorate_engine::rename_durably;
use quorate_proto::{KeyRange, key};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::as_of::AsOf;
use super::checkpoint::FileCheckpoint;
use super::compression::{gzip_member, has_gzip_name};
use super::formats::{FileFormat, Formulas};
use super::kind::KvKind;
use super::progress::FileProgress;
use super::range::{self, RangeArgs, RangeReader};
use super::view::{ReadView, ViewArgs};
use super::{LazyClient, parse_bytes, wildcard, with_snapshot, wrong_kind};
use crate::cluster::lock::lock;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format};

/// Writes pairs to a file.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
An export of raw keys is not a snapshot: a key written during it may have its old or its new \
value. Keys keep their expiry times. With --txn, the whole export is one snapshot, also after --resume.")]
pub(crate) struct ExportArgs {
    /// The file, or - for stdout. If its name ends in .gz, it is compressed
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    range: RangeArgs,
    /// Export only keys with this prefix, and remove it from them. START, END and --prefix
    /// include it
    #[arg(long, value_name = "PREFIX", allow_negative_numbers = true)]
    strip_prefix: Option<String>,
    #[command(flatten)]
    view: ViewArgs,
    /// File format [default: from the file extension, or else tsv]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Do not escape text that a spreadsheet would evaluate, such as =A1, +1, -A1 or @x
    #[arg(long)]
    allow_formulas: bool,
    /// Resume an interrupted export
    #[arg(long)]
    resume: bool,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    from: super::read_from::ReadFromArgs,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

/// The progress of an export.
#[derive(Default, Deserialize, Serialize)]
struct ExportState {
    bytes: u64,
    records: u64,
    /// The first key that is not exported yet.
    next: Vec<u8>,
    /// The read timestamp, or `None` for raw keys.
    snapshot: Option<u64>,
    /// False in the checkpoint of a release before 0.2.0, which wrote raw keys without their expiry.
    #[serde(default)]
    has_expiries: bool,
    /// Whether the key that equals `--strip-prefix` was left out.
    #[serde(default)]
    is_incomplete: bool,
}

/// Runs the command. The exit code is 2 if a key was left out.
///
/// # Errors
/// The input is invalid, the file cannot be written, or a scan fails.
pub(super) async fn export(args: ExportArgs, cluster: &LazyClient) -> CliResult {
    let range = args.selected_range()?;
    let stream = args.open_stream().map_err(|error| args.write_error(error))?;
    if stream.is_some() && args.resume {
        return Err(CliFailure::error("--resume needs a file, not stdout, a pipe or a device"));
    }
    if stream.is_none() && !args.force && args.file.exists() {
        let name = args.file.display();
        return Err(CliFailure::error(format!("{name} exists: replace it with --force")));
    }
    args.warn_of_misleading_name();
    let client = cluster.client().await?;
    wildcard::check_prefix(cluster, args.view, args.range.prefix.as_deref()).await?;
    wildcard::check_prefix(cluster, args.view, args.strip_prefix.as_deref()).await?;
    wrong_kind::check_range(client, args.view.keys, &range, args.from.raw_flags()).await?;
    // A progress bar would interleave with the records.
    let mut progress = if stream.as_ref().is_some_and(File::is_terminal) {
        FileProgress::with_counter(Default::default())
    } else {
        FileProgress::new("export", None)
    };
    let ExportState { records, bytes, snapshot, is_incomplete, .. } = match &stream {
        Some(file) => {
            let no_checkpoint = &mut FileCheckpoint::default();
            let view = args.view.open(client, args.from.replica()).await?;
            args.copy(
                &view,
                range.clone(),
                file,
                ExportState::default(),
                no_checkpoint,
                &mut progress,
            )
            .await?
        }
        None => args.save(client, range.clone(), &mut progress).await?,
    };
    let seconds = progress.seconds();
    let rate = progress.rate();
    drop(progress);
    let snapshot = snapshot.map(Timestamp::from_u64);
    let text = match args.output_args.format() {
        Format::Json => {
            let document = json!({
                "records": records, "bytes": bytes, "seconds": seconds, "records_per_second": rate,
            });
            with_snapshot(document, snapshot).to_string()
        }
        Format::Table | Format::Plain => {
            let records = output::plural(records, "record");
            let size = output::bytes(bytes);
            let at =
                snapshot.map_or_else(String::new, |at| format!(", as of {}", AsOf::Timestamp(at)));
            format!("exported {records}, {size}, in {seconds:.1} s ({}/s){at}", output::count(rate))
        }
    };
    if stream.is_some() {
        output::note(&text);
    } else {
        output::emit(&format!("{text}\n"))?;
    }
    if is_incomplete {
        let key = key::display(&args.stripped_prefix()?);
        let message = format!(
            "left out the key {key}, which would be empty: copy its value with `quorate kv get`"
        );
        return Err(CliFailure::new(Code::Degraded, message));
    }
    Ok(())
}

impl ExportArgs {
    /// Returns the prefix to remove, which is empty without `--strip-prefix`.
    fn stripped_prefix(&self) -> CliResult<Bytes> {
        parse_bytes(self.strip_prefix.as_deref().unwrap_or(""), "prefix")
    }

    /// Returns the part of the range whose keys have the prefix to remove.
    fn selected_range(&self) -> CliResult<KeyRange> {
        let range = self.range.non_empty_range()?;
        let prefix = self.stripped_prefix()?;
        range.intersection(&quorate_client::prefix(prefix.clone())).ok_or_else(|| {
            CliFailure::error(format!(
                "no key of the range starts with {}: include that in START, END or --prefix",
                key::display(&prefix)
            ))
        })
    }

    fn file_format(&self) -> FileFormat {
        self.format.unwrap_or_else(|| FileFormat::from_extension(&self.file))
    }

    fn warn_of_misleading_name(&self) {
        let extension = self.file.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        if ["zip", "zst", "xz", "bz2", "xlsx", "xls", "parquet"].contains(&extension.as_str()) {
            output::note(&format!(
                "warning: despite its name, the file is plain {}; the name can end in .tsv, .csv \
                 or .jsonl, and then .gz",
                self.file_format().name()
            ));
        }
    }

    /// Opens the target if it is stdout, a pipe or a device, which is written to and never
    /// replaced.
    fn open_stream(&self) -> io::Result<Option<File>> {
        if self.file == Path::new("-") || self.file == Path::new("/dev/stdout") {
            return Ok(Some(io::stdout().as_fd().try_clone_to_owned()?.into()));
        }
        let special = self.file.metadata().is_ok_and(|metadata| !metadata.is_file());
        special.then(|| File::options().write(true).open(&self.file)).transpose()
    }

    fn write_error(&self, error: io::Error) -> CliFailure {
        if self.file == Path::new("-") || self.file == Path::new("/dev/stdout") {
            return output::write_failure(error);
        }
        CliFailure::error(format!("cannot write {}: {error}", self.file.display()))
    }

    /// Exports into a regular file.
    async fn save(
        &self,
        client: &Client,
        mut range: KeyRange,
        progress: &mut FileProgress,
    ) -> CliResult<ExportState> {
        // Reject a bad --at before creating a file.
        let mut view = self.view.open(client, self.from.replica()).await?;
        let failed = |error| self.write_error(error);
        // Replace the target of a symlink, not the link itself.
        let path = self.file.canonicalize().unwrap_or_else(|_| self.file.clone());
        let mut partial = path.clone().into_os_string();
        partial.push(".partial");
        let file = open_exclusive(partial.as_ref()).map_err(failed)?;
        let replaced = path.metadata().ok().map(|metadata| metadata.permissions());
        if let Some(replaced) = &replaced {
            // Apply the replaced file's permissions from the start, but keep it writable for a
            // resume.
            file.set_permissions(Permissions::from_mode(replaced.mode() | 0o200))
                .map_err(failed)?;
        }
        let metadata = file.metadata().map_err(failed)?;
        let keys = range::describe(&range);
        let cluster = client.cluster_id();
        let formulas = if self.allow_formulas { " with --allow-formulas" } else { "" };
        let txn = match (self.view.kind(), self.view.at) {
            (KvKind::Raw, _) => String::new(),
            (KvKind::Transactional, None) => " with --txn".to_owned(),
            (KvKind::Transactional, Some(at)) => format!(" with --txn as of {at}"),
        };
        let strip = self.strip_prefix.as_ref().map(|it| format!(" with --strip-prefix {it}"));
        let strip = strip.unwrap_or_default();
        let format = self.file_format().name();
        let gzip = if has_gzip_name(&self.file) { " in gzip" } else { "" };
        let job = format!("{keys} of cluster {cluster} as {format}{gzip}{formulas}{txn}{strip}");
        let mut checkpoint = FileCheckpoint::new("export", &metadata, job);
        let done = match checkpoint.begin::<ExportState>(self.resume)? {
            Some(done) if !done.has_expiries && done.snapshot.is_none() => {
                output::note("the earlier run left out expiry times: starting at the beginning");
                checkpoint.remove();
                ExportState::default()
            }
            Some(done) if done.bytes <= metadata.len() => {
                output::note(&format!("resuming after {}", output::plural(done.records, "record")));
                range.start = done.next.clone().into();
                done
            }
            Some(_) | None => {
                checkpoint.remove();
                ExportState::default()
            }
        };
        if let Some(at) = done.snapshot.map(Timestamp::from_u64) {
            view = ReadView::at(client, at).await.map_err(|failure| CliFailure {
                message: format!("cannot resume: {}; omit --resume to start over", failure.message),
                ..failure
            })?;
        }
        file.set_len(done.bytes).map_err(failed)?;
        let done = self.copy(&view, range, &file, done, &mut checkpoint, progress).await;
        let done = done.map_err(|failure| CliFailure {
            message: format!("{}; repeat the command with --resume to continue", failure.message),
            ..failure
        })?;
        if let Some(replaced) = replaced {
            file.set_permissions(replaced).map_err(failed)?;
        }
        file.sync_all().and_then(|()| rename_durably(partial.as_ref(), &path)).map_err(failed)?;
        checkpoint.remove();
        Ok(done)
    }

    /// Appends the range to the file, continuing from `done`.
    async fn copy(
        &self,
        view: &ReadView,
        range: KeyRange,
        mut file: &File,
        mut done: ExportState,
        checkpoint: &mut FileCheckpoint,
        progress: &mut FileProgress,
    ) -> CliResult<ExportState> {
        let failed = |error| self.write_error(error);
        done.snapshot = view.timestamp().map(Timestamp::as_u64);
        done.has_expiries = true;
        let formulas = if self.allow_formulas { Formulas::Allow } else { Formulas::Escape };
        let prefix = self.stripped_prefix()?;
        RangeReader::with(view, range, false, async |reader| {
            loop {
                let mut part = reader.next_records().await?;
                done.is_incomplete |= strip_prefix(&mut part, &prefix);
                let mut text =
                    self.file_format().encode(&part, done.bytes == 0, formulas).map_err(failed)?;
                if has_gzip_name(&self.file) {
                    text = gzip_member(&text).map_err(failed)?;
                }
                file.write_all(&text).map_err(failed)?;
                done.bytes += text.len() as u64;
                done.records += part.len() as u64;
                progress.advance(part.len() as u64, done.bytes);
                let Some(rest) = &reader.rest else { return Ok(done) };
                if checkpoint.is_due() {
                    file.sync_data().map_err(failed)?;
                    done.next = rest.start.to_vec();
                    checkpoint.save(&done);
                }
            }
        })
        .await
    }
}

/// Removes `prefix` from keys that all start with it. Leaves out a key that would become empty,
/// because it could not be imported, and then returns true.
fn strip_prefix(records: &mut Vec<BulkRecord>, prefix: &Bytes) -> bool {
    let has_empty = !prefix.is_empty() && records.first().is_some_and(|first| first.key == prefix);
    if has_empty {
        records.remove(0);
    }
    for record in records {
        record.key = record.key.slice(prefix.len()..);
    }
    has_empty
}

/// Opens a file for appending, which only its owner can read if it is new. Fails if another export has locked it.
fn open_exclusive(path: &Path) -> io::Result<File> {
    let file = File::options().append(true).create(true).mode(0o600).open(path)?;
    if lock(&file).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
        return Err(io::Error::other("another export is writing it"));
    }
    Ok(file)
}
