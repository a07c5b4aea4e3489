//! What goes to stdout: data, in three shapes.
//!
//! `table` for people, `json` for programs, `plain` (one record a line, fields
//! separated by tabs, no header) for pipes; plain where stdout is no terminal.
//! Everything that is not data goes to stderr.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, SystemTime};

use quorate_proto::key;
use serde_json::{Map, Value};
use unicode_width::UnicodeWidthStr as _;

use crate::exit::{CliFailure, CliResult, Code};

/// Widest column of a table: a longer cell pushes the rest of its own line aside, not that of all others.
pub(crate) const MAX_WIDTH: usize = 72;

/// The shape of the data on stdout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns with a header.
    Table,
    /// One JSON document.
    Json,
    /// Tab-separated fields, no header.
    Plain,
}

impl Format {
    /// What was asked for; else a table on a terminal and plain text elsewhere.
    pub(crate) fn choose(asked: Option<Self>) -> Self {
        match asked {
            Some(format) => format,
            None if io::stdout().is_terminal() => Self::Table,
            None => Self::Plain,
        }
    }
}

/// The flag that asks for a shape.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct OutputArgs {
    /// Shape of the data on stdout [default: table on a terminal, else plain]
    #[arg(short, long, value_name = "SHAPE", value_enum)]
    output: Option<Format>,
}

impl OutputArgs {
    /// The shape to write.
    pub(crate) fn format(self) -> Format {
        Format::choose(self.output)
    }
}

/// Rows under named columns.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Table {
    columns: Vec<&'static str>,
    /// The columns whose cells may be folded.
    sentences: &'static [&'static str],
    rows: Vec<Vec<Value>>,
}

impl Table {
    /// An empty table.
    pub(crate) fn new(columns: &[&'static str]) -> Self {
        Self { columns: columns.to_vec(), sentences: &[], rows: Vec::new() }
    }
    /// Names the columns that hold sentences, which a narrow window folds. All others stay whole:
    /// a key or a value with a break in it would be another one.
    pub(crate) fn with_sentences(self, sentences: &'static [&'static str]) -> Self {
        Self { sentences, ..self }
    }
    /// True without a row.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
    /// Adds a row; a missing cell is shown as `-`.
    pub(crate) fn push(&mut self, row: Vec<Value>) {
        self.rows.push(row);
    }
    /// The rows as JSON objects.
    pub(crate) fn to_json(&self) -> Value {
        let object = |row: &Vec<Value>| {
            let fields = self.columns.iter().zip(row);
            Value::Object(
                fields
                    .map(|(name, cell)| (name.replace(' ', "_"), cell.clone()))
                    .collect::<Map<_, _>>(),
            )
        };
        Value::Array(self.rows.iter().map(object).collect())
    }
    /// The rows in that shape, every line ended.
    pub(crate) fn render(&self, format: Format) -> String {
        match format {
            Format::Json => format!("{}\n", self.to_json()),
            Format::Plain => {
                let line = |row: &Vec<Value>| row.iter().map(shown).collect::<Vec<_>>().join("\t");
                self.rows.iter().map(|row| line(row) + "\n").collect()
            }
            Format::Table => self.fitting(columns()),
        }
    }

    /// Plain rows, each behind a word that tells it from those of other tables.
    pub(crate) fn labelled(&self, label: &str) -> String {
        self.render(Format::Plain).lines().map(|line| format!("{label}\t{line}\n")).collect()
    }

    /// Returns the table with one more column, whose cells are derived from each row's first cell.
    pub(crate) fn with_column(
        mut self,
        name: &'static str,
        cell: impl Fn(&Value) -> Value,
    ) -> Self {
        self.columns.push(name);
        for row in &mut self.rows {
            row.push(row.first().map_or(Value::Null, &cell));
        }
        self
    }

    /// The same table without these columns.
    pub(crate) fn without(&self, names: &[&str]) -> Self {
        let kept = |row: &Vec<Value>| {
            let cells = self.columns.iter().zip(row).filter(|(name, _)| !names.contains(name));
            cells.map(|(_, cell)| cell.clone()).collect()
        };
        let columns = self.columns.iter().copied().filter(|name| !names.contains(name)).collect();
        Self { columns, sentences: self.sentences, rows: self.rows.iter().map(kept).collect() }
    }

