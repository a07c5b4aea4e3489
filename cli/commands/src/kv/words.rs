//! Splits a line of `kv shell` or `txn run` into words, and finds text that would be misread.

/// No-break and zero-width spaces, which come with text that is copied from documents.
const INVISIBLE: [char; 5] = ['\u{a0}', '\u{200b}', '\u{202f}', '\u{2060}', '\u{feff}'];

/// The words of a line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParsedLine {
    pub(crate) words: Vec<String>,
    /// Describes a character that is kept as typed, but was probably meant as syntax.
    pub(crate) doubt: Option<&'static str>,
    /// Describes valid syntax that a person who types it has probably meant otherwise.
    pub(crate) habit: Option<&'static str>,
}

/// Parses one line.
///
/// # Errors
/// A quote is not closed, or a word would lose quotes that are a part of it.
pub(crate) fn parse(line: &str) -> Result<ParsedLine, &'static str> {
    let line = normalize(line);
    let words = split(&line)
        .ok_or("a quote is not closed: close it, or write \" as \\x22 and ' as \\x27")?;
    let typed = typed_words(&line);
    if let Some(word) = typed.iter().find(|word| word.loses_quotes()) {
        return Err(match word.text.contains('"') {
            true => "JSON would lose its double quotes: put single quotes around it",
            false => "this word would lose its single quotes: put double quotes around it",
        });
    }
    let doubt = if typed.iter().any(|word| word.unquoted.contains(INVISIBLE)) {
        Some("a no-break or zero-width space: remove it, or put quotes around it")
    } else if typed.iter().any(|word| word.text.starts_with(['“', '”', '„', '‘', '’'])) {
        Some("typographic quotes: use ' or \" instead, or around them")
    } else {
        None
    };
    let habit = if typed.last().is_some_and(|word| word.text.ends_with(';')) {
        Some("the ; at the end is a part of the last word: remove it, or put quotes around it")
    } else if typed.iter().any(|word| word.has_apostrophe) {
        Some("an apostrophe opens a quote, and is dropped: put double quotes around the text")
    } else {
        None
    };
    Ok(ParsedLine { words, doubt, habit })
}

/// Splits a line as `sh` does, except that `\xNN` and `\\` need no quotes. Returns `None` if a
/// quote is not closed.
pub(super) fn split(line: &str) -> Option<Vec<String>> {
    // Hide backslashes from `shlex` by replacing them with zero bytes, except for those that escape
    // a double quote.
    let line = line.trim_end_matches(['\r', '\n']).replace('\0', r"\x00").replace(r"\\", "\0\0");
    let parts: Vec<String> = line.split("\\\"").map(|part| part.replace('\\', "\0")).collect();
    Some(shlex::split(&parts.join("\\\""))?.iter().map(|word| word.replace('\0', "\\")).collect())
}

/// A word as it was typed.
#[derive(Default)]
struct TypedWord {
    text: String,
    /// Its characters outside quotes.
    unquoted: String,
    /// The number of brackets and braces that are open.
    depth: usize,
    /// Whether a quote opens within brackets or braces.
    has_inner_quote: bool,
    /// Whether a single quote opens after a letter.
    has_apostrophe: bool,
}

impl TypedWord {
    /// Returns whether the word is JSON, or the like, whose own quotes would be taken for the shell's.
    fn loses_quotes(&self) -> bool {
        let flag_value = self.text.strip_prefix("--").and_then(|flag| flag.split_once('='));
        let value = flag_value.map_or(self.text.as_str(), |(_, value)| value);
        let is_structured = value.trim_start_matches('"').starts_with(['{', '[']);
        is_structured && self.has_inner_quote && !self.unquoted.is_empty()
    }
}

