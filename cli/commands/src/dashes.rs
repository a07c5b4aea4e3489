//! Corrects the parser's response to a key or value that begins with a dash.

use clap::Command;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// Returns the `error` with which `root` has rejected `words`, with advice that works.
///
/// clap reads `-hello` as `-h`, so the command would succeed without doing anything. And the `--`
/// that it suggests does not help with the value of a flag.
pub fn explain(mut error: Error, root: &Command, words: &[impl AsRef<str>]) -> Error {
    let words = Vec::from_iter(words.iter().map(AsRef::<str>::as_ref));
    let asks_for_help = words.iter().any(|word| ["-h", "--help", "help"].contains(word));
    if error.kind() == ErrorKind::DisplayHelp && !asks_for_help {
        return Error::raw(
            ErrorKind::UnknownArgument,
            "an argument that begins with a dash is read as flags: write the flags first, and then \
             `--` before the other arguments\n",
        );
    }
    if let Some(ContextValue::String(unexpected)) = error.get(ContextKind::InvalidArg)
        && error.kind() == ErrorKind::UnknownArgument
        && let Some(flag) = flag_before(unexpected, root, &words)
    {
        let tip = format!("to pass it as the value of '{flag}', use '{flag}=VALUE'");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Returns the flag whose value would be the word that begins with `unexpected`.
fn flag_before<'a>(unexpected: &str, root: &Command, words: &[&'a str]) -> Option<&'a str> {
    let command =
        words.iter().fold(root, |command, word| command.find_subcommand(word).unwrap_or(command));
    let is_unexpected = |word: &str| word.trim_start_matches(['\'', '"']).starts_with(unexpected);
    let flag = words.windows(2).find(|pair| is_unexpected(pair[1]))?[0];
    let name = flag.strip_prefix("--")?;
    let argument = command.get_arguments().find(|argument| argument.get_long() == Some(name))?;
    (unexpected.starts_with('-') && argument.get_action().takes_values()).then_some(flag)
}
