//! Formatting that the messages of several crates share.

use std::borrow::Cow;
use std::fmt::Display;

use crate::key::is_hidden;

/// Formats a count with its noun: `1 region`, `2 regions`.
pub fn plural<N: Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    if count == N::from(1) { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Escapes the characters that could control a terminal or mislead a reader, except those in `kept`.
/// The escapes are JSON's (`\u001b`), so a JSON document keeps its meaning.
pub fn printable<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |character| is_hidden(character) && !kept.contains(&character);
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match is_escaped(character) {
            true => shown += &format!("\\u{:04x}", u32::from(character)),
            false => shown.push(character),
        }
    }
    shown.into()
}
