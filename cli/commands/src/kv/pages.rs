//! Prints a listing page by page as one document, so that memory stays bounded, and says if the
//! listing stops at its limit.

use std::io::{self, IsTerminal as _};

use serde_json::Value;

use crate::output::{self, Format, Table};

/// The number of rows that a listing has without `--limit` or `--all`.
const DEFAULT_LIMIT: usize = 100;

/// The flags that limit a listing.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct LimitArgs {
    /// Maximum number of rows [default: 100, with a note on stderr if there are more]
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// List all rows, without a limit
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

impl LimitArgs {
    pub(super) fn rows(self) -> usize {
        if self.all { usize::MAX } else { self.limit.unwrap_or(DEFAULT_LIMIT) }
    }

    /// Returns whether to say that there are more rows. A script that has set the limit expects so.
    pub(super) fn wants_note(self) -> bool {
        self.limit.is_none() || io::stderr().is_terminal()
    }

    /// Says that the listing has stopped. `rest` completes the sentence.
    pub(super) fn note(self, rest: &str) {
        if self.wants_note() {
            let rows = output::plural(self.rows(), "row");
            output::note(&format!(
                "note: stopped after {rows}, and {rest}: use --all or a higher --limit"
            ));
        }
    }
}

/// Joins the pages of a listing.
pub(super) struct Pages {
    pub(super) format: Format,
    has_rows: bool,
}

impl Pages {
    pub(super) fn new(format: Format) -> Self {
        Self { format, has_rows: false }
    }

    /// Returns the next elements of a JSON array. There must be at least one.
    pub(super) fn json(&mut self, objects: impl Iterator<Item = Value>) -> String {
        let page = objects.map(|object| object.to_string()).collect::<Vec<_>>().join(",\n");
        let before = if std::mem::replace(&mut self.has_rows, true) { ",\n" } else { "[" };
        format!("{before}{page}")
    }

    /// Returns the next rows of a table, the first ones with the header.
    pub(super) fn table(&mut self, table: &Table) -> String {
        let text = table.render_aligned();
        match std::mem::replace(&mut self.has_rows, true) {
            true => text.split_once('\n').map_or("", |(_, rest)| rest).to_owned(),
            false => text,
        }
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
