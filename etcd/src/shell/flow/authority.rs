//! Overwrites the `:authority` of HTTP/2 requests before h2 reads it.
//!
//! etcd ignores that header, and its clients send values such as `http://HOST:PORT` or a list of
//! endpoints. h2 resets such streams, and has no option to accept them.
//!
//! Each literal value becomes as many plain letters as its encoding has bytes, so no frame changes
//! its length. Huffman coding shortens an address, so the entry in HPACK's dynamic table (RFC 7541)
//! does not grow, and the table keeps every entry that the client can refer to.

use super::frames::{HEADERS, Head, PADDED};

const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const NAME: &[u8] = b":authority";
/// The index of that name in HPACK's static table.
const NAME_INDEX: usize = 1;
const HUFFMAN: u8 = 0x80;

/// Makes every authority valid. Other input is left for h2 to validate.
#[derive(Default)]
pub(super) struct AnyAuthority {
    /// Whether the frame's next byte is the length of its padding.
    is_at_pad_length: bool,
    /// The bytes that remain before the frame's header fields, and in them.
    before: usize,
    fields: usize,
    field: Field,
}

/// The position in a header field, which may continue in the next frame.
#[derive(Clone, Copy, Default)]
enum Field {
    #[default]
    Start,
    Length(Integer),
    LongInteger {
        meaning: Integer,
        value: usize,
        scale: usize,
    },
    Name {
        left: usize,
        is_authority: bool,
    },
    Value {
        left: usize,
        is_authority: bool,
    },
}

/// The meaning of an HPACK integer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Integer {
    /// The index of a whole field, or the size of the table.
    Complete,
    NameIndex,
    NameLength,
    ValueLength {
        is_authority: bool,
    },
}

impl AnyAuthority {
    pub(super) fn on_frame(&mut self, head: Head) {
        let has = |flag: u8| head.kind == HEADERS && head.flags & flag != 0;
        self.is_at_pad_length = has(PADDED);
        self.before = usize::from(has(PADDED)) + if has(PRIORITY) { PRIORITY_BYTES } else { 0 };
        self.fields = if head.has_fields() { head.length.saturating_sub(self.before) } else { 0 };
    }

    /// Rewrites the next bytes of the frame's payload.
    pub(super) fn rewrite(&mut self, payload: &mut [u8]) {
        for byte in payload {
            if std::mem::take(&mut self.is_at_pad_length) {
                self.fields = self.fields.saturating_sub((*byte).into());
            }
            match (self.before, self.fields) {
                (_, 0) => return,
                (0, _) => (self.field, self.fields) = (self.field.rewrite(byte), self.fields - 1),
                _ => self.before -= 1,
            }
        }
    }
}

impl Field {
    fn rewrite(self, byte: &mut u8) -> Self {
        match self {
            Self::Start => match *byte {
                0x80.. => Self::integer(Integer::Complete, *byte, 0x7f),
                0x40.. => Self::integer(Integer::NameIndex, *byte, 0x3f),
                0x20.. => Self::integer(Integer::Complete, *byte, 0x1f),
                _ => Self::integer(Integer::NameIndex, *byte, 0x0f),
            },
            Self::Length(meaning) => {
                if meaning == (Integer::ValueLength { is_authority: true }) {
                    *byte &= !HUFFMAN;
                }
                Self::integer(meaning, *byte, 0x7f)
            }
            Self::LongInteger { meaning, value, scale } => {
                let value = value.saturating_add(scale.saturating_mul((*byte & 0x7f).into()));
                match *byte {
                    0x80.. => {
                        Self::LongInteger { meaning, value, scale: scale.saturating_mul(128) }
                    }
                    _ => Self::after_integer(meaning, value),
                }
            }
            Self::Name { left, is_authority } => {
                Self::name(left - 1, is_authority && *byte == NAME[NAME.len() - left])
            }
            Self::Value { left, is_authority } => {
                if is_authority {
                    *byte = b'a';
                }
                Self::after_integer(Integer::ValueLength { is_authority }, left - 1)
            }
        }
    }

    fn integer(meaning: Integer, first: u8, mask: u8) -> Self {
        match first & mask {
            value if value == mask => Self::LongInteger { meaning, value: value.into(), scale: 1 },
            value => Self::after_integer(meaning, value.into()),
        }
    }

    fn after_integer(meaning: Integer, value: usize) -> Self {
        match (meaning, value) {
            (Integer::Complete, _) | (Integer::ValueLength { .. }, 0) => Self::Start,
            (Integer::NameIndex, 0) => Self::Length(Integer::NameLength),
            (Integer::NameIndex, index) => Self::name(0, index == NAME_INDEX),
            (Integer::NameLength, length) => Self::name(length, length == NAME.len()),
            (Integer::ValueLength { is_authority }, left) => Self::Value { left, is_authority },
        }
    }

    fn name(left: usize, is_authority: bool) -> Self {
        match left {
            0 => Self::Length(Integer::ValueLength { is_authority }),
            _ => Self::Name { left, is_authority },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::{CONTINUATION, Cursor, Piece, tests::frame};
    use super::*;

    /// Returns frames with this length and value of the authority, among bytes that resemble one.
    fn frames(value: &[u8]) -> Vec<u8> {
        let frame = |kind, flags, parts: &[&[u8]]| frame(kind, flags, &parts.concat());
        let decoy = b"\x41\x03///";
        [
            frame(4, 0, &[]),
            frame(
                HEADERS,
                PADDED | PRIORITY,
                &[&[5], decoy, b"\x3f\xe1\x1f\x83\x41", &value[..2], decoy],
            ),
            frame(CONTINUATION, 4, &[&value[2..], b"\x0f\x01\x7f\xad\x01", &decoy.repeat(60)]),
            frame(0, 0, &[decoy]),
            frame(
                HEADERS,
                4,
                &[b"\0\x0auser-agent\x01/\x44\0\x40\x0a:authority", value, b"\x11", value],
            ),
        ]
        .concat()
    }

    #[test]
    fn only_authorities_change_however_the_input_is_cut() {
        let input = frames(b"\x83xyz");
        for length in 1..=input.len() {
            let (mut cursor, mut authority) = (Cursor::default(), AnyAuthority::default());
            let mut output = Vec::new();
            for mut piece in input.chunks(length) {
                while !piece.is_empty() {
                    match cursor.take(&mut piece) {
                        Piece::PartOfHead => {}
                        Piece::Head(head) => {
                            authority.on_frame(head);
                            head.write(&mut output);
                        }
                        Piece::Payload(bytes) => {
                            let mut bytes = bytes.to_vec();
                            authority.rewrite(&mut bytes);
                            output.extend(bytes);
                        }
                    }
                }
            }
            assert_eq!(output, frames(b"\x03aaa"));
        }
    }
}
