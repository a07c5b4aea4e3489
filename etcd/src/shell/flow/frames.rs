//! Edits the HTTP/2 frames between a client and h2. It has no IO, and validates nothing.

pub(in crate::shell) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(in crate::shell) const HEAD_BYTES: usize = 9;
pub(in crate::shell) const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
pub(in crate::shell) const CONTINUATION: u8 = 9;
const ACK: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
pub(in crate::shell) const PADDED: u8 = 0x08;
const MAX_CONCURRENT_STREAMS: u8 = 3;
const INITIAL_WINDOW_SIZE: u8 = 4;
/// The longest payload that every endpoint accepts.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
/// Starts an `etag` field of eight bytes that stays out of HPACK's dynamic table.
const TAG_START: [u8; 3] = [0x0f, 34 - 0x0f, 8];
const TAG_BYTES: usize = TAG_START.len() + 8;

/// The header of a frame.
#[derive(Clone, Copy, Default)]
struct Head {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Head {
    fn parse([high, middle, low, kind, flags, stream @ ..]: [u8; HEAD_BYTES]) -> Self {
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Self { length, kind, flags, stream: u32::from_be_bytes(stream) & (u32::MAX >> 1) }
    }

    fn write(self, output: &mut Vec<u8>) {
        output.extend(&(self.length as u32).to_be_bytes()[1..]);
        output.extend([self.kind, self.flags]);
        output.extend(self.stream.to_be_bytes());
    }

    fn has_fields(self) -> bool {
        matches!(self.kind, HEADERS | CONTINUATION)
    }
}

/// A position in a sequence of frames.
#[derive(Default)]
pub(super) struct Cursor {
    /// The last complete header.
    head: Head,
    /// The bytes of its payload that are still to come.
    left: usize,
    next_head: [u8; HEAD_BYTES],
    next_head_bytes: usize,
}

enum Piece<'a> {
    PartOfHead,
    Head(Head),
    Payload(&'a [u8]),
}

impl Cursor {
    /// Moves past `bytes`.
    pub(super) fn skip(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            self.take(&mut bytes);
        }
    }

    /// Returns true if another frame may be inserted here.
    pub(super) fn is_at_boundary(&self) -> bool {
        let is_within_fields = self.head.has_fields() && self.head.flags & END_HEADERS == 0;
        self.left == 0 && self.next_head_bytes == 0 && !is_within_fields
    }

    fn take<'a>(&mut self, input: &mut &'a [u8]) -> Piece<'a> {
        let wanted = if self.left > 0 { self.left } else { HEAD_BYTES - self.next_head_bytes };
        let (taken, rest) = input.split_at(wanted.min(input.len()));
        *input = rest;
        if self.left > 0 {
            self.left -= taken.len();
            return Piece::Payload(taken);
        }
        self.next_head[self.next_head_bytes..][..taken.len()].copy_from_slice(taken);
        self.next_head_bytes += taken.len();
        if self.next_head_bytes < HEAD_BYTES {
            return Piece::PartOfHead;
        }
        self.head = Head::parse(self.next_head);
        (self.left, self.next_head_bytes) = (self.head.length, 0);
        Piece::Head(self.head)
    }
}

/// Appends the stream's id to the fields of each request, as a hexadecimal `etag`. It also removes
/// the acknowledgements of inserted settings, which h2 would treat as a protocol error.
#[derive(Default)]
pub(super) struct InputEditor {
    preface_bytes: usize,
    is_http1: bool,
    cursor: Cursor,
    has_acknowledged: bool,
    /// What follows the current frame.
    suffix: Vec<u8>,
}

impl InputEditor {
    pub(super) fn is_http1(&self) -> bool {
        self.is_http1
    }

    pub(super) fn is_http2(&self) -> bool {
        self.preface_bytes == PREFACE.len()
    }

    /// Appends the edited form of the client's next bytes to `output`.
    pub(super) fn edit(&mut self, input: &[u8], output: &mut Vec<u8>) {
        let expected = &PREFACE[self.preface_bytes..];
        let (preface, mut frames) = input.split_at(expected.len().min(input.len()));
        self.is_http1 |= !expected.starts_with(preface);
        if self.is_http1 {
            return output.extend(input);
        }
        self.preface_bytes += preface.len();
        output.extend(preface);
        while !frames.is_empty() {
            match self.cursor.take(&mut frames) {
                Piece::PartOfHead => {}
                Piece::Head(head) => self.edit_head(head, output),
                Piece::Payload(bytes) => output.extend(bytes),
            }
            if self.cursor.left == 0 {
                output.append(&mut self.suffix);
            }
        }
    }

