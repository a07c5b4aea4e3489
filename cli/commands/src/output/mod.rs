//! Formats data for stdout.
//!
//! There are three formats: `table` for users, `json` for programs, and `plain` (one record per
//! line, tab-separated, no header) for pipes. The default is `plain` if stdout is not a terminal.
//! Everything that is not data goes to stderr.
//!
//! Labels, names and errors come from other processes, so all output escapes control characters.
//! Only line breaks and tabs are kept, and only outside of cells and wrapped lines. The exception is
//! a single stored value, which a pipe gets as it is.

mod data;
pub(crate) mod journal;

use std::borrow::Cow;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, SystemTime};

use quorate_proto::key;
pub use quorate_proto::phrase::size as bytes;
pub use quorate_proto::text::plural;
use quorate_proto::text::printable;
use serde_json::{Map, Value};
use tracing::Level;
use unicode_width::UnicodeWidthStr as _;

pub(crate) use self::data::{Encoding, emit_bytes, emit_value, json_pair, json_record};
use crate::exit::{CliFailure, CliResult, Code};

/// Maximum column width. A longer cell shifts only the rest of its own row.
pub(crate) const MAX_WIDTH: usize = 72;
/// The control characters that lay out the output.
const LAYOUT: &[char] = &['\n', '\t'];

/// The output format of the data on stdout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Aligned columns with a header.
    Table,
    /// One JSON document.
    Json,
    /// Tab-separated fields, no header.
    Plain,
}

impl Format {
    /// Returns the requested format, or else `Table` on a terminal and `Plain` otherwise.
    pub(crate) fn choose(requested: Option<Self>) -> Self {
        match requested {
            Some(format) => format,
            None if io::stdout().is_terminal() => Self::Table,
            None => Self::Plain,
        }
    }
}

/// The `--output` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct OutputArgs {
    /// Output format [default: table on a terminal, else plain]
    #[arg(short, long, value_name = "FORMAT", value_enum)]
    output: Option<Format>,
}

impl OutputArgs {
    /// Returns the format to use.
    pub fn format(self) -> Format {
        Format::choose(self.output)
    }
}

/// Rows under named columns.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    columns: Vec<&'static str>,
    /// The columns whose cells may be word-wrapped.
    wrapped_columns: &'static [&'static str],
    rows: Vec<Vec<Value>>,
}

impl Table {
    /// Creates an empty table.
    pub fn new(columns: &[&'static str]) -> Self {
        Self { columns: columns.to_vec(), wrapped_columns: &[], rows: Vec::new() }
    }
    /// Marks the columns that hold prose, which is word-wrapped in a narrow window. Other columns
    /// are never wrapped, because a line break would change a key or value.
    pub(crate) fn with_sentences(self, sentences: &'static [&'static str]) -> Self {
        Self { wrapped_columns: sentences, ..self }
    }
    /// Returns whether the table has no rows.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
    /// Adds a row; a missing cell is shown as `-`.
    pub fn push(&mut self, row: Vec<Value>) {
        self.rows.push(row);
    }
    /// Returns the rows as a JSON array of objects.
    pub fn to_json(&self) -> Value {
        self.objects().collect()
    }
    /// Returns each row as a JSON object.
    pub(crate) fn objects(&self) -> impl Iterator<Item = Value> {
        self.rows.iter().map(|row| {
            let fields = self.columns.iter().zip(row);
            Value::Object(
                fields
                    .map(|(name, cell)| (name.replace(' ', "_"), cell.clone()))
                    .collect::<Map<_, _>>(),
            )
        })
    }
    /// Renders the rows in the given format. Every line ends with a newline.
    pub fn render(&self, format: Format) -> String {
        match format {
            Format::Json => format!("{}\n", self.to_json()),
            Format::Plain => {
                let line =
                    |row: &Vec<Value>| row.iter().map(cell_text).collect::<Vec<_>>().join("\t");
                self.rows.iter().map(|row| line(row) + "\n").collect()
            }
            Format::Table => self.render_to_width(terminal_width()),
        }
    }

