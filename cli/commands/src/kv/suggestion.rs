//! Finds the flags with which a refused table can be imported, by trying them on its first rows.

use std::io::{self, Read};
use std::path::Path;

use csv::ReaderBuilder;
use serde_json::Value;
use thiserror::Error;

use super::batches::{Dialect, records};
use super::csv_rows::DELIMITERS;
use super::formats::FileFormat;
use super::lines::{BadLine, NAME_THE_ENCODING};
use super::tables::{self, MissingColumn, NeedsKey, flag, is_identifier};
use super::text::{blank_lines, is_mostly_utf8};
use super::tsv_header::is_column_name;

/// The bytes on which flags are tried.
const SAMPLE_BYTES: usize = 256 << 10;
/// The most lines that a title above a header can have.
const MAX_TITLE_LINES: u16 = 30;
/// The most columns that are tried alone as the key, and in pairs.
const MAX_SINGLE_COLUMNS: usize = 30;
const MAX_PAIRED_COLUMNS: usize = 6;

/// A reader that keeps the beginning of its text.
pub(super) struct Sampled<R> {
    source: R,
    sample: Vec<u8>,
}

impl<R: Read> Sampled<R> {
    pub(super) fn new(source: R) -> Self {
        Self { source, sample: Vec::new() }
    }

    /// Adds a suggestion to the error for a table that needs other flags than `dialect`.
    pub(super) fn explain(
        mut self,
        error: io::Error,
        dialect: &Dialect,
        by_name: FileFormat,
    ) -> io::Error {
        let Some(cause) = error.get_ref() else { return error };
        let needs_key = cause.downcast_ref::<NeedsKey>();
        if needs_key.is_none() && !cause.is::<MissingColumn>() {
            return error;
        }
        // After an error, the sample is just shorter.
        let _ = io::copy(&mut self.by_ref().take(SAMPLE_BYTES as u64), &mut io::sink());
        let is_cut = self.sample.len() >= SAMPLE_BYTES;
        if is_cut && let Some(end) = self.sample.iter().rposition(|it| b"\r\n".contains(it)) {
            self.sample.truncate(end);
        }
        let sample = Sample { text: &self.sample, is_cut, dialect, by_name };
        let remedy = if needs_key.is_some() { sample.find_key() } else { sample.find_header() };
        let is_skipped = needs_key.is_some_and(|it| it.is_skipped);
        let may_be_pairs = needs_key.is_some_and(NeedsKey::has_two_columns);
        io::Error::new(
            error.kind(),
            WrongFlags { problem: error.to_string(), remedy, may_be_pairs, is_skipped },
        )
    }
}

impl<R: Read> Read for Sampled<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        let room = SAMPLE_BYTES - self.sample.len();
        self.sample.extend_from_slice(&buffer[..count.min(room)]);
        Ok(count)
    }
}

/// The error for a table that cannot be read with the given flags.
#[derive(Debug, Error)]
#[error("{problem}")]
pub(super) struct WrongFlags {
    problem: String,
    remedy: Remedy,
    /// Whether the file could also be keys and values without a header.
    may_be_pairs: bool,
    /// Whether the file is in a valid format, so that all its lines count as skipped.
    pub(super) is_skipped: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Remedy {
    /// Skip this many lines, and take the key from these columns.
    Flags {
        skip: u16,
        key: Vec<String>,
    },
    NameTheEncoding,
    AddHeader,
    /// No columns were found that identify the records below this many lines.
    ChooseKey {
        skip: u16,
    },
    Unknown,
}

impl WrongFlags {
    /// Describes the problem and its remedy. `command` writes the import for a shell.
    pub(super) fn advice(
        &self,
        file: &Path,
        given: &Dialect,
        command: impl Fn(&Dialect) -> String,
    ) -> String {
        let problem = &self.problem;
        let name_key =
            "to store each record as JSON, name the columns or fields that identify it with --key";
        let title =
            |skip| format!("seems to have a title above its header, which is in line {}", skip + 1);
        match &self.remedy {
            Remedy::Flags { skip, key } => {
                let mut command = command(&given.with_table(*skip, key));
                let stem = file.file_name().and_then(|name| name.to_str()?.split('.').next());
                let is_word =
                    |stem: &&str| stem.starts_with(char::is_alphabetic) && !stem.contains('\\');
                let needs_prefix = given.keys.prefix.is_none() && *key != given.keys.columns;
                if let Some(stem) = stem.filter(is_word).filter(|_| needs_prefix) {
                    command += &format!(" {}", flag("prefix", &format!("{stem}/")));
                }
                if self.may_be_pairs && *skip == given.skip {
                    command +=
                        "\nIf there is no header, and every row is KEY,VALUE, use --no-header.";
                }
                match *skip == given.skip {
                    true => format!("{problem}; {name_key}, as in:\n  {command}"),
                    false => format!("{}; skip the title, as in:\n  {command}", title(*skip)),
                }
            }
            Remedy::NameTheEncoding => format!("{problem}, and is not UTF-8: {NAME_THE_ENCODING}"),
            Remedy::AddHeader => format!(
                "{problem}; that row looks like a record: add a header above it and use --key, or \
                 use --no-header if every row is KEY,VALUE"
            ),
            Remedy::ChooseKey { skip } if *skip == given.skip => {
                format!("{problem}; {name_key}, and check the result with --dry-run")
            }
            Remedy::ChooseKey { skip } => {
                format!("{}: add --skip {skip}; {name_key}", title(*skip))
            }
            Remedy::Unknown => problem.clone(),
        }
    }
}

/// The first lines of a file, and how it was read.
struct Sample<'a> {
    text: &'a [u8],
    /// Whether the file goes on, so that the last record may be incomplete.
    is_cut: bool,
    dialect: &'a Dialect,
    by_name: FileFormat,
}

