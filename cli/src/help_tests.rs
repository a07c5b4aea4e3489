//! Checks that the help's tables match the command line, and that `-h` is short.

use super::*;
use crate::args::command;

/// Returns the command and all below it, each with the words that run it.
fn descendants<'a>(command: &'a Command, path: &str) -> Vec<(String, &'a Command)> {
    let below = command.get_subcommands();
    let below = below.flat_map(|it| descendants(it, &format!("{path} {}", it.get_name())));
    below.chain([(path.to_owned(), command)]).collect()
}

#[test]
fn every_command_is_in_one_group() {
    let root = command();
    let mut commands: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    commands.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, commands);
}

#[test]
fn examples_and_common_flags_are_valid() {
    let mut root = arrange(command());
    for example in EXAMPLES {
        let parsed = root.try_get_matches_from_mut(format!("quorate {example}").split(' '));
        assert!(parsed.is_ok(), "{example}: {}", parsed.unwrap_err());
    }
    for (path, flags) in COMMON_FLAGS {
        let command = path.split(' ').fold(&root, |it, name| it.find_subcommand(name).unwrap());
        for flag in *flags {
            let exists = command.get_arguments().any(|arg| arg.get_long() == Some(*flag));
            assert!(exists, "{path} has no flag {flag}");
        }
    }
}

#[test]
fn short_help_fits_a_screen_and_long_help_has_every_flag() {
    let mut root = arrange(command()).term_width(100);
    for (path, command) in descendants(&command(), "quorate") {
        let [short, long] = ["-h", "--help"].map(|flag| {
            root.try_get_matches_from_mut(path.split(' ').chain([flag])).unwrap_err().to_string()
        });
        assert!(short.lines().count() <= 35, "{short}");
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let Some(flag) = arg.get_long() else { continue };
            assert!(long.contains(&format!("--{flag}")), "{path} omits {flag}");
        }
    }
}
