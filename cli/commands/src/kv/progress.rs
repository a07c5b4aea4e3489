//! Shows the progress of a long command: a bar on a terminal, periodic lines otherwise.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};

use crate::output;

/// Interval between progress lines if stderr is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of warnings printed. The caller only counts further ones.
const MAX_WARNINGS: u32 = 20;

/// Progress through a file of known or unknown size.
pub(crate) struct FileProgress {
    label: &'static str,
    total: Option<u64>,
    started_at: Instant,
    last_line: Instant,
    records: u64,
    /// Bytes already processed by an earlier run.
    start_offset: u64,
    display: ProgressDisplay,
    warnings: u32,
}

/// How progress is shown.
enum ProgressDisplay {
    /// As a bar on a terminal.
    Bar(ProgressBar),
    /// As periodic lines.
    Lines,
    /// As a shared record counter, which the caller displays.
    Count(Arc<AtomicU64>),
}

impl FileProgress {
    /// Starts at 0 of `total` bytes.
    pub(crate) fn new(what: &'static str, total: Option<u64>) -> Self {
        let now = Instant::now();
        let display = if io::stderr().is_terminal() {
            ProgressDisplay::Bar(bar(what, total))
        } else {
            ProgressDisplay::Lines
        };
        Self {
            label: what,
            total,
            started_at: now,
            last_line: now,
            records: 0,
            start_offset: 0,
            display,
            warnings: 0,
        }
    }

    /// Creates a tracker that only updates `count`, which the caller displays.
    pub(crate) fn with_counter(count: Arc<AtomicU64>) -> Self {
        let now = Instant::now();
        let display = ProgressDisplay::Count(count);
        let (what, total) = ("", None);
        Self {
            label: what,
            total,
            started_at: now,
            last_line: now,
            records: 0,
            start_offset: 0,
            display,
            warnings: 0,
        }
    }

    /// Sets the starting offset of a resumed run.
    pub(crate) fn skip(&mut self, position: u64) {
        self.start_offset = position;
        if let ProgressDisplay::Bar(bar) = &self.display {
            bar.set_position(position);
            bar.reset_eta();
        }
    }

    /// Adds `records` to the count and moves to the file offset `position`.
    pub(crate) fn advance(&mut self, records: u64, position: u64) {
        self.records += records;
        match &self.display {
            ProgressDisplay::Bar(bar) => {
                bar.set_position(position);
                let rate = output::count(self.rate());
                bar.set_message(format!("{} records, {rate}/s", self.records));
            }
            ProgressDisplay::Lines => self.print_line(position),
            ProgressDisplay::Count(count) => count.store(self.records, Ordering::Relaxed),
        }
    }

    fn print_line(&mut self, position: u64) {
        if self.last_line.elapsed() < LINE_EVERY {
            return;
        }
        self.last_line = Instant::now();
        let share = self.total.filter(|total| *total > 0).map_or_else(String::new, |total| {
            let done = position as f64 / total as f64;
            let left = self.started_at.elapsed().as_secs_f64()
                * total.saturating_sub(position) as f64
                / position.saturating_sub(self.start_offset).max(1) as f64;
            format!(", {:.0} %, {left:.0} s left", done * 100.0)
        });
        let rate = output::count(self.rate());
        output::note(&format!("{}: {} records, {rate}/s{share}", self.label, self.records));
    }

    /// Prints a warning about a record above the bar. After twenty, prints one final note instead.
    pub(crate) fn warn(&mut self, text: &str) {
        self.warnings += 1;
        let text = match self.warnings {
            ..=MAX_WARNINGS => text,
            n if n == MAX_WARNINGS + 1 => {
                "further warnings are not shown; bad lines are still counted"
            }
            _ => return,
        };
        self.suspend(|| output::note(text));
    }

    /// Hides the bar while `print` writes to the terminal.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        match &self.display {
            ProgressDisplay::Bar(bar) => bar.suspend(print),
            ProgressDisplay::Lines | ProgressDisplay::Count(_) => print(),
        }
    }

    /// Returns the number of records processed.
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Returns the seconds since the start.
    pub(crate) fn seconds(&self) -> f64 {
        self.started_at.elapsed().as_secs_f64()
    }

    /// Returns the average records per second.
    pub(crate) fn rate(&self) -> f64 {
        self.records as f64 / self.seconds().max(1e-9)
    }
}

impl Drop for FileProgress {
    fn drop(&mut self) {
        if let ProgressDisplay::Bar(bar) = &self.display {
            bar.finish_and_clear();
        }
    }
}

fn bar(what: &'static str, total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => {
            (ProgressBar::new(total), "{prefix} [{wide_bar}] {percent:>3} %  {msg}  {left}")
        }
        None => (ProgressBar::no_length(), "{prefix} {spinner} {msg}  {bytes}"),
    };
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(10));
    let left = |state: &ProgressState, out: &mut dyn std::fmt::Write| {
        // Ignore drawing errors.
        let _ = write!(out, "{} s left", state.eta().as_secs());
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.with_key("left", left).progress_chars("=> "));
    }
    bar.set_prefix(what);
    bar
}