impl Sample<'_> {
    /// Looks for the given key's columns below a title.
    fn find_header(&self) -> Remedy {
        let key = &self.dialect.keys.columns;
        let mut skips = (1..=MAX_TITLE_LINES).map(|lines| self.dialect.skip + lines);
        match skips.find(|skip| self.count_bad_records(*skip, key).is_some()) {
            Some(skip) => Remedy::Flags { skip, key: key.clone() },
            None if self.text_after(0).is_none() => Remedy::NameTheEncoding,
            None => Remedy::Unknown,
        }
    }

    /// Looks for the header, and for columns that identify the records.
    fn find_key(&self) -> Remedy {
        let mut skip = self.dialect.skip;
        let Some(text) = self.text_after(skip) else { return Remedy::NameTheEncoding };
        let first_line = text.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
        let mut names = Vec::new();
        match serde_json::from_str(first_line) {
            Ok(record @ Value::Object(_)) => collect_paths(&record, "", &mut names),
            Ok(_) | Err(_) => {
                let rows = Rows::parse(&text);
                let Some(header) = rows.header() else { return Remedy::ChooseKey { skip } };
                if header.looks_like_record() {
                    return Remedy::AddHeader;
                }
                if rows.0.first().is_some_and(|first| first.line != header.line) {
                    skip = header.line;
                }
                names.extend(header.cells.iter().filter(|name| !name.is_empty()).cloned());
            }
        }
        let is_pair_header =
            ["key", "value"].iter().all(|it| tables::position(&names, it).is_some());
        let as_pairs = (is_pair_header && skip != self.dialect.skip).then(Vec::new);
        let mut best: Option<(u64, Vec<String>)> = None;
        for key in as_pairs.into_iter().chain(possible_keys(names)) {
            let Some(bad) = self.count_bad_records(skip, &key) else { continue };
            if best.as_ref().is_none_or(|(fewest, _)| bad < *fewest) {
                best = Some((bad, key));
            }
            if bad == 0 {
                break;
            }
        }
        best.map_or(Remedy::ChooseKey { skip }, |(_, key)| Remedy::Flags { skip, key })
    }

    /// Returns `None` if the text has another encoding than UTF-8.
    fn text_after(&self, skip: u16) -> Option<String> {
        let mut text = Vec::new();
        blank_lines(self.text, skip).and_then(|mut rest| rest.read_to_end(&mut text)).ok()?;
        let is_utf8 = str::from_utf8(&text).is_ok() || is_mostly_utf8(&text);
        is_utf8.then(|| String::from_utf8_lossy(&text).into_owned())
    }

    /// Reads the sample as the import would. Returns `None` if a key repeats, or if more records are
    /// bad than a footer or a few damaged lines explain.
    fn count_bad_records(&self, skip: u16, key: &[String]) -> Option<u64> {
        let mut next = records(self.text, self.dialect.with_table(skip, key), self.by_name).ok()?;
        let (mut good, mut bad) = (0, 0);
        loop {
            match next().map(|line| line.map(|it| it.pair)) {
                Ok(Some(Ok(_))) => good += 1,
                Ok(Some(Err(BadLine::RepeatedKey { .. }))) => return None,
                Ok(Some(Err(_))) => bad += 1,
                Err(_) if !self.is_cut => return None,
                Ok(None) | Err(_) => return (good > bad && bad <= 1 + good / 10).then_some(bad),
            }
        }
    }
}