    /// Columns, or one line for each cell where a window of that width would break every row again and
    /// again.
    fn fitting(&self, columns: Option<usize>) -> String {
        let text = self.aligned();
        let widest = text.lines().map(|line| line.width()).max().unwrap_or(0);
        match columns {
            Some(columns) if widest > 2 * columns => self.records(columns),
            Some(_) | None => text,
        }
    }

    fn records(&self, columns: usize) -> String {
        let names = self.columns.iter().map(|name| name.len()).max().unwrap_or(0);
        let record = |row: &Vec<Value>| {
            let cells = self.columns.iter().zip(row);
            let line = |(name, cell): (&&str, &Value)| {
                let room = if self.sentences.contains(name) { columns } else { usize::MAX };
                fold_beside(&format!("{:names$}  ", name.to_uppercase()), &shown(cell), room) + "\n"
            };
            cells.map(line).collect::<String>()
        };
        self.rows.iter().map(record).collect::<Vec<_>>().join("\n")
    }

    /// The rows under a header, in columns.
    pub(crate) fn aligned(&self) -> String {
        let header: Vec<String> = self.columns.iter().map(|name| name.to_uppercase()).collect();
        let body = self.rows.iter().map(|row| row.iter().map(shown).collect());
        let lines: Vec<Vec<String>> = std::iter::once(header).chain(body).collect();
        let width = |column: usize| {
            let cells = lines.iter().filter_map(|line| line.get(column));
            cells.map(|cell| cell.width()).filter(|width| *width <= MAX_WIDTH).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.columns.len()).map(width).collect();
        let numeric: Vec<bool> = (0..self.columns.len())
            .map(|column| {
                let mut cells = self.rows.iter().filter_map(|row| row.get(column)).peekable();
                cells.peek().is_some() && cells.all(|cell| cell.is_number() || cell.is_null())
            })
            .collect();
        let mut text = String::new();
        for line in &lines {
            let mut shown = String::new();
            for (column, cell) in line.iter().enumerate() {
                let padding = " ".repeat(widths[column].saturating_sub(cell.width()));
                let (before, after) =
                    if numeric[column] { (padding.as_str(), "") } else { ("", padding.as_str()) };
                shown.push_str(before);
                shown.push_str(cell);
                shown.push_str(after);
                shown.push_str("  ");
            }
            text.push_str(shown.trim_end());
            text.push('\n');
        }
        text
    }
}

/// How wide the window is that shows stdout, where there is one.
fn columns() -> Option<usize> {
    // The window in which unit tests run must not change what they see.
    if cfg!(test) {
        return None;
    }
    let (width, _) = terminal_size::terminal_size_of(io::stdout())?;
    Some(usize::from(width.0))
}

/// A sentence, or a line of parts between dots. In a narrow window several lines, each of whole parts;
/// a part that is too wide by itself breaks between its words. No word is cut.
pub(crate) fn folded(line: &str) -> String {
    fold(line, columns().unwrap_or(usize::MAX))
}

/// [`folded`] for a window of that width.
pub(crate) fn fold(line: &str, columns: usize) -> String {
    let lines = filled(line.split(" · "), " · ", columns);
    lines.iter().map(|line| wrap(line, columns)).collect::<Vec<_>>().join("\n")
}

/// Each break takes the place of one blank, and nothing else changes: a sentence may name a key.
fn wrap(sentence: &str, columns: usize) -> String {
    filled(sentence.split(' '), " ", columns).join("\n")
}

/// A label, and behind it a sentence that breaks between its words in the room that is left.
pub(crate) fn folded_beside(label: &str, text: &str) -> String {
    fold_beside(label, text, columns().unwrap_or(usize::MAX))
}

fn fold_beside(label: &str, text: &str, columns: usize) -> String {
    if label.width() + text.width() <= columns {
        return format!("{label}{text}");
    }
    // A label that takes most of the window has the text below it.
    let (label, indent) = if 2 * label.width() > columns {
        (wrap(label.trim_end(), columns) + "\n  ", 2)
    } else {
        (label.to_owned(), label.width())
    };
    let text = wrap(text, columns.saturating_sub(indent));
    format!("{label}{}", text.replace('\n', &format!("\n{}", " ".repeat(indent))))
}

