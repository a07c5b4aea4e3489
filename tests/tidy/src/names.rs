//! Checks that the commands, flags, settings, metrics and HTTP endpoints mentioned in texts exist.
//!
//! A text is a doc page, a script, or the comments and string literals of a source file. The lists
//! of commands and settings come from `cli/src/args_tests.rs`, and those of metrics and endpoints
//! from the process tests.

use std::collections::BTreeSet;

/// A CLI command with its flags and subcommands.
#[derive(Debug, Clone, Default)]
pub struct CliCommand {
    /// Its name.
    pub name: String,
    /// Its flags and their aliases, with dashes.
    pub flags: BTreeSet<String>,
    /// Its subcommands.
    pub subcommands: Vec<CliCommand>,
    /// Whether it can run without a subcommand.
    pub is_runnable: bool,
}

/// Flags of Cargo, rustup, git and systemctl that the docs and scripts mention.
const FOREIGN_FLAGS: [&str; 22] = [
    "--cascade",
    "--bin",
    "--locked",
    "--message-format",
    "--include-ignored",
    "--release",
    "--workspace",
    "--example",
    "--test",
    "--lib",
    "--exact",
    "--ignored",
    "--nocapture",
    "--short",
    "--git-path",
    "--error-unmatch",
    "--signal",
    "--reference",
    "--no-fail-fast",
    "--all-targets",
    "--deny",
    "--profile",
];
/// Commands whose flags are not checked.
const FOREIGN_COMMANDS: [&str; 9] = [
    "apt-get ",
    "curl ",
    "cargo install ",
    "etcdctl ",
    "etcdutl ",
    "git config ",
    "helm ",
    "kubectl create ",
    "micromamba ",
];
/// The prefix that [`joined`] gives to comments.
const COMMENT: &str = "// ";
/// File extensions, which distinguish file names from setting keys.
const FILE_EXTENSIONS: [&str; 8] = ["crt", "rs", "md", "sh", "toml", "proto", "txt", "members"];

impl CliCommand {
    /// Returns the flags of this command and all its subcommands.
    pub fn all_flags(&self) -> BTreeSet<&str> {
        let below = self.subcommands.iter().flat_map(CliCommand::all_flags);
        self.flags.iter().map(String::as_str).chain(below).collect()
    }

    /// Checks the words after the program name. If `must_be_runnable` is set, they may not stop at
    /// a command that needs a subcommand.
    fn check(&self, words: &[String], must_be_runnable: bool) -> Result<(), String> {
        let mut command = self;
        let mut rest = words.iter().peekable();
        while let Some(word) = rest.peek() {
            let named = |name: &str| command.subcommands.iter().find(|below| below.name == name);
            let mut names = word.split('|').map(named);
            match names.next().flatten() {
                // In `list|show` all alternatives must exist. The remaining words are not checked.
                Some(_) if word.contains('|') => {
                    return match names.all(|name| name.is_some()) {
                        true => Ok(()),
                        false => Err(format!("not all commands in `{}` exist", word)),
                    };
                }
                Some(below) => command = below,
                None if word.starts_with('-') || command.subcommands.is_empty() => break,
                // A placeholder such as `NAME`.
                None if !word.starts_with(|c: char| c.is_ascii_lowercase()) => return Ok(()),
                None => return Err(format!("there is no `{} {word}`", command.name)),
            }
            rest.next();
        }
        if must_be_runnable && !command.is_runnable && rest.peek().is_none() {
            return Err(format!("`{}` alone does nothing", command.name));
        }
        for word in rest.take_while(|word| *word != "--").filter(|word| word.starts_with('-')) {
            let flag = word.split('=').next().unwrap_or(word);
            if !command.flags.contains(flag) && !flag[1..].starts_with(|c: char| c.is_ascii_digit())
            {
                return Err(format!("`{}` has no {flag}", command.name));
            }
        }
        Ok(())
    }
}

/// Returns the problems in a text's `quorate …` commands: those in backticks, and invocations in
/// scripts and code blocks.
pub fn check_commands(path: &str, text: &str, root: &CliCommand) -> Vec<String> {
    let is_script = path.ends_with(".sh") || path.ends_with(".md");
    let mut problems = Vec::new();
    for line in joined(path, text).lines() {
        let script = invocation_args(line.trim_start_matches(['$', ' '])).filter(|_| is_script);
        for words in spans(line).filter_map(invocation_args).chain(script) {
            // A comment may refer to a command group.
            let must_be_runnable = !line.starts_with(COMMENT);
            problems.extend(root.check(&words_of(words), must_be_runnable).err());
        }
    }
    problems
}

