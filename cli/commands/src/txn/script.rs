//! Parses the input of `quorate txn run`: conditions, then the operations for either outcome.
//!
//! Words are split as in `quorate kv shell`. Text that would probably be misread is rejected.

use std::cmp::Ordering;
use std::io::Read;

use bytes::Bytes;
use quorate_proto::limits::{check_key, check_value};

use crate::kv::lines::BadLine;
use crate::kv::words::{self, Word};
use crate::kv::{EscapeArgs, decoded, etcd_keys, parse_bytes};

/// Maximum size of the input, which is also the most that a transaction can write.
const MAX_MIB: u64 = 64;

/// A conditional transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Script {
    pub(super) conditions: Vec<Condition>,
    pub(super) then: Vec<Operation>,
    pub(super) otherwise: Vec<Operation>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) line: usize,
    pub(super) key: Bytes,
    test: Test,
}

#[derive(Debug, PartialEq, Eq)]
enum Test {
    /// The key has this value, or is absent for `None`.
    Is(Option<Bytes>),
    IsNot(Option<Bytes>),
    /// The value is an integer that compares with this one in one of these ways.
    Integer(&'static [Ordering], i128),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Get(Bytes),
    Put(Bytes, Bytes),
    Delete(Bytes),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Conditions,
    Then,
    Else,
}

impl Condition {
    /// Returns whether the condition holds for `value`, or `None` if that should be an integer.
    pub(super) fn holds(&self, value: Option<&Bytes>) -> Option<bool> {
        Some(match (&self.test, value) {
            (Test::Is(expected), _) => value == expected.as_ref(),
            (Test::IsNot(expected), _) => value != expected.as_ref(),
            (Test::Integer(..), None) => false,
            (Test::Integer(accepted, bound), Some(value)) => {
                accepted.contains(&str::from_utf8(value).ok()?.parse::<i128>().ok()?.cmp(bound))
            }
        })
    }
}

impl Script {
    /// Reads a whole script: UTF-8, or UTF-16 with a byte order mark, with any line endings.
    pub(super) fn read(source: impl Read, flags: EscapeArgs) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let read = decoded(source, None).take((MAX_MIB << 20) + 1).read_to_end(&mut bytes);
        if read.map_err(|error| format!("cannot read the input: {error}"))? as u64 > MAX_MIB << 20 {
            return Err(format!("the input exceeds {MAX_MIB} MiB; use `quorate kv import --txn`"));
        }
        // DOS tools end a file with Ctrl-Z.
        let lines = bytes.strip_suffix(b"\x1a").unwrap_or(&bytes).split(|byte| *byte == b'\n');
        let lines = lines.flat_map(|line| line.trim_ascii_end().split(|byte| *byte == b'\r'));
        let mut script = Self::default();
        let mut section = Section::Conditions;
        for (number, line) in (1..).zip(lines) {
            section = split(line)
                .and_then(|words| script.add(section, number, &words, flags))
                .map_err(|why| format!("line {number}: {why}"))?;
        }
        if script == Self::default() {
            return Err("the input is empty; see `quorate txn run --help`".to_owned());
        }
        Ok(script)
    }