/// Lists the keys to try, the most likely first.
fn possible_keys(mut names: Vec<String>) -> impl Iterator<Item = Vec<String>> {
    let is_id = |name: &str| name.split('.').any(is_identifier);
    names.sort_by_key(|name| {
        (
            !name.eq_ignore_ascii_case("id"),
            name.contains('.') && !name.starts_with('_'),
            !is_id(name),
        )
    });
    let paired = &names[..names.len().min(MAX_PAIRED_COLUMNS)];
    let mut keys: Vec<_> =
        names.iter().take(MAX_SINGLE_COLUMNS).map(|it| vec![it.clone()]).collect();
    for (at, second) in paired.iter().enumerate() {
        keys.extend(paired[..at].iter().map(|first| vec![first.clone(), second.clone()]));
    }
    // Another column is unique in the sample by chance more often than together with an identifier.
    keys.sort_by_key(|key| !is_id(&key[0]));
    keys.extend((3..=paired.len()).map(|count| paired[..count].to_vec()));
    keys.into_iter()
}

/// Collects the paths of the strings and numbers in nested objects, such as `_id.$oid`.
fn collect_paths(value: &Value, path: &str, paths: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            let separator = if path.is_empty() { "" } else { "." };
            for (name, field) in fields {
                collect_paths(field, &format!("{path}{separator}{name}"), paths);
            }
        }
        Value::String(_) | Value::Number(_) if !path.is_empty() => paths.push(path.to_owned()),
        _ => {}
    }
}

/// The first rows of a table that are not blank.
struct Rows(Vec<Row>);

struct Row {
    /// The number of lines above it.
    line: u16,
    cells: Vec<String>,
    is_followed_by_blank: bool,
}

impl Rows {
    const MAX_ROWS: usize = 200;

    /// Splits `text` at the delimiter that gives the most rows the same number of cells.
    fn parse(text: &str) -> Self {
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let splits = DELIMITERS.into_iter().rev().map(|delimiter| Self::split(&text, delimiter));
        let fit = |rows: &Self| {
            let usual = rows.median(|row| row.cells.len());
            (rows.0.iter().filter(|row| usual > 1 && row.cells.len() == usual).count(), usual)
        };
        splits.max_by_key(fit).unwrap_or(Self(Vec::new()))
    }

    fn split(text: &str, delimiter: u8) -> Self {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(delimiter).has_headers(false).flexible(true);
        let mut rows: Vec<Row> = Vec::new();
        let mut end_of_last = 0;
        for record in builder.from_reader(text.as_bytes()).into_records().map_while(Result::ok) {
            let cells: Vec<String> = record.iter().map(|cell| cell.trim().to_owned()).collect();
            if cells.iter().all(String::is_empty) {
                continue;
            }
            // A record's position precedes the empty lines above it.
            let (before, after) =
                text.split_at(record.position().map_or(0, |it| it.byte() as usize));
            let line =
                before.matches('\n').count() + after.bytes().take_while(|it| *it == b'\n').count();
            if let Some(last) = rows.last_mut() {
                last.is_followed_by_blank = line > end_of_last;
            }
            end_of_last = line + 1 + record.as_slice().matches('\n').count();
            let Some(line) = u16::try_from(line).ok().filter(|_| rows.len() < Self::MAX_ROWS)
            else {
                break;
            };
            rows.push(Row { line, cells, is_followed_by_blank: false });
        }
        Self(rows)
    }

    fn median(&self, measure: impl Fn(&Row) -> usize) -> usize {
        let mut sizes: Vec<usize> = self.0.iter().map(measure).collect();
        sizes.sort_unstable();
        sizes.get(sizes.len() / 2).copied().unwrap_or_default()
    }

    /// Returns whether a row has no numbers, and either a usual name of a column or numbers below it.
    fn looks_like_header(&self, at: usize) -> bool {
        let Some(row) = self.0.get(at).filter(|row| !row.looks_like_record()) else { return false };
        row.cells.iter().any(|cell| is_column_name(cell))
            || self.0.get(at + 1).is_some_and(Row::looks_like_record)
    }