/// Returns a problem for each flag in a text that is neither the program's nor in `FOREIGN_FLAGS`.
pub fn check_flags(path: &str, text: &str, root: &CliCommand) -> Vec<String> {
    let known = root.all_flags();
    let part_of_flag = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let mut problems = Vec::new();
    for part in prose(path, text) {
        let is_foreign =
            |line: &str| FOREIGN_COMMANDS.iter().any(|it| line.trim_start().starts_with(it));
        let ours = part.lines().filter(|line| !is_foreign(line));
        for word in ours.flat_map(|line| line.split(|c: char| !part_of_flag(c))) {
            let is_flag = word.len() > 3 && word.starts_with("--") && !word.starts_with("---");
            if is_flag && !known.contains(word) && !FOREIGN_FLAGS.contains(&word) {
                problems.push(format!("there is no {word}"));
            }
        }
    }
    problems
}

/// Returns a problem for each setting key (like `raft.tick_ms`) in a text that is not `known`.
pub fn check_settings(path: &str, text: &str, known: &BTreeSet<&str>) -> Vec<String> {
    let sections: BTreeSet<&str> =
        known.iter().filter_map(|name| name.split_once('.')).map(|(section, _)| section).collect();
    let part_of_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._".contains(c);
    let mut problems = Vec::new();
    for part in prose(path, text) {
        for word in part.split(|c: char| !part_of_name(c)) {
            let word = word.trim_end_matches('.');
            let Some((section, name)) = word.split_once('.') else { continue };
            let is_name =
                sections.contains(section) && !name.is_empty() && !FILE_EXTENSIONS.contains(&name);
            if is_name && !known.contains(word) {
                problems.push(format!("there is no setting {word}"));
            }
        }
    }
    problems
}

/// Returns the metric names that a text mentions.
pub fn metrics(text: &str) -> BTreeSet<&str> {
    const PROCESSES: [&str; 4] =
        ["quorate_store_", "quorate_placement_", "quorate_raft_", "quorate_engine_"];
    let part_of_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = text.split(|c: char| !part_of_name(c));
    words.filter(|word| PROCESSES.iter().any(|start| word.starts_with(start))).collect()
}

/// Returns the HTTP endpoints in backticks in a text, such as `/health`.
pub fn mentioned_endpoints(text: &str) -> BTreeSet<&str> {
    spans(text).filter(|span| is_page(span)).collect()
}

/// Returns the HTTP endpoints in a source file's sentences, with or without backticks. A literal
/// that is only a path is code, and is skipped.
pub fn pages_in_source(path: &str, text: &str) -> BTreeSet<String> {
    let mentioned = prose(path, text);
    let words = mentioned.iter().filter(|part| part.contains(' ')).flat_map(|part| part.split(' '));
    let bare = words.map(|word| {
        word.trim_start_matches(['`', '(']).trim_end_matches(['`', ')', ',', '.', ';', ':'])
    });
    bare.filter(|word| is_page(word) && *word != "/proc").map(str::to_owned).collect()
}

fn is_page(word: &str) -> bool {
    let name = word.strip_prefix('/').unwrap_or("");
    !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase())
}

/// Returns the arguments, if the text starts with the program name.
fn invocation_args(text: &str) -> Option<&str> {
    let names = ["quorate ", "./quorate ", "exec ./quorate ", "\"$QUORATE\" "];
    names.iter().find_map(|name| text.strip_prefix(name))
}

/// Splits arguments into words, up to the first shell operator or ellipsis.
fn words_of(text: &str) -> Vec<String> {
    let is_argument = |word: &&str| !["|", "||", "&&", ";", ">", "<", "#", "…"].contains(word);
    let bare = |word: &str| word.trim_end_matches([',', ';', ')', '"']).to_owned();
    text.split_whitespace()
        .take_while(is_argument)
        .map(bare)
        .filter(|word| !word.is_empty())
        .collect()
}

/// Returns the parts of a text between backticks.
fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2).filter(|span| !span.contains('\n'))
}

/// Returns the human-readable text: a whole page, or a source file's non-test literals and
/// comments.
fn prose(path: &str, text: &str) -> Vec<String> {
    if !path.ends_with(".rs") {
        return vec![joined(path, text)];
    }
    let text = joined(path, text);
    let non_test_code = text.split("#[cfg(test)]").next().unwrap_or("");
    let mut mentioned: Vec<String> = non_test_code
        .lines()
        .filter_map(|line| Some(line.split_once(COMMENT)?.1.to_owned()))
        .collect();
    let code = non_test_code.lines().filter(|line| !line.trim_start().starts_with("//"));
    // A literal lies between two quotes; a quote within one is written with a backslash.
    let code = code.collect::<Vec<_>>().join("\n").replace("\\\"", "'").replace("'\"'", "");
    mentioned.extend(code.split('"').skip(1).step_by(2).map(str::to_owned));
    mentioned
}