/// Returns the words that [`split`] finds, with their quotes.
fn typed_words(line: &str) -> Vec<TypedWord> {
    let mut words = Vec::new();
    let mut word = TypedWord::default();
    let mut open_quote = None;
    let mut follows_backslash = false;
    for character in line.chars() {
        let is_escaped = follows_backslash && character == '"';
        follows_backslash = character == '\\' && !follows_backslash;
        match (open_quote, character) {
            (None, '#') if word.text.is_empty() => break,
            (None, ' ' | '\t' | '\r' | '\n') => {
                words.push(std::mem::take(&mut word));
                continue;
            }
            (None, '"' | '\'') if !is_escaped => {
                open_quote = Some(character);
                word.has_inner_quote |= word.depth > 0;
                word.has_apostrophe |=
                    character == '\'' && word.text.ends_with(char::is_alphabetic);
            }
            (None, _) => word.unquoted.push(character),
            (Some(quote), _) if quote == character && !is_escaped => open_quote = None,
            (Some(_), _) => {}
        }
        match character {
            '{' | '[' => word.depth += 1,
            '}' | ']' => word.depth = word.depth.saturating_sub(1),
            _ => {}
        }
        word.text.push(character);
    }
    words.push(word);
    words.retain(|word| !word.text.is_empty());
    words
}

/// Removes what copying a line from a terminal or a web page adds to it.
fn normalize(line: &str) -> String {
    // Each of several concatenated files may begin with a byte order mark.
    let mut line = line.trim_start_matches(|c: char| c.is_whitespace() || INVISIBLE.contains(&c));
    line = line.trim_end_matches(['\r', '\n']);
    let is_parameter = |c: char| c.is_ascii_digit() || c == ';';
    // A code at the end alone may be part of a value.
    if let Some(code) = line.strip_prefix("\x1b[")
        && let Some(text) = code.trim_start_matches(is_parameter).strip_prefix('m')
    {
        line = text.trim_start().trim_end_matches("\x1b[0m").trim_end_matches("\x1b[m");
    }
    match line.trim_start_matches(char::is_alphabetic).starts_with('\u{a0}') {
        true => line.replace('\u{a0}', " "),
        false => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_mean_the_same_within_quotes_and_without() {
        let line = r#"a\x00 'b \x00' "c\\" "{\"d\"}" C:\temp '' # why"#;
        let expected = [r"a\x00", r"b \x00", r"c\\", r#"{"d"}"#, r"C:\temp", ""];
        assert_eq!(parse(line).unwrap().words, expected);
        assert_eq!(parse("get a\0\r\n").unwrap().words, ["get", r"a\x00"]);
        assert!(parse("put a it's").unwrap_err().contains("not closed"));
    }

    #[test]
    fn json_keeps_its_quotes_or_is_refused() {
        for line in [
            r#"put k {"a":1}"#,
            r#"put 'k 1' ["a"]"#,
            "put k {'a':1}",
            r#"put k "{"a":"b"}""#,
            r#"cas k 1 --expect={"a":1}"#,
            r#"cas k 1 --expect {"a":1}"#,
        ] {
            assert!(parse(line).unwrap_err().contains("would lose"), "{line}");
        }
        for (line, value) in [
            (r#"put k '{"a": 1}' # {"b"}"#, r#"{"a": 1}"#),
            (r#"put k {\"a\":1}"#, r#"{"a":1}"#),
            ("put {user}:'a b' [1,2]", "[1,2]"),
            (r#"put k "{\"a\": 1}""#, r#"{"a": 1}"#),
        ] {
            assert_eq!(parse(line).unwrap().words[2], value);
        }
    }

    #[test]
    fn only_characters_outside_quotes_are_doubtful() {
        for (line, is_doubtful, is_habit) in [
            ("put 'a' “b”", true, false),
            ("put a 5\u{a0}€", true, false),
            ("put a b; # why", false, true),
            ("put a it's Bob's", false, true),
            ("put a '“5\u{a0}€”;'", false, false),
        ] {
            let parsed = parse(line).unwrap();
            assert_eq!(parsed.doubt.is_some(), is_doubtful, "{line}");
            assert_eq!(parsed.habit.is_some(), is_habit, "{line}");
        }
    }
}
