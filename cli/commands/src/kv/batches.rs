//! Reads an import file into batches on a separate thread, a few batches ahead of the writer.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use clap::ValueEnum as _;
use encoding_rs::{Encoding, UTF_8};
use quorate_client::KvPair;
use quorate_proto::key;
use tokio::sync::mpsc;

use super::compression::decompressed;
use super::csv_rows::{CsvColumns, RowReader, rows};
use super::etcd_keys;
use super::formats::{FileFormat, parse_json};
use super::lines::{BadLine, Line, LineReader, LineSyntax, LineWarning};
use super::quoted_breaks::{Syntax, WholeRecords};
use super::record_keys::{KeyArgs, KeyBuilder};
use super::suggestion::Sampled;
use super::tables::{self, NeedsKey};
use super::text::{blank_lines, check_encoding, decoded, parse_encoding};
use super::tsv_header::TsvColumns;
use crate::exit::{CliFailure, CliResult};

/// Maximum pairs per batch.
const BATCH_PAIRS: usize = 256;
/// Target batch size in bytes. The pair that crosses it completes the batch.
const BATCH_BYTES: usize = 512 * 1024;
/// Batches read ahead.
const READ_AHEAD: usize = 4;
/// Bytes inspected to detect the format. Enough to reach the TAB after the longest possible key.
const HEAD_BYTES: u64 = 64 << 10;
const BUFFER_BYTES: usize = 256 << 10;

/// Options for parsing an import file.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct Dialect {
    #[command(flatten)]
    pub(super) keys: KeyArgs,
    /// File format [default: detected from the first line, or else from the file extension]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// TSV: remove the quotes that spreadsheets put around cells
    #[arg(long)]
    unquote: bool,
    /// The file has no header: every row is KEY,VALUE, or with --format tsv KEY TAB VALUE
    #[arg(long)]
    no_header: bool,
    /// Skip this many lines, such as a title above the header
    #[arg(long, value_name = "LINES", default_value_t = 0, hide_default_value = true,
          value_parser = clap::value_parser!(u16).range(..=10_000))]
    pub(super) skip: u16,
    /// The encoding if it is not UTF-8, such as windows-1252
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
    /// Whether the records become transactional keys, so that those of etcd are bad lines.
    #[arg(skip)]
    pub(super) is_transactional: bool,
}

impl std::fmt::Display for Dialect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let unquote = if self.unquote { " with --unquote" } else { "" };
        let no_header = if self.no_header { " with --no-header" } else { "" };
        write!(
            f,
            "read as {}{unquote}{no_header}",
            self.format.map_or("the detected format", FileFormat::name)
        )?;
        self.content_flags().try_for_each(|flag| write!(f, " with {flag}"))
    }
}

impl Dialect {
    fn content_flags(&self) -> impl Iterator<Item = String> {
        let prefix = self.keys.prefix.iter().map(|it| tables::flag("prefix", &key::display(it)));
        let skip = (self.skip > 0).then(|| format!("--skip {}", self.skip));
        let encoding = self.encoding.map(|it| tables::flag("encoding", it.name()));
        let key = self.keys.columns.iter().map(|name| tables::flag("key", name));
        encoding.into_iter().chain(skip).chain(key).chain(prefix)
    }

    /// Returns these options for a table whose header follows `skip` lines.
    pub(super) fn with_table(&self, skip: u16, key: &[String]) -> Self {
        let keys = KeyArgs { columns: key.to_vec(), ..self.keys.clone() };
        Self { keys, skip, no_header: false, ..self.clone() }
    }

    /// Returns the given flags that also apply to a table, for a shell.
    pub(super) fn table_flags(&self) -> impl Iterator<Item = String> {
        let format = self.format.and_then(|format| format.to_possible_value());
        let format = format.map(|format| tables::flag("format", format.get_name()));
        format
            .into_iter()
            .chain(self.unquote.then(|| "--unquote".to_owned()))
            .chain(self.content_flags())
    }
}

/// A function that returns the next record of a file, or `None` at its end.
type NextLine<'a> = Box<dyn FnMut() -> io::Result<Option<Line>> + 'a>;

/// An item that the reader thread sends to the importer.
pub(super) enum ImportEvent {
    /// Pairs with distinct keys, and the file offset after them.
    Batch(Vec<KvPair>, u64),
    /// An invalid line, with its number.
    Bad(u64, BadLine),
    /// A warning, with the number of the first line that it applies to.
    Warning(u64, LineWarning),
    /// Reading the file failed.
    ReadError(io::Error),
}