    /// Adds one line, and returns the section of the next.
    fn add(
        &mut self,
        section: Section,
        line: usize,
        words: &[Word],
        flags: EscapeArgs,
    ) -> Result<Section, String> {
        let Some((Word { text: keyword, .. }, arguments)) = words.split_first() else {
            return Ok(section);
        };
        let usage =
            |form| Err(format!("expected {form}; put quotes around words with spaces or #"));
        let operation = match (keyword.to_ascii_lowercase().as_str(), arguments) {
            ("if", _) if section != Section::Conditions => {
                return Err("conditions must come before all other lines".to_owned());
            }
            ("if", [name, operator, operand @ ..]) if operand.len() <= 1 => {
                let test = parse_test(&operator.text, operand.first(), flags)?;
                self.conditions.push(Condition { line, key: parse_key(name)?, test });
                return Ok(section);
            }
            ("then", []) if section == Section::Conditions => return Ok(Section::Then),
            ("else", []) if section != Section::Else && !self.conditions.is_empty() => {
                return Ok(Section::Else);
            }
            ("get", [key]) => Operation::Get(parse_key(key)?),
            ("put", [key, value]) => {
                Operation::Put(parse_written_key(key)?, parse_value(value, flags)?)
            }
            ("delete", [key]) => Operation::Delete(parse_written_key(key)?),
            ("put" | "if", [_, _, .., Word { text: flag, .. }])
                if flag == "--escapes" || flag == "--literal" =>
            {
                return Err(format!("{flag} applies to all lines: run `quorate txn run {flag}`"));
            }
            ("get" | "delete", [_, extra, ..]) | ("put", [_, _, extra, ..]) => {
                return Err(format!(
                    "unexpected word {:?}; put quotes around a key or value with spaces",
                    extra.text
                ));
            }
            ("if", [_, _, rest @ ..])
                if rest.iter().any(|word| word.text == "and" || word.text == "then") =>
            {
                return Err("each condition, and `then`, needs a line of its own".to_owned());
            }
            ("if", _) => return usage("`if KEY = VALUE`, `if KEY exists` or `if KEY absent`"),
            ("get", _) => return usage("`get KEY`"),
            ("put", _) => return usage("`put KEY VALUE`"),
            ("delete", _) => return usage("`delete KEY`"),
            ("then" | "else", _) => {
                return Err(format!(
                    "`{keyword}` can appear once, after the conditions, on a line of its own"
                ));
            }
            _ => {
                return Err(
                    "a line must begin with if, then, else, get, put, delete or #".to_owned()
                );
            }
        };
        if section == Section::Else {
            self.otherwise.push(operation);
            return Ok(Section::Else);
        }
        self.then.push(operation);
        Ok(Section::Then)
    }
}

fn split(line: &[u8]) -> Result<Vec<Word>, String> {
    if line.iter().take(2).any(|byte| *byte == 0) && line.iter().any(|byte| *byte != 0) {
        return Err("UTF-16 without a byte order mark: save the file as UTF-8".to_owned());
    }
    if line.contains(&0) {
        return Err("a zero byte: remove it, or write it as \\x00".to_owned());
    }
    let line = words::parse(str::from_utf8(line).map_err(|_| BadLine::NotText.to_string())?)?;
    line.mistake.map_or(Ok(line.words), |mistake| Err(mistake.to_owned()))
}

fn parse_test(operator: &str, operand: Option<&Word>, flags: EscapeArgs) -> Result<Test, String> {
    use Ordering::{Equal, Greater, Less};
    let integer = |accepted: &'static [Ordering], word: &Word| match word.text.parse() {
        Ok(bound) => Ok(Test::Integer(accepted, bound)),
        Err(_) => Err(format!("{operator} needs an integer without separators, such as 1200")),
    };
    match (operator.to_ascii_lowercase().as_str(), operand) {
        ("absent", None) => Ok(Test::Is(None)),
        ("exists", None) => Ok(Test::IsNot(None)),
        ("=" | "==", Some(word)) => Ok(Test::Is(Some(parse_value(word, flags)?))),
        ("!=", Some(word)) => Ok(Test::IsNot(Some(parse_value(word, flags)?))),
        ("<", Some(word)) => integer(&[Less], word),
        ("<=", Some(word)) => integer(&[Less, Equal], word),
        (">", Some(word)) => integer(&[Greater], word),
        (">=", Some(word)) => integer(&[Greater, Equal], word),
        _ => Err("expected exists, absent, or one of = != < <= > >= and a value after the key"
            .to_owned()),
    }
}

fn parse_key(word: &Word) -> Result<Bytes, String> {
    let key = parse_bytes(&word.text, "key").map_err(|failure| failure.message)?;
    check_key(&key).map_err(|error| error.to_string())?;
    Ok(key)
}

fn parse_written_key(word: &Word) -> Result<Bytes, String> {
    let key = parse_key(word)?;
    etcd_keys::check_write(&key).map_err(|failure| failure.message)?;
    Ok(key)
}

fn parse_value(word: &Word, flags: EscapeArgs) -> Result<Bytes, String> {
    let value = flags.decode(word.text.as_bytes(), word.quoting, "value")?;
    check_value(&value).map_err(|error| error.to_string())?;
    Ok(value)
}

#[cfg(test)]
#[path = "script_tests.rs"]
mod tests;
