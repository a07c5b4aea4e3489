//! A progress display for long commands: permanent log lines, with live status rows below them.
//!
//! On a terminal the rows are redrawn in place. Otherwise they are printed as one line every few
//! seconds, if they have changed. Everything goes to stderr, because stdout is reserved for the
//! command's result.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use quorate_proto::text::printable;

use crate::output;

/// Interval between status lines if stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Width of a progress bar.
const BAR_WIDTH: usize = 24;

/// The progress display of one command.
pub struct Screen {
    started_at: Instant,
    terminal: Option<TerminalRows>,
    last_line: Instant,
    last_rows: Vec<String>,
}

/// The rows on a terminal.
struct TerminalRows {
    all: MultiProgress,
    rows: Vec<ProgressBar>,
}

impl Default for Screen {
    fn default() -> Self {
        Self::new()
    }
}

impl Screen {
    /// Creates an empty display.
    pub fn new() -> Self {
        let terminal = io::stderr().is_terminal().then(|| TerminalRows {
            all: MultiProgress::with_draw_target(ProgressDrawTarget::stderr_with_hz(8)),
            rows: Vec::new(),
        });
        let now = Instant::now();
        Self { started_at: now, terminal, last_line: now, last_rows: Vec::new() }
    }

    /// Returns the time since the display was created.
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Prints a permanent line, prefixed with the seconds since the start.
    pub fn println(&self, text: &str) {
        let line = format!("{:>5.1} s  {text}", self.started_at.elapsed().as_secs_f64());
        match &self.terminal {
            // Ignore terminal write errors.
            Some(terminal) => drop(terminal.all.println(printable(&line, &['\n']))),
            None => output::note(&line),
        }
    }

    /// Updates the status rows, or shows `summary` instead if there is no terminal.
    pub fn update_rows(&mut self, rows: Vec<String>, summary: impl FnOnce() -> String) {
        if self.terminal.is_some() { self.set_rows(rows) } else { self.set_rows(vec![summary()]) }
    }

    /// Updates the status rows.
    pub fn set_rows(&mut self, rows: Vec<String>) {
        if let Some(terminal) = &mut self.terminal {
            terminal.show(&rows);
        } else if rows != self.last_rows && self.last_line.elapsed() >= LINE_INTERVAL {
            self.last_line = Instant::now();
            self.println(&rows.join(" · "));
        }
        self.last_rows = rows;
    }

    /// Removes the status rows.
    pub fn clear(&mut self) {
        if let Some(terminal) = &mut self.terminal {
            terminal.show(&[]);
        }
        self.last_rows.clear();
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.clear();
    }
}

impl TerminalRows {
    fn show(&mut self, rows: &[String]) {
        while self.rows.len() > rows.len() {
            if let Some(row) = self.rows.pop() {
                row.finish_and_clear();
                self.all.remove(&row);
            }
        }
        while self.rows.len() < rows.len() {
            let row = self.all.add(ProgressBar::new_spinner());
            if let Ok(style) = ProgressStyle::with_template("         {msg}") {
                row.set_style(style);
            }
            self.rows.push(row);
        }
        for (row, text) in self.rows.iter().zip(rows) {
            row.set_message(printable(text, &[]).into_owned());
            row.tick();
        }
    }
}

/// Renders a progress bar: `██████······`.
pub fn bar(part: u64, whole: u64) -> String {
    bar_of(part, whole, BAR_WIDTH)
}

/// Like [`bar`], with a given width.
pub(crate) fn bar_of(part: u64, whole: u64, width: usize) -> String {
    let full = if whole == 0 { 0 } else { (part.min(whole) * width as u64).div_ceil(whole) };
    let full = usize::try_from(full).unwrap_or(width).min(width);
    format!("{}{}", "█".repeat(full), "·".repeat(width - full))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_is_filled_in_proportion_to_the_progress() {
        assert_eq!(bar(0, 10), "·".repeat(BAR_WIDTH));
        assert_eq!(bar(10, 10), "█".repeat(BAR_WIDTH));
        assert_eq!(
            bar(5, 10),
            format!("{}{}", "█".repeat(BAR_WIDTH / 2), "·".repeat(BAR_WIDTH / 2))
        );
        assert_eq!(bar(20, 10), "█".repeat(BAR_WIDTH), "capped at 100 %");
        assert_eq!(bar(1, 0), "·".repeat(BAR_WIDTH));
        assert!(bar(1, 1_000).starts_with('█'), "any progress is visible");
    }
}
