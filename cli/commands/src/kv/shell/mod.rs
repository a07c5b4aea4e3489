//! `quorate kv shell`: runs `kv` commands, one per line, over one connection.
//!
//! On a terminal the shell has a line editor, and a failure or Ctrl-C ends only the current
//! command. From a pipe it runs a script, which stops at the first failure with that command's exit
//! code.

mod editor;
pub(super) mod syntax;

use std::cell::Cell;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _};
use std::ops::ControlFlow;

use clap::FromArgMatches as _;
use reedline::Signal;

use self::syntax::ShellCommand;
use super::lines::{BadLine, MAX_LINE_BYTES};
use super::{Kv, LazyClient};
use crate::exit::{CliFailure, CliResult, Code};
use crate::output;
use crate::terminal::{self, TerminalGuard};

/// Runs the shell: interactively on a terminal, and otherwise as a script read from stdin.
///
/// # Errors
/// The cluster does not respond, or a command of a script fails.
pub(super) async fn shell(cluster: &LazyClient, keep_going: bool) -> CliResult {
    cluster.client().await?;
    let is_writing = &Cell::new(false);
    let mut shell =
        KvShell { cluster, grammar: syntax::grammar(), is_writing, has_just_written: false };
    if terminal::is_interactive() && io::stderr().is_terminal() {
        let signal = terminal::wait_for_signal(terminal::TERMINATE)?;
        until(signal, is_writing, shell.run_interactive()).await
    } else {
        until(terminal::exit_signal()?, is_writing, shell.run_script(keep_going)).await
    }
}

/// Runs `work` until `signal` completes. Polls `work` first, so that a `watch` command, which
/// receives the same signal, can print the revision from which to resume.
async fn until<T>(
    signal: impl Future<Output = ()>,
    is_writing: &Cell<bool>,
    work: impl Future<Output = CliResult<T>>,
) -> CliResult<T> {
    tokio::select! {
        biased;
        outcome = work => outcome,
        () = signal => Err(match is_writing.take() {
            true => CliFailure::undetermined("interrupted; a write in flight may still be applied"),
            false => CliFailure::error("interrupted"),
        }),
    }
}

struct KvShell<'a> {
    cluster: &'a LazyClient,
    grammar: clap::Command,
    /// True while a command that changes keys is running.
    is_writing: &'a Cell<bool>,
    /// True if the last command that ended was one that changes keys.
    has_just_written: bool,
}

impl KvShell<'_> {
    async fn run_interactive(&mut self) -> CliResult {
        let _guard = TerminalGuard;
        let mut editor = editor::new(self.cluster.client().await?.clone());
        output::note(&output::fold_to_terminal(
            "help lists commands · Tab completes · Ctrl-D exits",
        ));
        loop {
            let read;
            (read, editor) = terminal::run_blocking(|| (editor::read(&mut editor), editor)).await?;
            let text = match read.map_err(terminal::failure)? {
                Signal::Success(text) => text,
                Signal::CtrlD => return Ok(()),
                _ => continue,
            };
            // Pasted lines arrive together; stop at the first failure, as a script does.
            for line in text.lines() {
                let signal = terminal::wait_for_signal(terminal::INTERRUPT)?;
                match until(signal, self.is_writing, self.execute(line)).await {
                    Ok(ControlFlow::Continue(())) => {}
                    Ok(ControlFlow::Break(())) => return Ok(()),
                    Err(failure) => {
                        if !failure.message.is_empty() {
                            output::note(&failure.message);
                        }
                        break;
                    }
                }
            }
        }
    }

    async fn run_script(&mut self, keep_going: bool) -> CliResult {
        let is_terminal_input = io::stdin().is_terminal();
        let mut outcome = Ok(());
        for number in 1_u64.. {
            // Yield, so that a signal that ended a `watch` also ends the script at this point.
            tokio::task::yield_now().await;
            if is_terminal_input {
                // Ignore a closed stderr.
                let _ = write!(io::stderr(), "quorate> ");
            }
            let line = terminal::run_blocking(read_line).await?.map_err(|error| {
                CliFailure::error(format!("line {number} cannot be read: {error}"))
            })?;
            if line.is_empty() {
                break;
            }
            match self.execute(line.trim_start_matches('\u{feff}')).await {
                Ok(ControlFlow::Continue(())) => {}
                // Stdout is closed. The rest of the script is skipped, so this is a failure.
                Err(CliFailure { code: Code::Done, .. }) => {
                    let must_not_repeat =
                        self.has_just_written || outcome == Err(CliFailure::quiet(Code::Degraded));
                    let code = if must_not_repeat { Code::Degraded } else { Code::Error };
                    return Err(CliFailure::quiet(code));
                }
                Ok(ControlFlow::Break(())) => break,
                Err(CliFailure { code, message: text, .. }) => {
                    let text = if text.is_empty() { "did not succeed" } else { &text };
                    output::note(&format!("quorate: line {number}: {text}"));
                    // The first failure decides, unless that would hide an unknown outcome.
                    if outcome.is_ok() || code == Code::Degraded {
                        outcome = Err(CliFailure::quiet(code));
                    }
                    if !(keep_going || is_terminal_input) {
                        break;
                    }
                }
            }
        }
        outcome
    }

    async fn execute(&mut self, line: &str) -> CliResult<ControlFlow<()>> {
        let words = syntax::words(line).ok_or_else(|| {
            CliFailure::error(
                "a quote is not closed: close it, or write \" as \\x22 and ' as \\x27",
            )
        })?;
        if words.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }
        let matches = self.grammar.try_get_matches_from_mut(words);
        match matches.and_then(|matches| ShellCommand::from_arg_matches(&matches)) {
            Ok(ShellCommand::Exit) => return Ok(ControlFlow::Break(())),
            Ok(ShellCommand::Kv(command)) if command.reads_stdin() => Err(CliFailure::error(
                "cannot read data from stdin, which the shell uses for commands; pass a file \
                 path instead of `-`",
            )),
            Ok(ShellCommand::Kv(command)) => self.run_command(*command).await,
            Err(error) if error.use_stderr() => {
                Err(CliFailure::error(error.to_string().trim_start_matches("error: ").trim_end()))
            }
            Err(help) => output::emit(&help.to_string()),
        }
        .map(ControlFlow::Continue)
    }

    async fn run_command(&mut self, command: Kv) -> CliResult {
        self.is_writing.set(command.writes());
        let result = super::execute(command, self.cluster).await;
        self.has_just_written = self.is_writing.take();
        result
    }
}

/// Reads a line from stdin, including its line ending. Returns an empty string at the end.
fn read_line() -> io::Result<String> {
    let mut line = Vec::new();
    io::stdin().lock().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line)?;
    if line.len() > MAX_LINE_BYTES {
        return Err(io::Error::other(BadLine::LongLine));
    }
    String::from_utf8(line).map_err(|_| io::Error::other(BadLine::NotText))
}
