//! The shell's syntax: its commands, and the arguments expected after a partial line.

use clap::{Arg, Command, Subcommand as _};
use quorate_proto::key;

use crate::exit::{CliFailure, CliResult};
use crate::kv::values::LineQuoting;
use crate::kv::words::{self, Quoting, Word};
use crate::kv::{Kv, KvKind};

// The commands of the shell. (A doc comment would appear in clap's help output.)
#[derive(Debug, clap::Subcommand)]
pub(super) enum ShellCommand {
    #[command(flatten)]
    Kv(Box<Kv>),
    /// Select the keys of the following commands; each then acts as with --txn or --raw-keys
    Use {
        /// The kind of keys
        #[arg(value_enum)]
        kind: KvKind,
    },
    /// Begin a serializable transaction on transactional keys
    Begin,
    /// Apply all writes of the transaction, or none after a conflict
    Commit,
    /// Discard the writes of the transaction
    Rollback,
    /// Exit the shell
    #[command(alias = "quit")]
    Exit,
}

/// Returns the parser for a line's words.
pub(super) fn grammar() -> Command {
    let mut grammar = ShellCommand::augment_subcommands(Command::new("shell"))
        .multicall(true)
        .subcommand_required(true)
        .help_template(
            "{subcommands}\n\nQuotes keep spaces in a word. A value in single quotes is literal; \
             elsewhere \\xNN is any byte.\n",
        );
    grammar.build();
    grammar
}

/// Turns `BEGIN` or `commit;` into the shell's own word.
pub(super) fn accept_sql_spelling(words: &mut [String]) {
    if let [word] = words {
        let plain = word.trim_end_matches(';').to_ascii_lowercase();
        if ["begin", "commit", "rollback", "exit", "quit"].contains(&plain.as_str()) {
            *word = plain;
        }
    }
}

/// Adds `--txn` to a command that takes the flag and lacks it.
pub(super) fn add_txn_flag(grammar: &Command, words: &mut Vec<String>) {
    let command = words.first().and_then(|name| grammar.find_subcommand(name));
    let takes_flag = command.is_some_and(|it| it.get_arguments().any(|arg| arg.get_id() == "txn"));
    if takes_flag && !words.iter().take_while(|word| *word != "--").any(|word| word == "--txn") {
        words.insert(1, "--txn".to_owned());
    }
}

/// Returns how the values of a valid `put` or `cas` are quoted.
///
/// # Errors
/// The words are not a valid command.
pub(super) fn quoting_of_values(grammar: &mut Command, words: &[Word]) -> CliResult<LineQuoting> {
    if words.iter().all(|word| word.quoting == Quoting::Literal) {
        return Ok(LineQuoting::default());
    }
    // clap does not report which word an argument came from, and two words may have the same text.
    // So parse the line again, with its position appended to each word that has a backslash.
    let numbered = words.iter().enumerate().map(|(at, Word { text, .. })| {
        if text.contains('\\') { format!("{text}\\{at}") } else { text.clone() }
    });
    let matches = grammar
        .try_get_matches_from_mut(numbered)
        .map_err(|error| CliFailure::error(error.to_string()))?;
    let quoting_of = |id: &str| {
        let text = matches.subcommand()?.1.try_get_raw(id).ok()??.next()?.to_str()?;
        let at: usize = text.rsplit_once('\\')?.1.parse().ok()?;
        Some(words.get(at)?.quoting)
    };
    Ok(LineQuoting {
        value: quoting_of("value").unwrap_or_default(),
        expected: quoting_of("expect").unwrap_or_default(),
    })
}

/// Escapes a key as a single word that needs no quotes.
pub(super) fn escape_key(key: &[u8]) -> String {
    let escaped = |(at, c): (usize, char)| {
        if words::needs_quotes(c) || (at == 0 && matches!(c, '-' | '#')) {
            c.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat()
        } else {
            c.to_string()
        }
    };
    key::display(key).char_indices().map(escaped).collect()
}

/// Returns the command that the first word names, and the arguments that it still expects, in
/// order.
pub(super) fn expected_arguments<'a>(
    grammar: &'a Command,
    words: &[String],
) -> Option<(&'a Command, Vec<&'a Arg>)> {
    let (name, rest) = words.split_first()?;
    let command = grammar.find_subcommand(name)?;
    let mut positionals: Vec<&Arg> = command.get_positionals().collect();
    let mut rest = rest.iter();
    while let Some(word) = rest.next() {
        let named = |arg: &&Arg| {
            arg.get_long().is_some_and(|long| *word == format!("--{long}"))
                || arg.get_short().is_some_and(|short| *word == format!("-{short}"))
        };
        if let Some(flag) = command.get_arguments().find(named) {
            if flag.get_action().takes_values() && rest.next().is_none() {
                return Some((command, vec![flag]));
            }
            positionals.retain(|arg| !command.get_arg_conflicts_with(flag).contains(arg));
        } else if !word.starts_with("--") && !positionals.is_empty() {
            positionals.remove(0);
        }
    }
    Some((command, positionals))
}

/// Returns the names of the remaining arguments, if the line ends with a space.
pub(super) fn hint(grammar: &Command, line: &str) -> Option<String> {
    let (_, arguments) = expected_arguments(grammar, &words::split(line.strip_suffix(' ')?)?)?;
    let names = arguments.iter().filter_map(|arg| arg.get_value_names()?.first());
    Some(names.map(|name| format!("<{name}>")).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_completed_key_is_read_back_unchanged() {
        let texts = ["“a”", "5\u{a0}€", "a\u{200b}"].map(|text| text.as_bytes().to_vec());
        for key in (0..=255).map(|byte| vec![byte, b'\\', byte]).chain(texts) {
            let line = words::parse(&format!("get {}", escape_key(&key))).unwrap();
            assert_eq!((line.words.len(), line.mistake), (2, None));
            assert_eq!(key::parse(&line.words[1].text).unwrap(), key);
        }
    }

    #[test]
    fn hints_name_what_is_missing() {
        let grammar = grammar();
        for (line, wanted) in [
            ("put ", "<KEY> <VALUE>"),
            ("put -v --ttl 5 'a b' ", "<VALUE>"),
            ("put a b --ttl ", "<TIME>"),
            ("scan --prefix a ", ""),
            ("put 'a ", ""),
            ("nothing ", ""),
        ] {
            assert_eq!(hint(&grammar, line).unwrap_or_default(), wanted, "{line}");
        }
    }
}
