//! Splits a line of `kv shell` or `txn run` into words, and finds text that would be misread.
//!
//! Quotes work as in `sh`. But a backslash stays in its word unless it escapes a double quote, so
//! that `\xNN` and `\\` need no quotes. The reader of a key or value interprets those.

/// No-break and zero-width spaces, which come with text that is copied from documents.
const INVISIBLE: [char; 5] = ['\u{a0}', '\u{200b}', '\u{202f}', '\u{2060}', '\u{feff}'];
/// The quotes that word processors substitute for `'` and `"`.
const TYPOGRAPHIC: [char; 5] = ['“', '”', '„', '‘', '’'];

/// The words of a line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParsedLine {
    pub(crate) words: Vec<Word>,
    /// Describes a character that would change a key or value, but was probably not meant to. A
    /// line that has one must not read or write.
    pub(crate) mistake: Option<&'static str>,
}

/// A word without its quotes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Word {
    pub(crate) text: String,
    pub(crate) quoting: Quoting,
}

/// Where a word's backslashes are, which decides their meaning in a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Quoting {
    /// All are within single quotes, if there are any.
    #[default]
    Literal,
    /// All are outside single quotes.
    Escaped,
    /// Some are within single quotes, and some outside.
    Mixed,
}

/// Parses one line.
///
/// # Errors
/// A quote is not closed, or a word would lose quotes that are a part of it.
pub(crate) fn parse(line: &str) -> Result<ParsedLine, &'static str> {
    let typed = typed_words(&normalize(line)).ok_or(
        "a quote is not closed: close it, or write an apostrophe within double quotes and a double \
         quote as \\\"",
    )?;
    if let Some(word) = typed.iter().find(|word| word.loses_quotes()) {
        return Err(if word.typed.contains('"') {
            "JSON would lose its double quotes: put single quotes around it, and write an \
             apostrophe in it as '\"'\"'"
        } else {
            "this word would lose its single quotes: put double quotes around it"
        });
    }
    let mistake = find_mistake(&typed);
    Ok(ParsedLine { words: typed.into_iter().map(TypedWord::into_word).collect(), mistake })
}

/// Splits a line without checking it. Returns `None` if a quote is not closed.
pub(super) fn split(line: &str) -> Option<Vec<String>> {
    Some(typed_words(line)?.into_iter().map(|word| word.text).collect())
}

/// Returns the first letters of a line in lower case. They name its command even if the line is
/// refused.
pub(super) fn command_of(line: &str) -> String {
    let line = normalize(line);
    let letters = line.chars().skip_while(|c| !c.is_alphabetic()).take_while(|c| c.is_alphabetic());
    letters.map(|c| c.to_ascii_lowercase()).collect()
}

/// Returns whether a word may be split or refused if it has this character outside quotes.
pub(super) fn needs_quotes(character: char) -> bool {
    matches!(character, ' ' | '"' | '\'' | ';')
        || INVISIBLE.contains(&character)
        || TYPOGRAPHIC.contains(&character)
}

fn find_mistake(words: &[TypedWord]) -> Option<&'static str> {
    if words.iter().any(|word| word.unquoted.contains(INVISIBLE)) {
        Some("a no-break or zero-width space: remove it, or put quotes around the whole word")
    } else if words.iter().any(|word| word.typed_argument().starts_with(TYPOGRAPHIC)) {
        Some("typographic quotes: use ' or \" instead, or around them")
    } else if words.last().is_some_and(|word| word.typed.ends_with(';')) {
        Some(
            "the ; at the end is a part of the last word: remove it, or put quotes around the \
             whole word",
        )
    } else if words.iter().any(|word| word.has_apostrophe) {
        Some("an apostrophe opens a quote, and is dropped: put double quotes around the text")
    } else {
        None
    }
}

/// A word, and how it was typed.
#[derive(Default)]
struct TypedWord {
    /// The word with its quotes.
    typed: String,
    /// The word without its quotes.
    text: String,
    /// Its characters outside quotes.
    unquoted: String,
    /// The number of brackets and braces that are open.
    depth: usize,
    /// Whether a quote opens within brackets or braces.
    has_inner_quote: bool,
    /// Whether a single quote opens after a letter.
    has_apostrophe: bool,
    /// Whether `text` has a backslash from within single quotes.
    has_literal_backslash: bool,
    /// Whether `text` has a backslash from outside single quotes.
    has_escape: bool,
}