/// Opens a file, or stdin for `-`. Also returns the size if it is a regular file.
///
/// # Errors
/// The file cannot be opened.
pub(crate) fn open(path: &Path) -> CliResult<(Box<dyn Read + Send>, Option<u64>)> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(io::stdin()), None));
    }
    let open = || {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            return Err(io::Error::other("it is a directory"));
        }
        Ok((file, metadata.is_file().then_some(metadata.len())))
    };
    let (file, size) = open().map_err(|error| {
        CliFailure::error(format!("cannot read {}: {error}; check the path", path.display()))
    })?;
    Ok((Box::new(file), size))
}

/// Returns a reader of the file's records. `extension_format` is what its extension suggests.
pub(super) fn records<'a>(
    source: impl BufRead + 'a,
    dialect: Dialect,
    extension_format: FileFormat,
) -> io::Result<NextLine<'a>> {
    let mut source = blank_lines(source, dialect.skip)?;
    let (mut head, mut start) = (Vec::new(), 0);
    let mut limited = source.by_ref().take(HEAD_BYTES);
    // Find the first non-empty row. Spreadsheets write empty rows as bare delimiters.
    while limited.read_until(b'\n', &mut head)? > 0
        && (head[start..].trim_ascii().iter().all(|byte| b",;".contains(byte)))
    {
        start = head.len();
    }
    let first = head[start..].to_vec();
    if first.is_empty() && dialect.skip > 0 {
        let message = format!("has nothing after line {}: check --skip", dialect.skip);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let is_json = dialect.format.map_or(!head.contains(&b'\t'), |it| it == FileFormat::Jsonl);
    let element = first.trim_ascii().strip_prefix(b"[").map(<[u8]>::trim_ascii_start);
    if is_json && !dialect.no_header && element.is_some_and(|it| matches!(it, [] | [b'{', ..])) {
        let message = "is a JSON array, not one object per line: convert it with `jq -c '.[]'`";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut keys = KeyBuilder::new(&dialect.keys);
    let encoding = dialect.encoding;
    let is_transactional = dialect.is_transactional;
    let mut next = match dialect.keys.columns.is_empty() {
        true => pairs(source, head, &first, &dialect, extension_format)?,
        false => table(io::Cursor::new(head).chain(source), &first, dialect, extension_format)?,
    };
    Ok(Box::new(move || {
        let finish = |line: Line| Line {
            pair: check_decoded(line.pair, encoding)
                .and_then(|pair| keys.finish(pair, line.number))
                .and_then(|pair| {
                    let is_reserved = is_transactional && etcd_keys::is_reserved(&pair.0);
                    if is_reserved { Err(BadLine::EtcdKey) } else { Ok(pair) }
                }),
            ..line
        };
        Ok(next()?.map(finish))
    }))
}

/// Rejects a record in which the decoder has replaced bytes, and words the error for an import.
fn check_decoded(
    pair: Result<KvPair, BadLine>,
    encoding: Option<&'static Encoding>,
) -> Result<KvPair, BadLine> {
    let pair = pair.map_err(|why| if why == BadLine::NotText { BadLine::NotUtf8 } else { why })?;
    let has_replacement = |text: &[u8]| text.windows(3).any(|it| it == "\u{fffd}".as_bytes());
    match encoding.filter(|it| *it != UTF_8) {
        Some(encoding) if has_replacement(&pair.0) || has_replacement(&pair.1) => {
            Err(BadLine::WrongEncoding(encoding.name()))
        }
        Some(_) | None => Ok(pair),
    }
}

/// Returns a reader of a table whose first line is `first`.
fn table<'a>(
    source: impl BufRead + 'a,
    first: &[u8],
    dialect: Dialect,
    extension_format: FileFormat,
) -> io::Result<NextLine<'a>> {
    let is_object = first.trim_ascii_start().starts_with(b"{");
    let format = dialect.format.or(is_object.then_some(FileFormat::Jsonl));
    let (delimiter, has_quoting) = match format.unwrap_or(extension_format) {
        FileFormat::Jsonl => {
            let mut lines = LineReader::new(source, LineSyntax::Json);
            return Ok(Box::new(move || {
                lines.next_with(|line| (tables::parse_object(line, &dialect.keys), None))
            }));
        }
        FileFormat::Csv => (tables::delimiter(first, &dialect.keys), true),
        FileFormat::Tsv => {
            let delimiter =
                format.map_or_else(|| tables::delimiter(first, &dialect.keys), |_| b'\t');
            // In TSV a double quote is text, unless the header shows otherwise.
            (delimiter, delimiter != b'\t' || dialect.unquote || first.contains(&b'"'))
        }
    };
    let source: Box<dyn BufRead + 'a> = match has_quoting {
        true => Box::new(source),
        false => Box::new(WholeRecords::new(source, Syntax::Table)),
    };
    Ok(Box::new(tables::rows(RowReader::new(source, delimiter), &dialect.keys, has_quoting)?))
}

