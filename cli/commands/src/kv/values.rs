//! Turns the values of `kv put`, `kv cas` and `txn run` into bytes.
//!
//! A value in an argument or in single quotes is literal. Output shows bytes as `\xNN`, so a literal
//! value with that text may have been copied from output, and needs a flag that says what it means.

use std::ffi::{OsStr, OsString};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::key::{self, InvalidKey};
use quorate_proto::limits::MAX_VALUE_BYTES;

use super::words::Quoting;
use crate::exit::{CliFailure, CliResult};

/// The value to write and its TTL.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ValueArgs {
    /// Stored as it is written
    #[arg(allow_negative_numbers = true, required_unless_present = "file")]
    value: Option<OsString>,
    /// Instead of VALUE: the raw bytes of this file, or of stdin with -
    #[arg(long, conflicts_with = "value")]
    pub(super) file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) flags: EscapeArgs,
    /// Expire the key after this time: seconds, or 15m, 1h30m, 7d [default: never]
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = super::write::parse_ttl)]
    pub(super) ttl: Option<Duration>,
    #[arg(skip)]
    quoting: LineQuoting,
}

/// How a line of the shell quotes its values. On the command line, both are literal.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LineQuoting {
    pub(super) value: Quoting,
    pub(super) expected: Quoting,
}

impl ValueArgs {
    /// Returns the bytes to write.
    pub(super) fn bytes(&self) -> CliResult<Bytes> {
        if let Some(file) = &self.file {
            return read(file);
        }
        let text = self.value.as_deref().unwrap_or_default().as_encoded_bytes();
        self.flags.decode(text, self.quoting.value, "value").map_err(CliFailure::error)
    }

    /// Returns the bytes that the argument of `--expect` stands for.
    pub(super) fn expected(&self, text: &OsStr) -> CliResult<Bytes> {
        self.flags
            .decode(text.as_encoded_bytes(), self.quoting.expected, "expected value")
            .map_err(CliFailure::error)
    }

    /// Applies the quoting of a line of the shell, and the shell's flags if the line has none.
    pub(super) fn set_quoting(&mut self, quoting: LineQuoting, shell: EscapeArgs) -> CliResult {
        if self.flags.literal && [quoting.value, quoting.expected].contains(&Quoting::Escaped) {
            return Err(CliFailure::error(
                "--literal applies only within single quotes: put them around each value with a \
                 backslash",
            ));
        }
        if self.flags == EscapeArgs::default() {
            self.flags = shell;
        }
        self.quoting = quoting;
        Ok(())
    }
}

/// The flags that say what `\xNN` means in a literal value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct EscapeArgs {
    /// In values, \xNN is any byte and \\ is one backslash
    #[arg(long, conflicts_with = "literal")]
    pub(super) escapes: bool,
    /// In literal values, \xNN is text
    #[arg(long)]
    literal: bool,
}

impl EscapeArgs {
    /// Returns the bytes that a value stands for. `what` names the value in the error.
    pub(crate) fn decode(self, text: &[u8], quoting: Quoting, what: &str) -> Result<Bytes, String> {
        match quoting {
            Quoting::Escaped => unescape(text, what)
                .map_err(|why| format!("{why}, or put single quotes around the value")),
            Quoting::Literal | Quoting::Mixed if self.escapes => unescape(text, what),
            Quoting::Mixed => Err(format!(
                "the {what} has backslashes both within single quotes, where they are text, and \
                 outside, where they are escapes: put one kind of quotes around all of it"
            )),
            Quoting::Literal => match first_byte_escape(text) {
                Some(escape) if !self.literal => Err(format!(
                    "the {what} contains {escape}: add --escapes to the command if that stands for \
                     one byte, or --literal if it is text"
                )),
                Some(_) | None => Ok(Bytes::copy_from_slice(text)),
            },
        }
    }
}