impl TypedWord {
    /// Returns the word as it was typed, without a flag's name before its value, as in `--expect=`.
    fn typed_argument(&self) -> &str {
        let flag_value = self.typed.strip_prefix("--").and_then(|flag| flag.split_once('='));
        flag_value.map_or(&self.typed, |(_, value)| value)
    }

    /// Returns whether the word is JSON, or the like, whose own quotes would be taken for the shell's.
    fn loses_quotes(&self) -> bool {
        let is_structured = self.typed_argument().trim_start_matches('"').starts_with(['{', '[']);
        is_structured && self.has_inner_quote && !self.unquoted.is_empty()
    }

    /// Adds a character to the text.
    fn push(&mut self, character: char, open_quote: Option<char>) {
        match character {
            '{' | '[' => self.depth += 1,
            '}' | ']' => self.depth = self.depth.saturating_sub(1),
            '\\' if open_quote == Some('\'') => self.has_literal_backslash = true,
            '\\' => self.has_escape = true,
            _ => {}
        }
        if open_quote.is_none() {
            self.unquoted.push(character);
        }
        self.text.push(character);
    }

    fn into_word(self) -> Word {
        let quoting = if !self.has_escape {
            Quoting::Literal
        } else if self.has_literal_backslash {
            Quoting::Mixed
        } else {
            Quoting::Escaped
        };
        Word { text: self.text, quoting }
    }
}

/// Returns the words of a line, or `None` if a quote is not closed.
fn typed_words(line: &str) -> Option<Vec<TypedWord>> {
    let mut words = Vec::new();
    let mut word = TypedWord::default();
    let mut open_quote = None;
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        let mut escaped = None;
        match (open_quote, character) {
            (None, '#') if word.typed.is_empty() => break,
            (None, ' ' | '\t' | '\n') => {
                words.push(std::mem::take(&mut word));
                continue;
            }
            (None, '"' | '\'') => {
                open_quote = Some(character);
                word.has_inner_quote |= word.depth > 0;
                word.has_apostrophe |=
                    character == '\'' && word.typed.ends_with(char::is_alphabetic);
            }
            (Some(quote), _) if quote == character => open_quote = None,
            (None | Some('"'), '\\') => {
                escaped = characters.next_if(|next| matches!(next, '"' | '\\'));
                if escaped != Some('"') {
                    word.push(character, open_quote);
                }
            }
            _ => word.push(character, open_quote),
        }
        word.typed.push(character);
        if let Some(escaped) = escaped {
            word.push(escaped, open_quote);
            word.typed.push(escaped);
        }
    }
    words.push(word);
    words.retain(|word| !word.typed.is_empty());
    open_quote.is_none().then_some(words)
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
    if line.trim_start_matches(char::is_alphabetic).starts_with('\u{a0}') {
        line.replace('\u{a0}', " ")
    } else {
        line.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<String> {
        parse(line).unwrap().words.into_iter().map(|word| word.text).collect()
    }

    #[test]
    fn words_keep_their_backslashes_and_lose_their_quotes() {
        let line = r#"a\x00 'b \x00\"' "c\\" "{\"d\"}" C:\temp '' # why"#;
        assert_eq!(texts(line), [r"a\x00", r#"b \x00\""#, r"c\\", r#"{"d"}"#, r"C:\temp", ""]);
        assert_eq!(texts("get a\0\r\n"), ["get", "a\0"]);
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
            (r#"put k '["O'"'"'Brien"]'"#, r#"["O'Brien"]"#),
        ] {
            assert_eq!(texts(line)[2], value);
            assert_eq!(parse(line).unwrap().mistake, None);
        }
    }

    #[test]
    fn each_mistake_is_cured_by_the_quotes_that_it_advises() {
        for (line, cause, cured) in [
            ("put 'a' “b”", "typographic", "put a '“b”'"),
            ("cas a b --expect=‘c’", "typographic", "cas a b --expect='‘c’'"),
            ("put a 5\u{a0}€", "no-break", "put a '5\u{a0}€'"),
            ("put a b; # why", "the ; at the end", "put a 'b;' # why;"),
            ("put a it's Bob's", "apostrophe", "put a \"it's Bob's\""),
        ] {
            assert!(parse(line).unwrap().mistake.unwrap().contains(cause), "{line}");
            assert_eq!(parse(cured).unwrap().mistake, None, "{cured}");
        }
    }

    #[test]
    fn a_refused_line_still_names_its_command() {
        for line in ["BEGIN work;", "begin\u{200b}", "“begin”", "begin;put a 1", "\x1b[1mbegin '"]
        {
            assert_eq!(command_of(line), "begin", "{line}");
        }
    }
}