/// Returns a reader of a file of keys and values. `head` is what was read of it, up to and including
/// its first line, `first`.
fn pairs<'a>(
    mut source: impl BufRead + 'a,
    mut head: Vec<u8>,
    first: &[u8],
    dialect: &Dialect,
    extension_format: FileFormat,
) -> io::Result<NextLine<'a>> {
    let columns = if dialect.no_header {
        Some(CsvColumns::HEADERLESS)
    } else {
        CsvColumns::from_header(first)
    };
    let format = match dialect.format {
        Some(format) => format,
        None if dialect.no_header => FileFormat::Csv,
        // A header with quotes or an encoding column means tab-delimited CSV: TSV has neither.
        None if !dialect.unquote
            && TsvColumns::from_header(first)
                .is_some_and(|it| extension_format == FileFormat::Csv || it.is_csv()) =>
        {
            FileFormat::Csv
        }
        None if head.contains(&b'\t') => FileFormat::Tsv,
        None if first.starts_with(b"{") => FileFormat::Jsonl,
        None if columns.is_some() => FileFormat::Csv,
        None => extension_format,
    };
    let table = match format {
        FileFormat::Jsonl => NeedsKey::of_object(first),
        FileFormat::Tsv if dialect.format.is_none() && !head.contains(&b'\t') => {
            NeedsKey::of_header(first).filter(NeedsKey::has_several_names)
        }
        FileFormat::Tsv | FileFormat::Csv => None,
    };
    if let Some(mut table) = table {
        table.is_skipped = true;
        // One bad line, or a title, does not make the file a table.
        source.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        let is_pair = |line: &[u8]| match format {
            FileFormat::Jsonl => parse_json(line).is_ok(),
            FileFormat::Tsv | FileFormat::Csv => line.contains(&b'\t'),
        };
        if !head.split(|byte| *byte == b'\n').any(is_pair) {
            return Err(table.into());
        }
    }
    let columns = columns.or(first.is_empty().then_some(CsvColumns::HEADERLESS));
    let source = io::Cursor::new(head).chain(source);
    let syntax = match format {
        FileFormat::Tsv if dialect.unquote => LineSyntax::QuotedTsv,
        FileFormat::Tsv => LineSyntax::Tsv,
        FileFormat::Jsonl => LineSyntax::Json,
        FileFormat::Csv => {
            let message = "does not begin with a header in UTF-8 that names the columns key and value: \
                         add one, use --no-header if every row is KEY,VALUE, or name its --encoding";
            let columns = columns.ok_or_else(|| match NeedsKey::of_header(first) {
                Some(table) => table.into(),
                None => io::Error::new(io::ErrorKind::InvalidData, message),
            })?;
            return Ok(Box::new(rows(source, columns)));
        }
    };
    let source: Box<dyn BufRead + 'a> = match syntax {
        LineSyntax::Json => Box::new(source),
        LineSyntax::Tsv | LineSyntax::QuotedTsv => {
            Box::new(WholeRecords::new(source, Syntax::Pairs { has_quoting: dialect.unquote }))
        }
    };
    let lines = LineReader::new(source, syntax);
    let mut lines = if dialect.no_header { lines.without_header() } else { lines };
    Ok(Box::new(move || lines.next()))
}

/// Parses a file on a separate thread, a few batches ahead.
pub(super) fn read_batches(
    source: Box<dyn Read + Send>,
    path: &Path,
    dialect: Dialect,
) -> mpsc::Receiver<ImportEvent> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    let extension_format = FileFormat::from_extension(path);
    std::thread::spawn(move || {
        // Stop once the receiver is dropped.
        let mut send = |event| sender.blocking_send(event).is_ok();
        if let Err(error) = read_file(source, &dialect, extension_format, &mut send) {
            send(ImportEvent::ReadError(error));
        }
    });
    receiver
}

/// Sends the events of a file. Fails if its beginning cannot be read as `dialect` says.
fn read_file(
    source: impl Read,
    dialect: &Dialect,
    extension_format: FileFormat,
    send: &mut dyn FnMut(ImportEvent) -> bool,
) -> io::Result<()> {
    let mut content = decompressed(source)?;
    let mut head = Vec::new();
    if let Some(encoding) = dialect.encoding {
        content.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        check_encoding(&head, encoding)?;
    }
    let content = io::Cursor::new(head).chain(content);
    let mut text = Sampled::new(decoded(content, dialect.encoding));
    let buffered = BufReader::with_capacity(BUFFER_BYTES, &mut text);
    let read = records(buffered, dialect.clone(), extension_format)
        .map(|next| _ = ImportBatch::default().read(next, send));
    read.map_err(|error| text.explain(error, dialect, extension_format))
}

