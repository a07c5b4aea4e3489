//! `quorate kv shell`: runs `kv` commands, one per line, over one connection.
//!
//! On a terminal the shell has a line editor, and a failure or Ctrl-C ends only the current
//! command. From a pipe it runs a script, which stops at the first failure with that command's exit
//! code. A script's transaction commits only if all its commands have succeeded.

mod editor;
mod session;
pub(super) mod syntax;

use std::cell::Cell;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _};
use std::ops::ControlFlow;

use clap::FromArgMatches as _;
use clap::error::ErrorKind;
use reedline::Signal;

use self::session::Session;
use self::syntax::ShellCommand;
use super::lines::{BadLine, MAX_LINE_BYTES};
use super::{Kv, KvKind, LazyClient};
use crate::exit::{CliFailure, CliResult, Code};
use crate::output;
use crate::terminal::{self, TerminalGuard};

/// Runs the shell: interactively on a terminal, and otherwise as a script read from stdin.
///
/// # Errors
/// The cluster does not respond, or a command of a script fails.
pub(super) async fn shell(cluster: &LazyClient, kind: KvKind, keep_going: bool) -> CliResult {
    cluster.client().await?;
    let is_writing = &Cell::new(false);
    let (grammar, session) = (syntax::grammar(), Session::new(cluster, kind));
    let mut shell = KvShell { cluster, grammar, session, is_writing, has_just_written: false };
    let outcome = if terminal::is_interactive() && io::stderr().is_terminal() {
        let signal = terminal::wait_for_signal(terminal::TERMINATE)?;
        until(signal, is_writing, shell.run_interactive()).await
    } else {
        until(terminal::exit_signal()?, is_writing, shell.run_script(keep_going)).await
    };
    if shell.session.is_open() {
        output::note("the open transaction is rolled back");
    }
    outcome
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
    session: Session<'a>,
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
            let prompt = self.session.prompt();
            let read;
            (read, editor) =
                terminal::run_blocking(move || (editor::read(&mut editor, prompt), editor)).await?;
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
                        // Otherwise `commit` would apply the other half of a transfer.
                        let word = line.split_whitespace().next().unwrap_or_default();
                        if self.session.is_open() && !["get", "scan", "ls"].contains(&word) {
                            self.session.fail();
                            output::note("the transaction has failed: enter `rollback`");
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
                let _ = write!(io::stderr(), "{}> ", self.session.prompt());
            }
            let line = terminal::run_blocking(read_line).await?.map_err(|error| {
                CliFailure::error(format!("line {number} cannot be read: {error}"))
            })?;
            if line.is_empty() {
                break;
            }
            let line = line.trim_start_matches('\u{feff}');
            match self.execute(line).await {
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
                    // Without its `begin`, the lines of a transaction would commit one by one.
                    let word = line.split_whitespace().next().unwrap_or_default();
                    let is_begin = word.trim_end_matches(';').eq_ignore_ascii_case("begin");
                    if !is_terminal_input && (is_begin || self.session.is_open()) {
                        self.session.fail();
                    }
                }
            }
        }
        if outcome.is_ok() && self.session.is_open() && !is_terminal_input {
            return Err(CliFailure::error("the script ends without `commit` or `rollback`"));
        }
        outcome
    }

    async fn execute(&mut self, line: &str) -> CliResult<ControlFlow<()>> {
        let mut words = syntax::words(line).ok_or_else(|| {
            CliFailure::error(
                "a quote is not closed: close it, or write \" as \\x22 and ' as \\x27",
            )
        })?;
        if words.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }
        syntax::accept_sql_spelling(&mut words);
        let is_txn_implied = KvKind::implied() == KvKind::Transactional;
        if is_txn_implied {
            syntax::add_txn_flag(&self.grammar, &mut words);
        }
        let matches = self.grammar.try_get_matches_from_mut(words);
        match matches.and_then(|matches| ShellCommand::from_arg_matches(&matches)) {
            Ok(ShellCommand::Exit) => return Ok(ControlFlow::Break(())),
            Ok(ShellCommand::Use { kind }) => self.session.select(kind),
            Ok(ShellCommand::Begin) => self.session.begin().await,
            Ok(ShellCommand::Commit) => {
                self.is_writing.set(true);
                let result = self.session.commit().await;
                self.has_just_written = self.is_writing.take();
                result
            }
            Ok(ShellCommand::Rollback) => self.session.rollback(),
            Ok(ShellCommand::Kv(command)) if command.reads_stdin() => Err(CliFailure::error(
                "cannot read data from stdin, which the shell uses for commands; pass a file \
                 path instead of `-`",
            )),
            Ok(ShellCommand::Kv(command)) => self.run_command(*command).await,
            Err(error) if error.use_stderr() => {
                let text = error.to_string();
                let mut text = text.trim_start_matches("error: ").trim_end().to_owned();
                if is_txn_implied && error.kind() == ErrorKind::ArgumentConflict {
                    text +=
                        &format!("\nThe shell adds --txn. For raw keys, {}.", KvKind::Raw.advice());
                }
                Err(CliFailure::error(text))
            }
            Err(help) => output::emit(&help.to_string()),
        }
        .map(ControlFlow::Continue)
    }

    async fn run_command(&mut self, command: Kv) -> CliResult {
        self.session.admit(&command)?;
        self.is_writing.set(command.writes() && !self.session.is_open());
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
