//! Turns the bytes of a file into UTF-8 text, without the lines that are to be skipped.

use std::io::{self, BufRead, Read};

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;

/// Parses the name of an encoding, as browsers or Python spell it.
pub(super) fn parse_encoding(name: &str) -> Result<&'static Encoding, String> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let name = match name.as_str() {
        "utf-8-sig" => "utf-8",
        "mac-roman" | "macroman" => "macintosh",
        "cp932" => "shift_jis",
        "cp936" => "gbk",
        "cp949" => "euc-kr",
        "cp950" => "big5",
        name => name,
    };
    let find = |label: &str| Encoding::for_label_no_replacement(label.as_bytes());
    find(name).or_else(|| find(&name.replace('-', ""))).ok_or_else(|| {
        "use a name such as windows-1252, iso-8859-2, shift_jis, gbk or utf-16le, or convert the \
         file with `iconv -t UTF-8`"
            .to_owned()
    })
}

/// Decodes text in `encoding`, and removes a byte order mark, which takes precedence. Invalid UTF-8
/// passes through. Invalid bytes of other encodings become U+FFFD.
pub(crate) fn decoded(source: impl Read, encoding: Option<&'static Encoding>) -> impl Read {
    let encoding = encoding.filter(|it| *it != UTF_8);
    DecodeReaderBytesBuilder::new()
        .encoding(encoding)
        .bom_override(true)
        .utf8_passthru(encoding.is_none())
        .strip_bom(true)
        .build(source)
}

/// Fails if the `head` of a file is UTF-8 that `encoding` would garble without an error.
pub(super) fn check_encoding(head: &[u8], encoding: &'static Encoding) -> io::Result<()> {
    let has_mark = head.starts_with("\u{feff}".as_bytes());
    if encoding.is_single_byte() && !has_mark && is_mostly_utf8(head) {
        let message = format!("is UTF-8, which {} would garble: omit --encoding", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

/// Returns whether most of the characters beyond ASCII are valid UTF-8, which is unlikely in any other
/// encoding.
pub(super) fn is_mostly_utf8(text: &[u8]) -> bool {
    let valid = text.utf8_chunks().flat_map(|it| it.valid().chars()).filter(|it| !it.is_ascii());
    let invalid = text.utf8_chunks().filter(|it| !it.invalid().is_empty());
    valid.count() > invalid.count()
}

/// Replaces the first `count` lines with empty ones. All formats ignore those, and the later lines
/// keep their numbers.
pub(super) fn blank_lines(mut source: impl BufRead, count: u16) -> io::Result<impl BufRead> {
    let mut line = Vec::new();
    for _ in 0..count {
        line.clear();
        read_line(&mut source, &mut line, true)?;
    }
    Ok(io::Cursor::new(vec![b'\n'; count.into()]).chain(source))
}

/// Appends a line with its ending, or the next part of one that is longer than any record. If
/// `ends_at_return`, a carriage return alone ends it too, as on old Macs.
pub(super) fn read_line(
    source: &mut impl BufRead,
    line: &mut Vec<u8>,
    ends_at_return: bool,
) -> io::Result<()> {
    let limit = line.len() + super::lines::MAX_LINE_BYTES;
    while line.len() <= limit {
        let available = source.fill_buf()?;
        let end = available.iter().position(|it| *it == b'\n' || (*it == b'\r' && ends_at_return));
        let count = end.map_or(available.len(), |end| end + 1);
        line.extend_from_slice(&available[..count]);
        source.consume(count);
        if count == 0 || end.is_some() {
            break;
        }
    }
    if ends_at_return && line.ends_with(b"\r") && source.fill_buf()?.starts_with(b"\n") {
        line.push(b'\n');
        source.consume(1);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_takes_precedence_over_the_encoding() {
        for (file, name) in [
            (&b"caf\xe9 \x80"[..], "cp1252"),
            (b"caf\xe9 \x80", "Latin-1"),
            ("\u{feff}café €".as_bytes(), "windows-1252"),
            (b"c\0a\0f\0\xe9\0 \0\xac\x20", "utf_16le"),
        ] {
            let text = io::read_to_string(decoded(file, parse_encoding(name).ok()));
            assert_eq!(text.unwrap(), "café €", "{name}");
        }
        assert!(parse_encoding("ebcdic").is_err());
    }

    #[test]
    fn utf_8_is_not_read_in_an_encoding_that_accepts_anything() {
        let check = |file: &[u8]| check_encoding(file, encoding_rs::WINDOWS_1252).is_ok();
        assert_eq!(
            [&b"cafe\n"[..], b"caf\xe9\n", "caé\n".as_bytes()].map(check),
            [true, true, false]
        );
    }

    #[test]
    fn skipped_lines_can_have_any_ending() {
        let text = |count| io::read_to_string(blank_lines(&b"a\r\nb\rc\nd"[..], count).unwrap());
        assert_eq!([2, 5].map(|count| text(count).unwrap()), ["\n\nc\nd", "\n\n\n\n\n"]);
    }
}