/// A batch that is being filled.
#[derive(Default)]
struct ImportBatch {
    pairs: Vec<KvPair>,
    keys: HashSet<Bytes>,
    bytes: usize,
    position: u64,
}

impl ImportBatch {
    /// Reads to the end of the file. Returns `None` if the receiver was dropped.
    fn read(
        &mut self,
        mut next: NextLine<'_>,
        send: &mut dyn FnMut(ImportEvent) -> bool,
    ) -> Option<()> {
        let mut warned = BTreeSet::new();
        loop {
            let line = match next() {
                Ok(Some(line)) => line,
                Ok(None) => return self.flush(send),
                Err(error) => {
                    self.flush(send)?;
                    return send(ImportEvent::ReadError(error)).then_some(());
                }
            };
            if let Some(warning) = line.warning.filter(|warning| warned.insert(*warning)) {
                send(ImportEvent::Warning(line.number, warning)).then_some(())?;
            }
            match line.pair {
                Ok((key, value)) => {
                    let full = self.pairs.len() >= BATCH_PAIRS || self.bytes >= BATCH_BYTES;
                    // A retry of the other records would write a large value again.
                    if full || value.len() >= BATCH_BYTES || self.keys.contains(&key) {
                        self.flush(send)?;
                    }
                    self.bytes += key.len() + value.len();
                    self.keys.insert(key.clone());
                    self.pairs.push((key, value));
                    self.position = line.position;
                }
                Err(why) => {
                    // Keep file order: send the preceding pairs first.
                    self.flush(send)?;
                    send(ImportEvent::Bad(line.number, why)).then_some(())?;
                }
            }
        }
    }

    fn flush(&mut self, send: &mut dyn FnMut(ImportEvent) -> bool) -> Option<()> {
        let batch = std::mem::take(self);
        self.position = batch.position;
        (batch.pairs.is_empty() || send(ImportEvent::Batch(batch.pairs, batch.position)))
            .then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(text: &str) -> Vec<String> {
        let mut seen = Vec::new();
        let mut lines = LineReader::new(text.as_bytes(), LineSyntax::Tsv);
        let mut show = |event| {
            seen.push(match event {
                ImportEvent::Batch(pairs, position) => {
                    let keys = pairs.iter().map(|(key, _)| String::from_utf8_lossy(key));
                    format!("{} to {position}", keys.collect::<Vec<_>>().join(" "))
                }
                ImportEvent::Bad(number, why) => format!("line {number}: {why}"),
                ImportEvent::Warning(number, warning) => format!("line {number}: {warning}"),
                ImportEvent::ReadError(error) => error.to_string(),
            });
            true
        };
        ImportBatch::default().read(Box::new(|| lines.next()), &mut show).unwrap();
        seen
    }

    #[test]
    fn no_batch_holds_a_key_twice() {
        assert_eq!(events("a\t1\nb\t2\na\t3\n"), ["a b to 8", "a to 12"]);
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
    fn a_byte_order_mark_is_not_part_of_the_first_key() {
        let utf16 = |mark: &[u8], bytes: fn(u16) -> [u8; 2]| {
            [
                mark,
                "é\t1\r\nb\t日本\r\n".encode_utf16().flat_map(bytes).collect::<Vec<_>>().as_slice(),
            ]
            .concat()
        };
        let marked = "\u{feff}é\t1\r\nb\t日本\r\n".as_bytes().to_vec();
        for text in
            [marked, utf16(b"\xff\xfe", u16::to_le_bytes), utf16(b"\xfe\xff", u16::to_be_bytes)]
        {
            let mut lines = LineReader::new(
                BufReader::new(decoded(io::Cursor::new(text), None)),
                LineSyntax::Tsv,
            );
            let mut next = || lines.next().unwrap().unwrap().pair.unwrap();
            assert_eq!(next(), (Bytes::from("é"), Bytes::from("1")));
            assert_eq!(next(), (Bytes::from("b"), Bytes::from("日本")));
        }
        // Invalid UTF-8 passes through, to be rejected line by line.
        let mut latin1 = Vec::new();
        decoded(&b"caf\xe9\t1"[..], None).read_to_end(&mut latin1).unwrap();
        assert_eq!(latin1, b"caf\xe9\t1");
    }

    #[test]
    fn each_warning_is_reported_once() {
        let seen = events("a\t1\t\nb\t\"2\"\nc\t3\t\n");
        assert_eq!(seen.len(), 3, "{seen:?}");
        assert!(seen[0].starts_with("line 1: a second TAB"));
        assert!(seen[1].starts_with("line 2: double quotes"));
        assert!(seen[2].starts_with("a b c to"));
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
