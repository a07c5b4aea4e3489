//! The bounded queue between the threads that log and the one that writes.
//!
//! A write to a pipe blocks while its reader is stalled, so no thread that serves may make one. If
//! the queue is full, new lines are dropped and counted. Its second half is only for audit lines.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate_server::metrics::{DROPPED_AUDIT_LINES, DROPPED_LOG_LINES};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::output::journal;

/// The lines that are not yet written.
pub(super) struct LogQueue {
    capacity_bytes: usize,
    to_stderr: bool,
    state: Mutex<State>,
    filled: Condvar,
    drained: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Kind, Vec<u8>)>,
    /// Includes the line that is being written.
    bytes: usize,
    /// Dropped lines that the log does not mention yet.
    unreported: u64,
}

#[derive(Clone, Copy)]
enum Kind {
    Audit,
    Other,
}

impl Kind {
    fn count_drop(self) {
        match self {
            Self::Audit => DROPPED_AUDIT_LINES.add(1),
            Self::Other => DROPPED_LOG_LINES.add(1),
        }
    }
}

impl LogQueue {
    pub(super) fn new(capacity_bytes: usize, to_stderr: bool) -> Self {
        let (state, filled, drained) = Default::default();
        Self { capacity_bytes, to_stderr, state, filled, drained }
    }

    /// Writes lines for the rest of the process's life.
    pub(super) fn run(&self, output: &mut dyn Write) {
        loop {
            if let lines @ 1.. = self.write_next(output) {
                tracing::error!(lines, "dropped log lines because the log was blocked");
            }
        }
    }

    /// Waits until all lines are written, or for `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        self.drained.wait_while_for(&mut self.state.lock(), |state| state.bytes > 0, timeout);
    }

    fn push(&self, kind: Kind, line: Vec<u8>) {
        let limit = match kind {
            Kind::Audit => self.capacity_bytes,
            Kind::Other => self.capacity_bytes / 2,
        };
        let mut state = self.state.lock();
        if state.bytes + line.len() > limit {
            state.unreported += 1;
            return kind.count_drop();
        }
        state.bytes += line.len();
        state.lines.push_back((kind, line));
        self.filled.notify_one();
    }

    /// Waits for a line and writes it. After the last, returns the number of dropped lines.
    fn write_next(&self, output: &mut dyn Write) -> u64 {
        let mut state = self.state.lock();
        self.filled.wait_while(&mut state, |state| state.lines.is_empty());
        let (kind, line) = state.lines.pop_front().expect("the wait ends only with a line");
        drop(state);
        // One write for each line keeps it whole in a pipe that other processes share.
        if output.write_all(&line).is_err() {
            kind.count_drop();
        }
        let mut state = self.state.lock();
        state.bytes -= line.len();
        if state.bytes > 0 {
            return 0;
        }
        self.drained.notify_all();
        std::mem::take(&mut state.unreported)
    }
}

/// Queues each write as one line.
pub(super) struct LineWriter(&'static LogQueue, Kind, Level);

impl MakeWriter<'_> for &'static LogQueue {
    type Writer = LineWriter;

    fn make_writer(&self) -> LineWriter {
        LineWriter(self, Kind::Other, Level::INFO)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> LineWriter {
        let kind = if event.target() == "audit" { Kind::Audit } else { Kind::Other };
        LineWriter(self, kind, *event.level())
    }
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Self(queue, kind, level) = *self;
        let text =
            if queue.to_stderr { journal::with_priority(level, line) } else { line.to_vec() };
        queue.push(kind, text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_audit_lines_last_and_reports_its_losses() {
        let queue: &LogQueue = Box::leak(Box::new(LogQueue::new(12, false)));
        let logs = tracing_subscriber::fmt().with_writer(queue).with_ansi(false).without_time();
        tracing::subscriber::with_default(
            logs.with_level(false).with_target(false).finish(),
            || {
                (0..5).for_each(|at| tracing::error!("e{at}"));
                (0..3).for_each(|at| tracing::info!(target: "audit", "a{at}"));
            },
        );
        assert_eq!((DROPPED_LOG_LINES.get(), DROPPED_AUDIT_LINES.get()), (3, 1));
        let mut output = Vec::new();
        assert_eq!([(); 4].map(|()| queue.write_next(&mut output)), [0, 0, 0, 4]);
        queue.push(Kind::Other, b"later".to_vec());
        assert_eq!(queue.write_next(&mut output), 0);
        assert_eq!(output, b"e0\ne1\na0\na1\nlater");
    }
}
