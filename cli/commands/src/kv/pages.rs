//! Prints a listing page by page as one document, so that memory stays bounded, and says if the
//! listing stops at its limit or fails midway.

use std::io::{self, IsTerminal as _};

use serde_json::Value;

use crate::exit::{CliFailure, Code};
use crate::output::{self, Format, Table};

/// The number of rows that a terminal gets without `--limit` or `--all`.
const FIRST_PAGE: usize = 100;

/// The flags that limit a listing.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct LimitArgs {
    /// Maximum number of rows [default: 100 on a terminal, else all]
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// List all rows, also on a terminal
    #[arg(long, conflicts_with = "limit")]
    all: bool,
    #[arg(skip = FIRST_PAGE)]
    first_page: usize,
}

impl LimitArgs {
    /// Sets the number of rows that a terminal gets by default.
    pub(crate) fn with_first_page(self, first_page: usize) -> Self {
        Self { first_page, ..self }
    }

    pub(crate) fn rows(self) -> usize {
        let limit = self.limit.or_else(|| output::default_limit(self.first_page));
        limit.filter(|_| !self.all).unwrap_or(usize::MAX)
    }

    /// Returns whether to say that there are more rows. A script that has set the limit expects so.
    pub(super) fn wants_note(self) -> bool {
        self.limit.is_none() || io::stderr().is_terminal()
    }

    /// Says that the listing has stopped. `rest` completes the sentence.
    pub(crate) fn note(self, rest: &str) {
        if self.wants_note() {
            let rows = output::plural(self.rows(), "row");
            output::note(&format!(
                "note: stopped after {rows}, and {rest}: use --all or a higher --limit"
            ));
        }
    }
}

/// Joins the pages of a listing.
pub(crate) struct Pages {
    pub(super) format: Format,
    has_rows: bool,
}

impl Pages {
    pub(crate) fn new(format: Format) -> Self {
        Self { format, has_rows: false }
    }

    /// Returns the next rows, which `records` has as JSON, and with `is_last` the end of the listing.
    pub(crate) fn render(
        &mut self,
        table: &Table,
        records: impl Iterator<Item = Value>,
        is_last: bool,
    ) -> String {
        let text = match self.format {
            Format::Json => self.json(records),
            // Only a complete table can choose its layout by the window's width.
            Format::Table if is_last && !self.has_rows => table.render(Format::Table),
            Format::Table => self.table(table),
            Format::Plain => self.plain(table.render(Format::Plain)),
        };
        if is_last { text + self.end() } else { text }
    }

    /// Returns the next lines of plain output.
    pub(super) fn plain(&mut self, lines: String) -> String {
        self.has_rows |= !lines.is_empty();
        lines
    }

    /// Returns the next elements of a JSON array.
    pub(super) fn json(&mut self, objects: impl Iterator<Item = Value>) -> String {
        let element = |object: Value| {
            let before = if std::mem::replace(&mut self.has_rows, true) { ",\n" } else { "[" };
            format!("{before}{object}")
        };
        objects.map(element).collect::<Vec<_>>().concat()
    }

    /// Returns the next rows of a table, the first ones with the header.
    pub(super) fn table(&mut self, table: &Table) -> String {
        let text = table.render_aligned();
        if std::mem::replace(&mut self.has_rows, true) {
            text.split_once('\n').map_or("", |(_, rest)| rest).to_owned()
        } else {
            text
        }
    }

    /// Adds to a failure that the rows which are printed already are not all. The caller must not
    /// print [`Self::end`], so that a JSON parser rejects them.
    pub(crate) fn interrupted(&self, failure: CliFailure) -> CliFailure {
        if !self.has_rows || failure.code == Code::Done {
            return failure;
        }
        CliFailure { message: format!("the listing is incomplete: {}", failure.message), ..failure }
    }

    /// Returns the text after the last page.
    pub(super) fn end(&self) -> &'static str {
        match self.format {
            Format::Json if self.has_rows => "]\n",
            Format::Json => "[]\n",
            Format::Plain | Format::Table => "",
        }
    }
}
