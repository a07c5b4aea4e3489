//! The flags that say how a file is read, and the syntax that follows from them and its first line.

use std::fmt;

use encoding_rs::Encoding;
use quorate_proto::key;

use super::header::Header;
use super::record_keys::KeyArgs;
use super::rows::{Quotes, ReadError, Syntax};
use crate::kv::formats::FileFormat;
use crate::output::shell_word;

/// The delimiters that a header may have, the preferred one last.
const DELIMITERS: [u8; 4] = *b"|\t;,";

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
    /// Take all double quotes as text
    #[arg(long, conflicts_with = "unquote")]
    keep_quotes: bool,
    /// Every row is KEY,VALUE, or with --format tsv KEY TAB VALUE
    #[arg(long)]
    pub(super) no_header: bool,
    /// Skip this many lines, such as a title above the header
    #[arg(long, value_name = "LINES", default_value_t = 0, hide_default_value = true,
          value_parser = clap::value_parser!(u16).range(..=10_000))]
    pub(super) skip: u16,
    /// The encoding if it is not UTF-8, such as windows-1252
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    pub(super) encoding: Option<&'static Encoding>,
    /// Whether the records become transactional keys, which cannot expire or belong to etcd.
    #[arg(skip)]
    pub(super) is_transactional: bool,
}

impl Dialect {
    /// Returns the dialect of a file in which every line is KEY TAB VALUE.
    pub(super) fn plain_tsv() -> Self {
        Self {
            format: Some(FileFormat::Tsv),
            keep_quotes: true,
            no_header: true,
            ..Self::default()
        }
    }

    /// Returns whether the file may be TSV in which quotes are parsed, or a table in TSV.
    pub(super) fn may_be_tsv_with_quotes(&self, by_name: FileFormat) -> bool {
        self.unquote || (self.keys.is_table() && self.format.unwrap_or(by_name) == FileFormat::Tsv)
    }

    /// Returns the syntax of a file with this `first` line. `by_name` is what its extension suggests.
    pub(super) fn syntax(&self, first: &str, by_name: FileFormat) -> Result<Syntax, ReadError> {
        if first.is_empty() && self.skip > 0 {
            let message = format!("has nothing after line {}: check --skip", self.skip);
            return Err(ReadError::Refused(message));
        }
        // A record, unlike a header, may have any other delimiter in its value.
        let delimiter =
            if self.no_header && first.contains(',') { b',' } else { self.delimiter(first) };
        let format = self.format.map_or_else(|| self.detect(first, delimiter, by_name), Ok)?;
        let element = first.trim().strip_prefix('[').map(str::trim_start);
        let is_json = self.format.map_or(!first.contains('\t'), |it| it == FileFormat::Jsonl);
        if is_json
            && !self.no_header
            && element.is_some_and(|it| it.is_empty() || it.starts_with('{'))
        {
            let message = "is a JSON array, not one object per line: convert it with `jq -c '.[]'`";
            return Err(ReadError::Refused(message.to_owned()));
        }
        let has_quoted_header = || {
            let has_header =
                self.keys.is_table() || Header::parse(first, b'\t').has_key_and_value();
            has_header && !self.no_header && first.contains('"')
        };
        let quotes = if self.keep_quotes || format == FileFormat::Jsonl {
            Quotes::Text
        } else if self.unquote || format == FileFormat::Csv || has_quoted_header() {
            Quotes::Enclose
        } else {
            Quotes::Unknown
        };
        let delimiter = if format == FileFormat::Tsv { b'\t' } else { delimiter };
        Ok(Syntax { format, delimiter, quotes })
    }

    /// Returns the delimiter with which a header has the required columns, or else the most columns.
    fn delimiter(&self, header: &str) -> u8 {
        let fit = |delimiter: &u8| {
            let header = Header::parse(header, *delimiter);
            let has_columns = if self.keys.is_table() {
                self.keys.positions(&header).is_ok()
            } else {
                header.has_key_and_value()
            };
            (has_columns && header.names.len() > 1, header.names.len())
        };
        DELIMITERS.into_iter().max_by_key(fit).unwrap_or(b',')
    }

    fn detect(
        &self,
        first: &str,
        delimiter: u8,
        by_name: FileFormat,
    ) -> Result<FileFormat, ReadError> {
        if self.no_header {
            if first.split(',').next().is_some_and(|key| key.contains('\t')) {
                let message = "has a TAB in its first key: with --no-header, use --format tsv if \
                               TABs separate keys from values, or --format csv if commas do";
                return Err(ReadError::Refused(message.to_owned()));
            }
            // Spreadsheets separate cells with semicolons where numbers have a decimal comma.
            if delimiter == b','
                && Header::parse(first, b',').names.first().is_some_and(|key| key.contains(';'))
                && Header::parse(first, b';').names.len() > 1
            {
                let message = "has a semicolon in its first key: if semicolons separate keys from \
                               values, add the header `key;value` and omit --no-header; if commas \
                               do, use --format csv";
                return Err(ReadError::Refused(message.to_owned()));
            }
            return Ok(FileFormat::Csv);
        }
        // A key in TSV can start with a brace too.
        let may_be_tsv = first.contains('\t') && by_name != FileFormat::Jsonl;
        if first.trim_start().starts_with('{') && (self.keys.is_table() || !may_be_tsv) {
            return Ok(FileFormat::Jsonl);
        }
        if self.keys.is_table() {
            let is_csv = by_name == FileFormat::Tsv && delimiter != b'\t';
            return Ok(if is_csv { FileFormat::Csv } else { by_name });
        }
        if first.contains('\t') {
            // Quotes or an encoding column in the header mean CSV with TABs, which has no escapes.
            let header = Header::parse(first, b'\t');
            let has_csv_marks = first.contains('"') || header.position("encoding").is_some();
            let is_csv =
                header.has_key_and_value() && (has_csv_marks || by_name == FileFormat::Csv);
            return Ok(if is_csv && !self.unquote { FileFormat::Csv } else { FileFormat::Tsv });
        }
        let header = Header::parse(first, delimiter);
        let is_csv =
            header.has_key_and_value() || (by_name == FileFormat::Tsv && header.names.len() > 1);
        Ok(if is_csv { FileFormat::Csv } else { by_name })
    }
}

/// Checkpoints contain this text, so a change of its wording would keep them from being resumed.
impl fmt::Display for Dialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut flags = Vec::new();
        flags.extend(self.unquote.then(|| "--unquote".to_owned()));
        flags.extend(self.keep_quotes.then(|| "--keep-quotes".to_owned()));
        flags.extend(self.no_header.then(|| "--no-header".to_owned()));
        flags.extend(self.encoding.map(|it| flag("encoding", it.name())));
        flags.extend((self.skip > 0).then(|| format!("--skip {}", self.skip)));
        flags.extend(self.keys.columns.iter().map(|name| flag("key", name)));
        flags.extend(self.keys.prefix.iter().map(|it| flag("prefix", &key::display(it))));
        write!(f, "read as {}", self.format.map_or("the detected format", FileFormat::name))?;
        flags.iter().try_for_each(|flag| write!(f, " with {flag}"))
    }
}

/// Formats a flag and its value for a shell.
fn flag(name: &str, value: &str) -> String {
    let gap = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{gap}{}", shell_word(value))
}

fn parse_encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes()).ok_or(
        "use a name such as utf-8, windows-1252, latin1, macintosh, shift_jis, gbk or utf-16le, or \
         convert the file with `iconv -t UTF-8`",
    )
}