fn unescape(text: &[u8], what: &str) -> Result<Bytes, String> {
    let text = str::from_utf8(text)
        .map_err(|_| format!("the {what} is not UTF-8: write its other bytes as \\xNN"))?;
    key::parse(text).map(Bytes::from).map_err(|InvalidKey { at }| {
        format!(
            "the {what} cannot be read at byte {at}: write \\xNN (two hex digits) for a byte and \
             \\\\ for a backslash"
        )
    })
}

/// Returns the first `\xNN` in `text`. A backslash before it does not hide it, because `\\x41` also
/// has two readings.
fn first_byte_escape(text: &[u8]) -> Option<&str> {
    let is_escape =
        |four: &&[u8]| four.starts_with(br"\x") && four[2..].iter().all(u8::is_ascii_hexdigit);
    str::from_utf8(text.windows(4).find(is_escape)?).ok()
}

/// Reads a file as a value, stopping just past the maximum value size.
fn read(file: &Path) -> CliResult<Bytes> {
    let (source, _) = super::open(file)?;
    let mut value = Vec::new();
    let read = source.take(MAX_VALUE_BYTES as u64 + 1).read_to_end(&mut value);
    read.map_err(|error| CliFailure::error(format!("cannot read {}: {error}", file.display())))?;
    if value.len() > MAX_VALUE_BYTES {
        return Err(CliFailure::error(format!(
            "{} exceeds the maximum value size, {MAX_VALUE_BYTES} bytes: store it in parts",
            file.display()
        )));
    }
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::words;

    const NO_FLAG: EscapeArgs = EscapeArgs { escapes: false, literal: false };
    const ESCAPES: EscapeArgs = EscapeArgs { escapes: true, literal: false };
    const LITERAL: EscapeArgs = EscapeArgs { escapes: false, literal: true };

    fn decode(typed: &str, flags: EscapeArgs) -> Result<Bytes, String> {
        let word = &words::parse(typed)?.words[0];
        flags.decode(word.text.as_bytes(), word.quoting, "value")
    }

    #[test]
    fn quotes_and_flags_decide_what_a_backslash_means() {
        // The value without a flag, with --escapes and with --literal. `!` is a refusal.
        for (typed, expected) in [
            (r"'a\\b'", [r"a\\b", r"a\b", r"a\\b"]),
            (r#"'\"\n\'"#, [r#"\"\n\"#, "!", r#"\"\n\"#]),
            (r"'\X41\x4g\x4'", [r"\X41\x4g\x4", "!", r"\X41\x4g\x4"]),
            (r"'\x4A'", ["!", "J", r"\x4A"]),
            (r"'\\x41'", ["!", r"\x41", r"\\x41"]),
            (r"'\x'41", ["!", "A", r"\x41"]),
            (r"'\'\x41", ["!", r"\x41", "!"]),
            (r#"\x"41\\\""' 'b"#, [r#"A\" b"#; 3]),
            (r"C:\temp", ["!"; 3]),
        ] {
            let values = [NO_FLAG, ESCAPES, LITERAL]
                .map(|flags| decode(typed, flags).unwrap_or_else(|_| "!".into()));
            assert_eq!(values, expected, "{typed}");
        }
        let refusal = decode(r"'a\x00'", NO_FLAG).unwrap_err();
        assert!([r"\x00", "--escapes", "--literal"].iter().all(|word| refusal.contains(word)));
    }

    #[test]
    fn without_a_flag_only_a_doubled_backslash_differs_from_its_escape() {
        let alphabet = ['\\', '\'', '"', 'x', '4'];
        for number in 0..alphabet.len().pow(7) {
            let letter = |at| alphabet[number / alphabet.len().pow(at) % alphabet.len()];
            let typed: String = (0..7).map(letter).collect();
            if let (Ok(plain), Ok(escaped)) = (decode(&typed, NO_FLAG), decode(&typed, ESCAPES))
                && plain != escaped
            {
                assert_eq!(
                    str::from_utf8(&plain).unwrap().replace(r"\\", r"\"),
                    escaped,
                    "{typed}"
                );
            }
        }
    }
}
