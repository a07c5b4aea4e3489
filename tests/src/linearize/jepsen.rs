//! Reads the register histories that Jepsen recorded of etcd.
//!
//! A line is an event: `INFO  jepsen.util - <process> <kind> <operation> <value>`
//! with any white space between the fields. The kinds:
//! - `:invoke` begins an operation; a process has one at a time.
//! - `:ok` ends it with a result.
//! - `:fail` ends it without effect. A failed compare-and-set is also a result: the register held
//!   another value. A read that timed out carries no information and is dropped.
//! - `:info` means that the outcome is unknown. The process stops, but its operation may take
//!   effect at any later time.
//!
//! The logs have no timestamps. Lines are in order, so the line number serves as the time.

use std::collections::BTreeMap;
use std::fmt;

use super::Operation;
use super::register::{RegisterInput, RegisterOutput};

/// An operation on a register in a log.
pub type RegisterOperation = Operation<RegisterInput, RegisterOutput>;

/// A line that could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError {
    /// The name of the file, as the caller gave it.
    pub file: String,
    /// The number of the line, from 1.
    pub line: usize,
    /// A description of the parse error.
    pub problem: String,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, self.problem)
    }
}

impl std::error::Error for ParseError {}

/// Parses a history, in invocation order. `file` is used only in errors.
///
/// Operations that are still open at the end have an unknown outcome.
///
/// # Errors
/// If a line is not an event, ends an operation that is not open, or invokes an operation while
/// its process has one open.
pub fn parse(file: &str, text: &str) -> Result<Vec<RegisterOperation>, ParseError> {
    let mut log = Log::default();
    for (number, line) in numbered(text) {
        log.parse_event(number, line).map_err(|problem| error_at(file, number, problem))?;
    }
    Ok(log.slots.into_iter().flatten().collect())
}

/// Parses expected results: per line, a file name, a tab, and `true` (linearizable) or `false`.
/// `file` is used only in errors.
///
/// # Errors
/// If a line has another form.
pub fn parse_verdicts(file: &str, text: &str) -> Result<Vec<(String, bool)>, ParseError> {
    let outcome = |(number, line): (usize, &str)| match line.split_once('\t') {
        Some((name, "true")) => Ok((name.to_owned(), true)),
        Some((name, "false")) => Ok((name.to_owned(), false)),
        Some((_, other)) => {
            Err(error_at(file, number, format!("a verdict is true or false, not {other:?}")))
        }
        None => Err(error_at(file, number, "expected a file name, a tab and a verdict".to_owned())),
    };
    numbered(text).map(outcome).collect()
}

/// The history parsed so far.
#[derive(Default)]
struct Log {
    /// `None` for operations that did not happen.
    slots: Vec<Option<RegisterOperation>>,
    /// For each process, the index in `slots` of its open operation.
    open: BTreeMap<u64, usize>,
}

impl Log {
    fn parse_event(&mut self, number: usize, line: &str) -> Result<(), String> {
        let event = line
            .strip_prefix("INFO")
            .and_then(|rest| rest.trim_start().strip_prefix("jepsen.util - "))
            .ok_or("expected a line of jepsen.util")?;
        let mut fields = event.split_whitespace();
        let process = fields.next().ok_or("expected a process")?;
        let process: u64 = process.parse().map_err(|_| format!("bad process {process:?}"))?;
        let kind = fields.next().ok_or("expected a kind of event")?;
        let operation = fields.next().ok_or("expected an operation")?;
        let value: Vec<&str> = fields.collect();
        let time = number as u64;

        if kind == ":invoke" {
            let input = input(operation, &value)?;
            if self.open.insert(process, self.slots.len()).is_some() {
                return Err(format!("process {process} has an operation open already"));
            }
            let client = process;
            let open = Operation { client, input, output: None, invoke: time, ret: u64::MAX };
            self.slots.push(Some(open));
            return Ok(());
        }

        let slot = self.open.remove(&process).ok_or("ends an operation that was not begun")?;
        let open = self.slots[slot].as_mut().ok_or("ends an operation that was dropped")?;
        if name(open.input) != operation {
            return Err(format!("ends {} as {operation}", name(open.input)));
        }
        let timed_out = value == [":timed-out"];
        let output = match (kind, open.input) {
            (":info", _) if timed_out => return Ok(()),
            (":ok", RegisterInput::Read) => RegisterOutput::Value(optional(&value)?),
            (":ok" | ":fail", RegisterInput::Write(_) | RegisterInput::Cas { .. })
                if !timed_out && input(operation, &value)? != open.input =>
            {
                return Err("ends an operation with other values than it began with".to_owned());
            }
            (":ok", _) if timed_out => return Err("an :ok event cannot be a timeout".to_owned()),
            (":ok", RegisterInput::Write(_)) => RegisterOutput::Written,
            (":ok", RegisterInput::Cas { .. }) => RegisterOutput::Swapped(true),
            (":fail", RegisterInput::Cas { .. }) if !timed_out => RegisterOutput::Swapped(false),
            (":fail", _) => {
                self.slots[slot] = None;
                return Ok(());
            }
            (":info", _) => return Err(format!("unknown outcome {:?}", value.join(" "))),
            (other, _) => return Err(format!("unknown kind of event {other:?}")),
        };
        open.output = Some(output);
        open.ret = time;
        Ok(())
    }
}

fn input(operation: &str, value: &[&str]) -> Result<RegisterInput, String> {
    match (operation, value) {
        (":read", ["nil"]) => Ok(RegisterInput::Read),
        (":write", [value]) => Ok(RegisterInput::Write(integer(value)?)),
        (":cas", [from, to]) => {
            let pair = from.strip_prefix('[').zip(to.strip_suffix(']'));
            let (from, to) = pair.ok_or("expected a pair in brackets")?;
            Ok(RegisterInput::Cas { from: integer(from)?, to: integer(to)? })
        }
        _ => Err(format!("cannot read {operation:?} of {:?}", value.join(" "))),
    }
}

fn name(input: RegisterInput) -> &'static str {
    match input {
        RegisterInput::Read => ":read",
        RegisterInput::Write(_) => ":write",
        RegisterInput::Cas { .. } => ":cas",
    }
}

fn optional(value: &[&str]) -> Result<Option<i64>, String> {
    match value {
        ["nil"] => Ok(None),
        [value] => integer(value).map(Some),
        _ => Err(format!("expected one value, not {:?}", value.join(" "))),
    }
}

fn integer(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("bad number {text:?}"))
}

/// The lines that are not blank, with their numbers.
fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().enumerate().map(|(i, line)| (i + 1, line.trim_end()));
    lines.filter(|(_, line)| !line.is_empty())
}

fn error_at(file: &str, line: usize, problem: String) -> ParseError {
    ParseError { file: file.to_owned(), line, problem }
}