    /// Returns the first row that is not a title.
    fn header(&self) -> Option<&Row> {
        // A short table can have more lines of title than records.
        let last_rows = self.0.iter().rev().take(3).map(Row::filled).max().unwrap_or_default();
        let width = Some(self.median(Row::filled)).filter(|it| *it > 1).unwrap_or(last_rows);
        let is_title = |at: usize, row: &Row| {
            // pandas leaves the column of its index without a name.
            let named =
                row.filled() + usize::from(row.cells[0].is_empty() && row.filled() + 1 == width);
            let is_narrow = named < width;
            let is_set_apart = row.is_followed_by_blank || row.cells[0].starts_with("# ");
            let precedes_header = self.looks_like_header(at + 1);
            let has_id = |row: &Row| row.cells.iter().any(|it| it.eq_ignore_ascii_case("id"));
            let precedes_id = self.0.get(at + 1).is_some_and(has_id) && !has_id(row);
            named * 2 <= width
                || (is_narrow && row.is_followed_by_blank)
                || (precedes_header && (is_narrow || is_set_apart || precedes_id))
        };
        let mut rows = self.0.iter().take(MAX_TITLE_LINES.into()).enumerate();
        rows.find(|(at, row)| !is_title(*at, row)).map(|(_, row)| row)
    }
}

impl Row {
    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.is_empty()).count()
    }

    /// Returns whether a cell is a number. Years are common names of columns, except of the first.
    fn looks_like_record(&self) -> bool {
        let is_year = |cell: &str| cell.parse().is_ok_and(|year: u16| (1800..2200).contains(&year));
        let is_number =
            |cell: &str| cell.parse::<f64>().is_ok() && cell.contains(|c: char| c.is_ascii_digit());
        let mut cells = self.cells.iter().enumerate();
        cells.any(|(at, cell)| is_number(cell) && (at == 0 || !is_year(cell)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remedy(text: &[u8], key: &[&str]) -> Remedy {
        let key: Vec<String> = key.iter().map(|it| (*it).to_owned()).collect();
        let dialect = &Dialect::default().with_table(0, &key);
        let sample = Sample { text, is_cut: false, dialect, by_name: FileFormat::Csv };
        if key.is_empty() { sample.find_key() } else { sample.find_header() }
    }

    fn flags(skip: u16, key: &[&str]) -> Remedy {
        Remedy::Flags { skip, key: key.iter().map(|it| (*it).to_owned()).collect() }
    }

    #[test]
    fn a_title_is_skipped_and_a_header_is_not() {
        for (above, skip) in [
            ("", 0),
            ("Members\n", 1),
            ("Report,March,all\n\n", 2),
            ("Members in March,,\r\n,,\r\n", 2),
            ("\nReport,2027-01-01,\n\nBy name\n", 4),
            ("\"Two\nlines\",,\n", 2),
            ("# made by a, b, and c\n", 1),
        ] {
            let text = format!("{above}id,name,2026\n1,Ines,4\n2,Omar,4\n");
            assert_eq!(remedy(text.as_bytes(), &[]), flags(skip, &["id"]), "{text}");
        }
        assert_eq!(remedy(b",name\n0,Ines\n1,Omar\n", &[]), flags(0, &["name"]));
        assert_eq!(remedy(b"id,name,\nada,Ines,x\nbob,Omar,y\n", &[]), flags(0, &["id"]));
        assert_eq!(remedy(b"Prices\nid;price\n1;1,5\n2;2,5\n", &[]), flags(1, &["id"]));
        assert_eq!(remedy(b"Settings;\nkey;value\na;1\n", &[]), flags(1, &[]));
        assert_eq!(remedy(b"Members,\nid,name\n1,Ines\n", &["name"]), flags(1, &["name"]));
    }

    #[test]
    fn a_suggested_key_identifies_every_record() {
        assert_eq!(
            remedy(b"order_id,line,price\n7,1,3\n7,2,4\n8,1,5\n", &[]),
            flags(0, &["order_id", "line"])
        );
        let exported = br#"{"_id":{"$oid":"65f0"},"address":{"id":1},"name":"shop"}"#;
        assert_eq!(remedy(exported, &[]), flags(0, &["_id.$oid"]));
        assert_eq!(remedy(b"a,b\nx,y\nx,y\n", &[]), Remedy::ChooseKey { skip: 0 });
        assert_eq!(remedy(b"1,Ines,Porto\n2,Omar,Lyon\n", &[]), Remedy::AddHeader);
        assert_eq!(remedy(b"id,name\n1,In\xeas\n", &[]), Remedy::NameTheEncoding);
    }
}