    /// Renders plain rows, each prefixed with a label that distinguishes them from other tables.
    pub(crate) fn render_labelled(&self, label: &str) -> String {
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

    /// Replaces each text in these columns, also within lists.
    pub(crate) fn map_texts(&mut self, names: &[&str], change: impl Fn(&str) -> String) {
        let cells = self.rows.iter_mut().flat_map(|row| self.columns.iter().zip(row));
        for (_, cell) in cells.filter(|(name, _)| names.contains(name)) {
            let items = match cell {
                Value::Array(items) => items.as_mut_slice(),
                cell => std::slice::from_mut(cell),
            };
            for item in items {
                if let Value::String(text) = item {
                    *text = change(text);
                }
            }
        }
    }

    /// Returns a copy of the table without these columns.
    pub(crate) fn without(&self, names: &[&str]) -> Self {
        let kept = |row: &Vec<Value>| {
            let cells = self.columns.iter().zip(row).filter(|(name, _)| !names.contains(name));
            cells.map(|(_, cell)| cell.clone()).collect()
        };
        let columns = self.columns.iter().copied().filter(|name| !names.contains(name)).collect();
        Self {
            columns,
            wrapped_columns: self.wrapped_columns,
            rows: self.rows.iter().map(kept).collect(),
        }
    }

    /// Renders aligned columns, or one line per cell if the rows are more than twice as wide as the
    /// window.
    fn render_to_width(&self, columns: Option<usize>) -> String {
        let text = self.render_aligned();
        let widest = text.lines().map(|line| line.width()).max().unwrap_or(0);
        match columns {
            Some(columns) if widest > 2 * columns => self.render_vertical(columns),
            Some(_) | None => text,
        }
    }

    /// Renders each cell on its own line, after its column name, for a window `columns` wide.
    fn render_vertical(&self, columns: usize) -> String {
        let name_width = self.columns.iter().map(|name| name.len()).max().unwrap_or(0);
        let record = |row: &Vec<Value>| {
            let cells = self.columns.iter().zip(row);
            let line = |(name, cell): (&&str, &Value)| {
                let width = if self.wrapped_columns.contains(name) { columns } else { usize::MAX };
                wrap_after_label(
                    &format!("{:name_width$}  ", name.to_uppercase()),
                    &cell_text(cell),
                    width,
                ) + "\n"
            };
            cells.map(line).collect::<String>()
        };
        self.rows.iter().map(record).collect::<Vec<_>>().join("\n")
    }

    /// Renders a header and the rows in aligned columns.
    pub(crate) fn render_aligned(&self) -> String {
        let header: Vec<String> = self.columns.iter().map(|name| name.to_uppercase()).collect();
        let body = self.rows.iter().map(|row| row.iter().map(cell_text).collect());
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

/// Returns the terminal's width, if stdout is a terminal.
fn terminal_width() -> Option<usize> {
    // Unit tests must not depend on the terminal that they run in.
    if cfg!(test) {
        return None;
    }
    let (width, _) = terminal_size::terminal_size_of(io::stdout())?;
    Some(usize::from(width.0))
}

/// Wraps a line to the terminal's width. Breaks at ` · ` separators if possible, and otherwise
/// between words. Never splits a word.
pub(crate) fn fold_to_terminal(line: &str) -> String {
    fold(&printable(line, &[]), terminal_width().unwrap_or(usize::MAX))
}

/// Like [`fold_to_terminal`], for a given width.
pub(crate) fn fold(line: &str, columns: usize) -> String {
    let lines = pack_lines(line.split(" · "), " · ", columns);
    lines.iter().map(|line| wrap(line, columns)).collect::<Vec<_>>().join("\n")
}

/// Word-wraps text. Each line break replaces one space and nothing else changes, because the text
/// may quote a key.
fn wrap(sentence: &str, columns: usize) -> String {
    pack_lines(sentence.split(' '), " ", columns).join("\n")
}

/// Formats a label followed by text that is word-wrapped in the remaining width.
pub(crate) fn wrapped_after_label(label: &str, text: &str) -> String {
    wrap_after_label(label, &printable(text, &[]), terminal_width().unwrap_or(usize::MAX))
}

fn wrap_after_label(label: &str, text: &str, columns: usize) -> String {
    if label.width() + text.width() <= columns {
        return format!("{label}{text}");
    }
    // If the label takes most of the width, put the text below it.
    let (label, indent) = if 2 * label.width() > columns {
        (wrap(label.trim_end(), columns) + "\n  ", 2)
    } else {
        (label.to_owned(), label.width())
    };
    let text = wrap(text, columns.saturating_sub(indent));
    format!("{label}{}", text.replace('\n', &format!("\n{}", " ".repeat(indent))))
}

/// Packs pieces into lines greedily, with at least one piece per line.
fn pack_lines<'a>(pieces: impl Iterator<Item = &'a str>, gap: &str, columns: usize) -> Vec<String> {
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

/// Escapes a key or other user data as a cell. A literal `-` is escaped too, because `-` marks an
/// empty cell.
pub(crate) fn escaped(bytes: &[u8]) -> Value {
    Value::String(if bytes == b"-" { r"\x2d".to_owned() } else { key::display(bytes) })
}

/// Formats a timestamp as a cell. It is a string, because many JSON parsers round numbers above 2⁵³.
pub(crate) fn timestamp(at: u64) -> Value {
    Value::String(at.to_string())
}

/// Returns the limit of a listing for which none is given: `first_page` on a terminal, and otherwise
/// none, because a program would take a part for the whole.
pub(crate) fn default_limit<T>(first_page: T) -> Option<T> {
    io::stdout().is_terminal().then_some(first_page)
}

/// Formats a cell as text.
pub(crate) fn cell_text(cell: &Value) -> String {
    match cell {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => printable(text, &[]).into_owned(),
        Value::Array(cells) if cells.is_empty() => "-".to_owned(),
        Value::Array(cells) => cells.iter().map(cell_text).collect::<Vec<_>>().join(","),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => cell.to_string(),
    }
}

/// Writes to stdout. A closed pipe (`| head`) ends the command quietly.
///
/// # Errors
/// Stdout cannot be written.
pub fn emit(text: &str) -> CliResult {
    emit_bytes(printable(text, LAYOUT).as_bytes())
}

/// Like [`emit`], for the result of a change that is already applied.
///
/// # Errors
/// Stdout cannot be written. The exit code is then 2, so that a script does not repeat the change.
pub(crate) fn emit_done(text: &str) -> CliResult {
    emit(text).map_err(|failure| failure.after("the change is committed"))
}

/// Converts an error from writing to stdout into the command's failure.
pub(crate) fn write_failure(error: io::Error) -> CliFailure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return CliFailure::quiet(Code::Done);
    }
    CliFailure::error(format!("cannot write to stdout: {error}; is the disk full?"))
}

/// Quotes a word of a suggested command for a shell, if it needs that.
pub(crate) fn shell_word(word: &str) -> Cow<'_, str> {
    shlex::try_quote(word).unwrap_or(Cow::Borrowed(word))
}

