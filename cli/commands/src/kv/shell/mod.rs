//! `quorate kv shell`: runs `kv` commands, one per line, over one connection.
//!
//! On a terminal the shell has a line editor, and a failure or Ctrl-C ends only the current
//! command, and the rest of the lines that were pasted with it. From a pipe it runs a script, which
//! stops at the first failure with that command's exit code. A script's transaction commits only if
//! all its commands have succeeded.

mod editor;
mod habits;
mod session;
mod syntax;

use std::cell::Cell;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _};
use std::ops::ControlFlow;

use clap::FromArgMatches as _;
use clap::error::ErrorKind;
use reedline::Signal;

use self::session::Session;
use self::syntax::ShellCommand;
use super::lines::{BadLine, MAX_LINE_BYTES, excerpt};
use super::{EscapeArgs, Kv, KvKind, LazyClient, words};
use crate::exit::{CliFailure, CliResult, Code};
use crate::terminal::{self, TerminalGuard};
use crate::{dashes, output};

/// Runs the shell: interactively on a terminal, and otherwise as a script read from stdin.
///
/// # Errors
/// The cluster does not respond, or a command of a script fails.
pub(super) async fn shell(
    cluster: &LazyClient,
    kind: Option<KvKind>,
    escape_args: EscapeArgs,
    keep_going: bool,
) -> CliResult {
    cluster.client().await?;
    let is_writing = &Cell::new(false);
    let grammar = syntax::grammar();
    let session = Session::new(cluster, kind);
    let mut shell =
        KvShell { cluster, grammar, session, escape_args, is_writing, has_just_written: false };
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
        () = signal => Err(if is_writing.take() {
            CliFailure::undetermined("interrupted; a write in flight may still be applied")
        } else {
            CliFailure::error("interrupted")
        }),
    }
}

/// The words with which users of this shell, of Redis and of SQL begin a transaction.
const BEGINNINGS: [&str; 3] = ["begin", "multi", "start"];

/// The lines that were pasted after one that has failed.
#[derive(Clone, Copy)]
enum RestOfPaste {
    Absent,
    /// They came together with it, and are not run.
    Skipped,
    /// The terminal delivers them one by one, as if they were typed.
    Waiting,
}

struct KvShell<'a> {
    cluster: &'a LazyClient,
    grammar: clap::Command,
    session: Session<'a>,
    /// The flags for lines that have neither `--escapes` nor `--literal`.
    escape_args: EscapeArgs,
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
            if self.run_lines(&text).await?.is_break() {
                return Ok(());
            }
        }
    }

    /// Runs the lines that were typed or pasted together, up to the first failure.
    async fn run_lines(&mut self, text: &str) -> CliResult<ControlFlow<()>> {
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let signal = terminal::wait_for_signal(terminal::INTERRUPT)?;
            let failure = match until(signal, self.is_writing, self.execute(line)).await {
                Ok(ControlFlow::Continue(())) => continue,
                Ok(ControlFlow::Break(())) => return Ok(ControlFlow::Break(())),
                Err(failure) => failure,
            };
            if !failure.message.is_empty() {
                output::note(&failure.message);
            }
            let skipped: Vec<&str> = lines.filter(|line| !line.trim().is_empty()).collect();
            note_skipped(&skipped);
            let rest = if !skipped.is_empty() {
                RestOfPaste::Skipped
            } else if editor::has_input() {
                RestOfPaste::Waiting
            } else {
                RestOfPaste::Absent
            };
            self.after_typed_failure(line, rest);
            break;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Keeps a transaction from committing without a `line` that has failed, or without those after
    /// it. A read that was typed alone can simply be repeated.
    fn after_typed_failure(&mut self, line: &str, rest: RestOfPaste) {
        let command = words::command_of(line);
        let is_read = ["get", "scan", "ls"].contains(&command.as_str());
        let has_failed = match (self.session.is_open(), rest) {
            (true, RestOfPaste::Absent) => !is_read,
            (true, RestOfPaste::Skipped | RestOfPaste::Waiting) => true,
            // Without its `begin`, the lines of a transaction would commit one by one.
            (false, RestOfPaste::Absent | RestOfPaste::Waiting) => {
                BEGINNINGS.contains(&command.as_str())
            }
            (false, RestOfPaste::Skipped) => false,
        };
        if has_failed {
            self.session.fail();
            output::note("the transaction has failed: enter `rollback`");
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
                    let is_begin = BEGINNINGS.contains(&words::command_of(line).as_str());
                    if is_terminal_input {
                        self.after_typed_failure(line, RestOfPaste::Absent);
                    } else if is_begin || self.session.is_open() {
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
        let parsed = words::parse(line).map_err(CliFailure::error)?;
        let mut words: Vec<String> = parsed.words.iter().map(|word| word.text.clone()).collect();
        syntax::accept_sql_spelling(&mut words);
        if words.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }
        let hint = habits::hint(&words, |name| self.grammar.find_subcommand(name).is_some());
        let is_txn_implied = KvKind::implied() == KvKind::Transactional;
        if is_txn_implied {
            syntax::add_txn_flag(&self.grammar, &mut words);
        }
        let matches = self.grammar.try_get_matches_from_mut(words).map_err(|error| {
            // These words keep their quotes, so that the value '-h' is not a request for help.
            dashes::explain(error, &self.grammar, &Vec::from_iter(line.split_whitespace()))
        });
        matches.iter().try_for_each(crate::local_path::check_arguments)?;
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
            Ok(ShellCommand::Kv(mut command)) => {
                if let Some(mistake) = parsed.mistake {
                    return Err(CliFailure::error(mistake));
                }
                if let Kv::Put { value, .. } | Kv::Cas { value, .. } = &mut *command {
                    let quoting = syntax::quoting_of_values(&mut self.grammar, &parsed.words)?;
                    value.set_quoting(quoting, self.escape_args)?;
                }
                self.run_command(*command).await
            }
            Err(error) if error.use_stderr() => {
                let text = error.to_string();
                let mut text = text.trim_start_matches("error: ").trim_end().to_owned();
                if is_txn_implied && error.kind() == ErrorKind::ArgumentConflict {
                    text +=
                        &format!("\nThe shell adds --txn. For raw keys, {}.", KvKind::Raw.advice());
                }
                if let Some(hint) = hint.as_deref().or(parsed.mistake) {
                    text = format!("{}\nhint: {hint}", text.lines().next().unwrap_or_default());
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

/// Lists the pasted lines that were not run.
fn note_skipped(lines: &[&str]) {
    const MAX_LISTED: usize = 10;
    if lines.is_empty() {
        return;
    }
    output::note(&format!(
        "not run: the last {} of the paste",
        output::plural(lines.len() as u64, "line")
    ));
    for line in lines.iter().take(MAX_LISTED) {
        output::note(&format!("  {}", excerpt(line.as_bytes())));
    }
    if lines.len() > MAX_LISTED {
        output::note("  …");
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