/// Joins continuation lines and consecutive comment lines.
fn joined(path: &str, text: &str) -> String {
    let comment_marker = match path.rsplit_once('.') {
        Some((_, "rs" | "proto")) => "//",
        Some((_, "sh" | "yml" | "toml")) => "#",
        _ => "\n",
    };
    let mut lines: Vec<String> = Vec::new();
    let (mut in_comment, mut is_continued) = (false, false);
    for line in text.lines() {
        let start = line.trim_start();
        let comment =
            start.strip_prefix(comment_marker).map(|text| text.trim_start_matches(['/', '!', ' ']));
        let code = line.strip_suffix('\\');
        match (comment, lines.last_mut()) {
            (Some(words), Some(last)) if in_comment => last.extend([" ", words]),
            (Some(words), _) => lines.push(format!("{COMMENT}{words}")),
            (None, Some(last)) if is_continued => last.push_str(start.trim_end_matches('\\')),
            (None, _) => lines.push(code.unwrap_or(line).to_owned()),
        }
        (in_comment, is_continued) = (comment.is_some(), comment.is_none() && code.is_some());
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program() -> CliCommand {
        let leaf = |name: &str, flags: &[&str]| CliCommand {
            name: name.to_owned(),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            subcommands: Vec::new(),
            is_runnable: true,
        };
        let store = CliCommand {
            subcommands: vec![leaf("list", &["-o"]), leaf("remove", &["--dead"])],
            ..leaf("store", &["--join"])
        };
        let show = CliCommand {
            subcommands: vec![leaf("store", &[])],
            is_runnable: false,
            ..leaf("show", &[])
        };
        let below = vec![store, show, leaf("up", &["--data"])];
        CliCommand { subcommands: below, ..leaf("quorate", &["--help"]) }
    }

    fn violations(path: &str, text: &str) -> Vec<String> {
        check_commands(path, text, &program())
    }

    #[test]
    fn unknown_commands_are_caught() {
        let none: [String; 0] = [];
        let right = "see `quorate store list -o json`, `quorate store list|remove`, `quorate store \
                     --join HOST:PORT`, `quorate NAME --any`, `quorate up -- --any`";
        assert_eq!(violations("a.md", right), none);
        assert_eq!(violations("a.md", "`quorate store lst`"), ["there is no `store lst`"]);
        assert_eq!(violations("a.md", "`quorate up --dat x`"), ["`up` has no --dat"]);
        assert_eq!(violations("a.md", "$ ./quorate store add\n"), ["there is no `store add`"]);
        assert_eq!(
            violations("a.sh", "\"$QUORATE\" up \\\n    --dta x >&2\n"),
            ["`up` has no --dta"]
        );
        let literal = "error(\"run `quorate \\\n    stroe list`\")";
        assert_eq!(violations("a.rs", literal), ["there is no `quorate stroe`"]);
        assert_eq!(
            violations("a.rs", "/// See `quorate\n/// store gone`.\n"),
            ["there is no `store gone`"]
        );
        assert_eq!(violations("a.rs", "//! `quorate show`: settings\n"), none);
        assert_eq!(violations("a.rs", "\"see `quorate show`\""), ["`show` alone does nothing"]);
    }

    #[test]
    fn unknown_flags_are_caught_outside_of_commands_too() {
        let none: [String; 0] = [];
        let flags = |path, text| check_flags(path, text, &program());
        assert_eq!(
            flags("a.rs", "let a = b --c; // as --join\n\"give --data, \\\"--dead\\\"\""),
            none
        );
        assert_eq!(
            flags("a.rs", "\"another --advertise-address\""),
            ["there is no --advertise-address"]
        );
        assert_eq!(flags("a.rs", "#[cfg(test)]\nmod tests { \"--nothing\" }"), none);
        assert_eq!(flags("a.md", "with `--jion`"), ["there is no --jion"]);
        assert_eq!(flags("a.md", "cargo install --git x\nor `--git`"), ["there is no --git"]);
    }

    #[test]
    fn unknown_settings_are_caught() {
        let known = BTreeSet::from(["raft.tick_ms", "replicas", "store.down_ms"]);
        let settings = |path, text| check_settings(path, text, &known);
        let none: [String; 0] = [];
        assert_eq!(
            settings("a.md", "`raft.tick_ms`, store.rs, e.g. `other.thing`, the raft. a"),
            none
        );
        assert_eq!(settings("a.rs", "self.raft.tock_ms; \"raft.tick_ms is 0\""), none);
        assert_eq!(settings("a.rs", "\"raft.tock_ms is 0\""), ["there is no setting raft.tock_ms"]);
    }

    #[test]
    fn metrics_and_pages_are_found() {
        let text =
            "`rate(quorate_raft_x_total[5m])` on `/metrics`, not `/a/b`, `quorate_store=debug`";
        assert_eq!(metrics(text), BTreeSet::from(["quorate_raft_x_total"]));
        assert_eq!(mentioned_endpoints(text), BTreeSet::from(["/metrics"]));
        let source =
            "// See `/ready`, not /proc.\nroute(\"/heat\"); help(\"of /health, a/b or /a/b\")";
        assert_eq!(Vec::from_iter(pages_in_source("a.rs", source)), ["/health", "/ready"]);
    }
}