/// Lines of as many pieces as fit, and of one at least.
fn filled<'a>(pieces: impl Iterator<Item = &'a str>, gap: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for piece in pieces {
        match lines.last_mut() {
            Some(last) if last.width() + gap.width() + piece.width() <= columns => {
                last.push_str(gap);
                last.push_str(piece);
            }
            Some(_) | None => lines.push(piece.to_owned()),
        }
    }
    lines
}

/// A key, or another text of users, as a cell. One that is `-` is written out, since that stands for
/// nothing at all.
pub(crate) fn written(bytes: &[u8]) -> Value {
    Value::String(if bytes == b"-" { r"\x2d".to_owned() } else { key::display(bytes) })
}

/// A cell as text.
pub(crate) fn shown(cell: &Value) -> String {
    match cell {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(cells) if cells.is_empty() => "-".to_owned(),
        Value::Array(cells) => cells.iter().map(shown).collect::<Vec<_>>().join(","),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => cell.to_string(),
    }
}

/// Writes to stdout. A reader that went away (`| head`) ends the command quietly.
///
/// # Errors
/// Stdout cannot be written, with why.
pub(crate) fn emit(text: &str) -> CliResult {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()).map_err(write_failure)
}

/// What a failed write to stdout means.
pub(crate) fn write_failure(error: io::Error) -> CliFailure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return CliFailure::quiet(Code::Done);
    }
    CliFailure::error(format!("cannot write to stdout: {error}; is the disk full?"))
}

/// A line on stderr: progress and remarks, never data.
pub(crate) fn note(text: &str) {
    // Nobody is left to tell where stderr is closed.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Bytes in the unit a person reads: `1.4 GiB`.
pub(crate) fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let mut size = count as f64 / 1024.0;
    let mut unit = 0;
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }
    format!("{size:.1} {}", UNITS[unit])
}

/// A time in the unit a person reads: `1.25 s`, `850 ms`, `40 µs`.
pub(crate) fn time(time: Duration) -> String {
    match time {
        long if long >= Duration::from_secs(120) => {
            format!("{} min {} s", long.as_secs() / 60, long.as_secs() % 60)
        }
        long if long >= Duration::from_secs(10) => format!("{:.0} s", long.as_secs_f64()),
        long if long >= Duration::from_secs(1) => format!("{:.2} s", long.as_secs_f64()),
        short if short >= Duration::from_millis(10) => format!("{} ms", short.as_millis()),
        short if short >= Duration::from_millis(1) => {
            format!("{:.1} ms", short.as_secs_f64() * 1e3)
        }
        short => format!("{} µs", short.as_micros()),
    }
}

/// A moment, from milliseconds since the Unix epoch, in UTC: `2026-01-31T09:30:05Z`; `-` for 0.
pub(crate) fn moment(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return "-".to_owned();
    }
    let seconds = unix_ms / 1000;
    let (day, second) = (seconds / 86_400, seconds % 86_400);
    // Civil date from days, with years that begin in March: H. Hinnant, chrono-compatible
    // low-level date algorithms.
    let shifted = day + 719_468;
    let (era, of_era) = (shifted / 146_097, shifted % 146_097);
    let year = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let march = (5 * of_year + 2) / 153;
    let date = of_year - (153 * march + 2) / 5 + 1;
    let month = if march < 10 { march + 3 } else { march - 9 };
    let year = year + era * 400 + u64::from(month <= 2);
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{date:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// How long ago a moment was, from milliseconds since the Unix epoch.
pub(crate) fn ago(unix_ms: u64, now: SystemTime) -> Duration {
    let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(Duration::from_millis(unix_ms))
}

/// `1 region`, `2 regions`.
pub(crate) fn plural(count: u64, one: &str) -> String {
    if count == 1 { format!("1 {one}") } else { format!("{count} {one}s") }
}

/// A count in the unit a person reads: `8.1k`.
pub(crate) fn count(number: f64) -> String {
    if number < 1_000.0 {
        format!("{number:.0}")
    } else if number < 1_000_000.0 {
        format!("{:.1}k", number / 1e3)
    } else {
        format!("{:.1}M", number / 1e6)
    }
}

#[cfg(test)]
#[path = "output_tests.rs"]
mod tests;