/// Prints a line on stderr. For progress and warnings, never for data.
pub fn note(text: &str) {
    let level = match text.split_once(": ") {
        Some(("error", _)) => Level::ERROR,
        Some(("warning" | "retrying", _)) => Level::WARN,
        _ => Level::INFO,
    };
    note_at(level, text);
}

fn note_at(level: Level, text: &str) {
    let text = format!("{}\n", printable(text, LAYOUT));
    // A single write keeps the lines of other threads out.
    // If stderr is closed, there is nowhere to report that.
    let _ = io::stderr().write_all(&journal::with_priority(level, text.as_bytes()));
}

/// Writes the message of a failed command to stderr.
pub fn report_failure(failure: &CliFailure) {
    if !failure.message.is_empty() {
        note_at(Level::ERROR, &format!("quorate: {}", failure.message));
    }
}

/// Formats a duration in human-readable units: `1.25 s`, `850 ms`, `40 µs`.
pub fn format_duration(time: Duration) -> String {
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

/// Formats Unix milliseconds as a UTC time: `2026-01-31T09:30:05Z`, or `-` for 0.
pub fn utc_time(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return "-".to_owned();
    }
    let seconds = unix_ms / 1000;
    let (day, second) = (seconds / 86_400, seconds % 86_400);
    // Converts days to a calendar date, using years that begin in March. This is
    // `civil_from_days` from H. Hinnant, "chrono-Compatible Low-Level Date Algorithms".
    let shifted = day + 719_468;
    let (era, of_era) = (shifted / 146_097, shifted % 146_097);
    let year = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let months_since_march = (5 * of_year + 2) / 153;
    let date = of_year - (153 * months_since_march + 2) / 5 + 1;
    let month =
        if months_since_march < 10 { months_since_march + 3 } else { months_since_march - 9 };
    let year = year + era * 400 + u64::from(month <= 2);
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{date:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Returns the time elapsed since `unix_ms`, in milliseconds since the Unix epoch.
pub(crate) fn elapsed_since(unix_ms: u64, now: SystemTime) -> Duration {
    let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(Duration::from_millis(unix_ms))
}

/// Formats a count in human-readable units: `8.1k`.
pub fn count(number: f64) -> String {
    if number < 1_000.0 {
        format!("{number:.0}")
    } else if number < 1_000_000.0 {
        format!("{:.1}k", number / 1e3)
    } else {
        format!("{:.1}M", number / 1e6)
    }
}

#[cfg(test)]
mod tests;
