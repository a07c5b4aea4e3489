//! Reads an import file into batches on a separate thread, a few batches ahead of the writer.

use std::collections::HashSet;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use quorate_client::bulk::BulkRecord;
use tokio::sync::mpsc;

use super::dialect::Dialect;
use super::records::{Line, read_records};
use super::rows::ReadError;
use crate::kv::formats::FileFormat;
use crate::kv::lines::{BadLine, excerpt};
use crate::kv::progress::FileProgress;

/// Maximum records per batch.
const BATCH_RECORDS: usize = 256;
/// Target batch size in bytes. The record that crosses it completes the batch.
const BATCH_BYTES: usize = 512 * 1024;
/// Batches read ahead.
const READ_AHEAD: usize = 4;
/// Maximum number of repeated keys that are shown, so that they leave room for bad lines.
const SHOWN_REPEATS: u64 = 5;

/// An item that the reader thread sends to the importer.
pub(super) enum ImportEvent {
    /// Records with distinct keys, and the file offset after them.
    Batch(Vec<BulkRecord>, u64),
    /// An invalid line, with its number.
    Bad(u64, BadLine),
    /// A record of the next batch replaces an earlier one of the file.
    Repeat(Repeat),
    /// Reading the file failed.
    ReadError(ReadError),
}

/// A key that occurs again in a file of keys and values.
pub(super) struct Repeat {
    pub(super) key: Bytes,
    line: u64,
    first_line: u32,
}

/// What an import reports besides its records.
#[derive(Clone, Copy, Default)]
pub(super) struct Findings {
    pub(super) bad_lines: u64,
    /// The number of records that replace an earlier one.
    pub(super) repeats: u64,
    /// The number of records that were skipped because they had expired.
    pub(super) expired: u64,
}

impl Findings {
    /// Counts a repeated key of `file`, and shows it if it is among the first.
    pub(super) fn add_repeat(&mut self, repeat: &Repeat, file: &str, progress: &mut FileProgress) {
        let Repeat { key, line, first_line } = repeat;
        self.repeats += 1;
        if self.repeats <= SHOWN_REPEATS {
            let key = excerpt(key);
            progress.warn(&format!(
                "{file} line {line}: the key {key} repeats line {first_line}; the last line wins"
            ));
        }
    }

    /// Describes the repeated keys for the end of a summary, if there are any.
    pub(super) fn describe_repeats(self) -> String {
        if self.repeats == 0 {
            return String::new();
        }
        format!(", {} replaced by a later line", crate::output::plural(self.repeats, "record"))
    }
}

/// Parses a file on a separate thread, a few batches ahead.
pub(super) fn read_batches(
    source: Box<dyn Read + Send>,
    path: &Path,
    dialect: Dialect,
) -> mpsc::Receiver<ImportEvent> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    let by_name = FileFormat::from_extension(path);
    std::thread::spawn(move || {
        let mut batcher = Batcher { sender, batch: Batch::default() };
        let read = read_records(source, &dialect, by_name, &mut |line| batcher.add(line));
        if let Err(error) = batcher.flush().and(read) {
            // This fails only if the importer has ended.
            let _ = batcher.send(ImportEvent::ReadError(error));
        }
    });
    receiver
}

struct Batcher {
    sender: mpsc::Sender<ImportEvent>,
    batch: Batch,
}

/// A batch that is being filled.
#[derive(Default)]
struct Batch {
    records: Vec<BulkRecord>,
    keys: HashSet<Bytes>,
    bytes: usize,
    position: u64,
}

impl Batcher {
    fn add(&mut self, line: Line) -> Result<(), ReadError> {
        let record = match line.record {
            Ok(record) => record,
            Err(why) => {
                // Keep file order: send the preceding records first.
                self.flush()?;
                return self.send(ImportEvent::Bad(line.number, why));
            }
        };
        let is_full = self.batch.records.len() >= BATCH_RECORDS || self.batch.bytes >= BATCH_BYTES;
        // A retry of the other records would write a large value again.
        if is_full || record.value.len() >= BATCH_BYTES || self.batch.keys.contains(&record.key) {
            self.flush()?;
        }
        if let Some(first_line) = line.repeats {
            let key = record.key.clone();
            self.send(ImportEvent::Repeat(Repeat { key, line: line.number, first_line }))?;
        }
        self.batch.bytes += record.size();
        self.batch.keys.insert(record.key.clone());
        self.batch.records.push(record);
        self.batch.position = line.position;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), ReadError> {
        let Batch { records, position, .. } = std::mem::take(&mut self.batch);
        if records.is_empty() { Ok(()) } else { self.send(ImportEvent::Batch(records, position)) }
    }

    /// Fails once the receiver is dropped, which stops the reading.
    fn send(&self, event: ImportEvent) -> Result<(), ReadError> {
        self.sender
            .blocking_send(event)
            .map_err(|_| ReadError::Io(io::ErrorKind::BrokenPipe.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(text: &str) -> Vec<String> {
        let source = Box::new(io::Cursor::new(text.to_owned()));
        let mut events = read_batches(source, Path::new("-"), Dialect::default());
        let show = |event| match event {
            ImportEvent::Batch(records, position) => {
                let keys = Vec::from_iter(records.iter().map(|it| excerpt(&it.key)));
                format!("{} to {position}", keys.join(" "))
            }
            ImportEvent::Bad(number, why) => format!("line {number}: {why}"),
            ImportEvent::Repeat(it) => format!("{} repeats {}", it.line, it.first_line),
            ImportEvent::ReadError(error) => error.to_string(),
        };
        std::iter::from_fn(|| events.blocking_recv()).map(show).collect()
    }

    #[test]
    fn a_repeated_key_is_reported_and_starts_a_batch() {
        assert_eq!(events("a\t1\nb\t2\na\t3\n"), ["a b to 8", "3 repeats 1", "a to 12"]);
    }

    #[test]
    fn a_large_value_has_a_batch_of_its_own() {
        let seen = events(&format!("a\t1\nb\t{}\nc\t3\n", "v".repeat(BATCH_BYTES)));
        assert_eq!(Vec::from_iter(seen.iter().map(|it| &it[..4])), ["a to", "b to", "c to"]);
    }

    #[test]
    fn a_bad_line_is_reported_in_file_order() {
        let seen = events("a\t1\nbad\nb\t2\n");
        assert_eq!(seen, ["a to 4", "line 2: no TAB between key and value", "b to 12"]);
    }

    #[test]
    fn batches_are_bounded() {
        let text: String = (0..600).map(|number| format!("{number}\tv\n")).collect();
        assert_eq!(events(&text).len(), 3);
        let text: String =
            (0..4).map(|number| format!("{number}\t{}\n", "v".repeat(300_000))).collect();
        assert_eq!(events(&text).len(), 2);
    }
}
