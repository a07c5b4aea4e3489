//! Overwrites the `:authority` of HTTP/2 requests before h2 reads it.
//!
//! etcd ignores that header, and its clients send values such as `http://HOST:PORT` or a list of
//! endpoints. h2 resets such streams, and has no option to accept them.
//!
//! Each literal value becomes as many plain letters as its encoding has bytes, so no frame changes
//! its length. Huffman coding shortens an address, so the entry in HPACK's dynamic table (RFC 7541)
//! does not grow, and the table keeps every entry that the client can refer to.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_server::listen::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::flow::frames::{CONTINUATION, HEAD_BYTES, HEADERS, PADDED, PREFACE};

const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const NAME: &[u8] = b":authority";
/// The index of that name in HPACK's static table.
const NAME_INDEX: usize = 1;
const HUFFMAN: u8 = 0x80;

/// A connection on which every authority is valid. Other input is left for hyper to validate.
pub(super) struct AnyAuthority {
    connection: Connection,
    frame: Frame,
    field: Field,
}

/// The position in the sequence of frames.
#[derive(Clone, Copy)]
enum Frame {
    Preface {
        read: usize,
    },
    NotHttp2,
    Head {
        bytes: [u8; HEAD_BYTES],
        read: usize,
    },
    PadLength {
        length: usize,
        priority: usize,
    },
    /// The bytes that remain before, in and after a frame's header fields.
    Payload {
        before: usize,
        fields: usize,
        after: usize,
    },
}

/// The position in a header field, which may continue in the next frame.
#[derive(Clone, Copy)]
enum Field {
    Start,
    Length(Integer),
    LongInteger { meaning: Integer, value: usize, scale: usize },
    Name { left: usize, is_authority: bool },
    Value { left: usize, is_authority: bool },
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

impl Frame {
    const NEXT: Self = Self::Head { bytes: [0; HEAD_BYTES], read: 0 };

    fn rewrite(&mut self, field: &mut Field, mut input: &mut [u8]) {
        while let Some(&byte) = input.first() {
            let used;
            (used, *self) = match *self {
                Self::NotHttp2 => return,
                Self::Preface { read } if read == PREFACE.len() => (0, Self::NEXT),
                Self::Preface { read } if byte == PREFACE[read] => {
                    (1, Self::Preface { read: read + 1 })
                }
                Self::Preface { .. } => (0, Self::NotHttp2),
                Self::Head { bytes, read: HEAD_BYTES } => (0, Self::after_head(bytes)),
                Self::Head { mut bytes, read } => {
                    let used = input.len().min(HEAD_BYTES - read);
                    bytes[read..read + used].copy_from_slice(&input[..used]);
                    (used, Self::Head { bytes, read: read + used })
                }
                Self::PadLength { length, priority } => {
                    (1, Self::payload(length.saturating_sub(1), priority, byte.into()))
                }
                Self::Payload { before: 0, fields: 0, after: 0 } => (0, Self::NEXT),
                Self::Payload { before: 0, fields: 0, after } => {
                    (0, Self::payload(after, after, 0))
                }
                Self::Payload { before: 0, fields, after } => {
                    let used = fields.min(input.len());
                    input[..used].iter_mut().for_each(|byte| *field = field.rewrite(byte));
                    (used, Self::Payload { before: 0, fields: fields - used, after })
                }
                Self::Payload { before, fields, after } => {
                    let used = before.min(input.len());
                    (used, Self::Payload { before: before - used, fields, after })
                }
            };
            input = &mut input[used..];
        }
    }

    fn after_head([high, middle, low, kind, flags, ..]: [u8; HEAD_BYTES]) -> Self {
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let priority = if flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
        match kind {
            HEADERS if flags & PADDED != 0 => Self::PadLength { length, priority },
            HEADERS => Self::payload(length, priority, 0),
            CONTINUATION => Self::payload(length, 0, 0),
            _ => Self::payload(length, length, 0),
        }
    }

    fn payload(length: usize, before: usize, after: usize) -> Self {
        Self::Payload { before, fields: length.saturating_sub(before + after), after }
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

impl AnyAuthority {
    pub(super) fn new(connection: Connection) -> Self {
        Self { connection, frame: Frame::Preface { read: 0 }, field: Field::Start }
    }
}

impl AsyncRead for AnyAuthority {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        ready!(Pin::new(&mut this.connection).poll_read(cx, buffer))?;
        this.frame.rewrite(&mut this.field, &mut buffer.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AnyAuthority {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns frames with this length and value of the authority, among bytes that resemble one.
    fn frames(value: &[u8]) -> Vec<u8> {
        let frame = |kind, flags, parts: &[&[u8]]| {
            let payload = parts.concat();
            [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], &payload]
                .concat()
        };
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
        for (start, expected) in [(PREFACE, b"\x03aaa"), (b"POST /v3/kv/put HTTP/1.1", b"\x83xyz")]
        {
            let input = [start, &frames(b"\x83xyz")].concat();
            for piece in 1..=input.len() {
                let (mut frame, mut field) = (Frame::Preface { read: 0 }, Field::Start);
                let mut bytes = input.clone();
                bytes.chunks_mut(piece).for_each(|piece| frame.rewrite(&mut field, piece));
                assert_eq!(bytes, [start, &frames(expected)].concat());
            }
        }
    }
}