    fn edit_head(&mut self, mut head: Head, output: &mut Vec<u8>) {
        let is_ack = (head.kind, head.flags & ACK, head.length) == (SETTINGS, ACK, 0);
        if is_ack && std::mem::replace(&mut self.has_acknowledged, true) {
            return;
        }
        if head.has_fields() && head.flags & END_HEADERS != 0 {
            // h2 ends the whole connection if a malformed request has a continuation, so avoid one.
            if head.flags & PADDED == 0 && head.length + TAG_BYTES <= MAX_PAYLOAD_BYTES {
                head.length += TAG_BYTES;
            } else {
                head.flags &= !END_HEADERS;
                let next =
                    Head { length: TAG_BYTES, kind: CONTINUATION, flags: END_HEADERS, ..head };
                next.write(&mut self.suffix);
            }
            let digit = |at: u32| b"0123456789abcdef"[(head.stream >> (4 * at)) as usize % 16];
            self.suffix.extend(TAG_START.into_iter().chain((0..8).rev().map(digit)));
        }
        head.write(output);
    }
}

/// Overwrites two values in the settings with which a server's `output` begins.
pub(super) fn replace_settings(output: &mut [u8], streams: u32, window: u32) {
    let Some((head, rest)) = output.split_first_chunk_mut::<HEAD_BYTES>() else { return };
    for setting in rest.as_chunks_mut::<6>().0.iter_mut().take(Head::parse(*head).length / 6) {
        match setting {
            [0, MAX_CONCURRENT_STREAMS, value @ ..] => *value = streams.to_be_bytes(),
            [0, INITIAL_WINDOW_SIZE, value @ ..] => *value = window.to_be_bytes(),
            _ => {}
        }
    }
}

/// Appends a frame that changes the limit on concurrent streams.
pub(super) fn write_stream_limit(streams: u32, output: &mut Vec<u8>) {
    Head { length: 6, kind: SETTINGS, ..Head::default() }.write(output);
    output.extend([0, MAX_CONCURRENT_STREAMS].into_iter().chain(streams.to_be_bytes()));
}

/// Appends a frame that widens a stream's window.
pub(super) fn write_window_update(stream: u32, bytes: u32, output: &mut Vec<u8>) {
    Head { length: 4, kind: WINDOW_UPDATE, flags: 0, stream }.write(output);
    output.extend(bytes.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 1, 0x2b], payload].concat()
    }

    #[test]
    fn requests_are_tagged_however_the_input_is_cut() {
        let (tag, full) = (b"\x0f\x13\x080000012b", [0; MAX_PAYLOAD_BYTES]);
        let (ack, tail) = (frame(SETTINGS, ACK, b""), frame(CONTINUATION, END_HEADERS, tag));
        let unchanged =
            [PREFACE, &ack, &frame(0, END_HEADERS, &ack), &frame(HEADERS, 0, b"a")].concat();
        let (input, expected): (Vec<_>, Vec<_>) = [
            (unchanged.clone(), unchanged),
            (frame(CONTINUATION, END_HEADERS, b""), tail.clone()),
            (ack, Vec::new()),
            (frame(HEADERS, 5, b"b"), frame(HEADERS, 5, &[&b"b"[..], tag].concat())),
            (frame(HEADERS, 12, b"\0c"), [frame(HEADERS, PADDED, b"\0c"), tail.clone()].concat()),
            (frame(HEADERS, END_HEADERS, &full), [frame(HEADERS, 0, &full), tail].concat()),
        ]
        .into_iter()
        .unzip();
        let http1 = [b"PUT /".to_vec(), input.concat()].concat();
        for (input, expected) in [(input.concat(), expected.concat()), (http1.clone(), http1)] {
            for piece in (1..40).chain([input.len()]) {
                let (mut editor, mut output) = (InputEditor::default(), Vec::new());
                input.chunks(piece).for_each(|piece| editor.edit(piece, &mut output));
                assert!(output == expected, "pieces of {piece}");
            }
        }
    }

    #[test]
    fn nothing_is_inserted_within_a_frame_or_a_list_of_fields() {
        let frames =
            [frame(HEADERS, 0, b"a"), frame(CONTINUATION, END_HEADERS, b"b"), frame(0, 0, b"")];
        let (bytes, mut cursor) = (frames.concat(), Cursor::default());
        let boundaries = (1..=bytes.len()).filter(|end| {
            cursor.skip(&bytes[end - 1..*end]);
            cursor.is_at_boundary()
        });
        assert_eq!(Vec::from_iter(boundaries), [20, 29]);
    }
}
