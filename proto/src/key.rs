//! The text form of keys: UTF-8, with `\xNN` escapes for unprintable bytes.

use thiserror::Error;

/// An invalid escape sequence in the text form of a key.
#[derive(Debug, Error, PartialEq, Eq)]
#[error(
    "bad escape at byte {at} of the key: write \\xNN (two hex digits), or \\\\ for a backslash"
)]
pub struct InvalidKey {
    /// The byte offset of the escape sequence.
    pub at: usize,
}

/// Formats a key as text that [`parse`] converts back to the same bytes.
pub fn display(key: &[u8]) -> String {
    let mut shown = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => shown.push_str("\\\\"),
                character if is_hidden(character) => {
                    let mut buffer = [0; 4];
                    escape(&mut shown, character.encode_utf8(&mut buffer).as_bytes());
                }
                character => shown.push(character),
            }
        }
        escape(&mut shown, chunk.invalid());
    }
    shown
}

/// Returns true for characters that would mislead a reader or a line-based tool: control
/// characters, Unicode line separators, bidirectional controls and the byte order mark.
pub(crate) fn is_hidden(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{2028}' | '\u{2029}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}'
        )
}

fn escape(shown: &mut String, bytes: &[u8]) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    for byte in bytes {
        shown.push_str("\\x");
        shown.push(DIGITS[usize::from(byte >> 4)] as char);
        shown.push(DIGITS[usize::from(byte & 15)] as char);
    }
}

/// Parses the text form of a key.
///
/// # Errors
/// A backslash that starts neither `\xNN` nor `\\`.
pub fn parse(text: &str) -> Result<Vec<u8>, InvalidKey> {
    let bytes = text.as_bytes();
    let mut key = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        if bytes[at] != b'\\' {
            key.push(bytes[at]);
            at += 1;
            continue;
        }
        match bytes.get(at + 1) {
            Some(b'\\') => {
                key.push(b'\\');
                at += 2;
            }
            Some(b'x') => {
                let digit = |offset: usize| {
                    bytes
                        .get(at + offset)
                        .and_then(|byte| (*byte as char).to_digit(16))
                        .ok_or(InvalidKey { at })
                };
                key.push((digit(2)? * 16 + digit(3)?) as u8);
                at += 4;
            }
            Some(_) | None => return Err(InvalidKey { at }),
        }
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprintable_bytes_are_escaped_and_round_trip() {
        for (key, shown) in [
            (&b"plain key"[..], "plain key"),
            (b"a\tb\nc\x7f\0", r"a\x09b\x0ac\x7f\x00"),
            (b"\\x41 is no A", r"\\x41 is no A"),
            (b"\xff\xc3\xa9\xc3", r"\xffé\xc3"),
            ("\u{feff}a\u{2028}b\u{202e}c".as_bytes(), r"\xef\xbb\xbfa\xe2\x80\xa8b\xe2\x80\xaec"),
            (
                "e\u{301} 日本\u{3000}語 👩\u{200d}🚀".as_bytes(),
                "e\u{301} 日本\u{3000}語 👩\u{200d}🚀",
            ),
            (b"", ""),
        ] {
            assert_eq!(display(key), shown);
            assert_eq!(parse(shown).as_deref(), Ok(key));
        }
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(parse(&display(&all)), Ok(all));
        for (text, at) in [(r"a\", 1), (r"\x4", 0), (r"ab\n", 2), (r"\xg0", 0)] {
            assert_eq!(parse(text), Err(InvalidKey { at }), "{text}");
        }
    }
}
