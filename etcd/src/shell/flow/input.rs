//! Edits a client's frames before h2 reads them. It has no IO, and validates nothing.

use super::authority::AnyAuthority;
use super::frames::{CONTINUATION, Cursor, END_HEADERS, Head, PADDED, Piece, SETTINGS};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const ACK: u8 = 0x01;
/// The longest payload that every endpoint accepts.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
/// Starts an `etag` field of eight bytes that stays out of HPACK's dynamic table.
const TAG_START: [u8; 3] = [0x0f, 34 - 0x0f, 8];
const TAG_BYTES: usize = TAG_START.len() + 8;

/// Appends the stream's id to the fields of each request, as a hexadecimal `etag`. It also removes
/// the acknowledgements of inserted settings, which h2 would treat as a protocol error.
#[derive(Default)]
pub(super) struct InputEditor {
    preface_bytes: usize,
    is_http1: bool,
    cursor: Cursor,
    authority: AnyAuthority,
    has_acknowledged: bool,
    has_removed_acknowledgement: bool,
    /// What follows the current frame.
    suffix: Vec<u8>,
}

impl InputEditor {
    /// Returns the length of the data frames that have begun since the last call.
    pub(super) fn take_data_bytes(&mut self) -> usize {
        std::mem::take(&mut self.cursor.data_bytes)
    }

    /// Returns true if the client has acknowledged inserted settings since the last call.
    pub(super) fn take_acknowledgement(&mut self) -> bool {
        std::mem::take(&mut self.has_removed_acknowledgement)
    }

    pub(super) fn is_http2(&self) -> bool {
        self.preface_bytes == PREFACE.len()
    }

    /// Takes the client's next bytes. Returns how many of the first stay as they are, and appends
    /// the edited form of the others to `output`.
    pub(super) fn edit(&mut self, input: &[u8], output: &mut Vec<u8>) -> usize {
        let expected = &PREFACE[self.preface_bytes..];
        let (preface, mut frames) = input.split_at(expected.len().min(input.len()));
        self.is_http1 |= !expected.starts_with(preface);
        if self.is_http1 {
            return input.len();
        }
        self.preface_bytes += preface.len();
        if !self.cursor.is_in_head() && !self.cursor.is_in_fields() {
            frames = self.cursor.skip_until(frames, |it| it.has_fields() || it.kind == SETTINGS);
        }
        let unchanged = input.len() - frames.len();
        output.reserve(frames.len() + frames.len() / 4);
        while !frames.is_empty() {
            match self.cursor.take(&mut frames) {
                Piece::PartOfHead => {}
                Piece::Head(head) => self.edit_head(head, output),
                Piece::Payload(bytes) => {
                    let start = output.len();
                    output.extend(bytes);
                    self.authority.rewrite(&mut output[start..]);
                }
            }
            if !self.cursor.is_in_fields() {
                output.append(&mut self.suffix);
            }
        }
        unchanged
    }

    fn edit_head(&mut self, mut head: Head, output: &mut Vec<u8>) {
        self.authority.on_frame(head);
        let is_ack = (head.kind, head.flags & ACK, head.length) == (SETTINGS, ACK, 0);
        if is_ack && std::mem::replace(&mut self.has_acknowledged, true) {
            self.has_removed_acknowledgement = true;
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

#[cfg(test)]
mod tests {
    use super::super::frames::{HEADERS, tests::frame};
    use super::*;

    #[test]
    fn requests_are_tagged_however_the_input_is_cut() {
        let (tag, full) = (b"\x0f\x13\x080000012b", [0; MAX_PAYLOAD_BYTES]);
        let (ack, tail) = (frame(SETTINGS, ACK, b""), frame(CONTINUATION, END_HEADERS, tag));
        let unchanged =
            [PREFACE, &ack, &frame(0, END_HEADERS, &ack), &frame(HEADERS, 0, b"\x82")].concat();
        let (input, expected): (Vec<_>, Vec<_>) = [
            (unchanged.clone(), unchanged),
            (frame(CONTINUATION, END_HEADERS, b""), tail.clone()),
            (ack, Vec::new()),
            (
                frame(HEADERS, 5, b"\x01\x01/"),
                frame(HEADERS, 5, &[&b"\x01\x01a"[..], tag].concat()),
            ),
            (frame(HEADERS, 12, b"\0c"), [frame(HEADERS, PADDED, b"\0c"), tail.clone()].concat()),
            (frame(HEADERS, END_HEADERS, &full), [frame(HEADERS, 0, &full), tail].concat()),
        ]
        .into_iter()
        .unzip();
        let http1 = [b"PUT /".to_vec(), input.concat()].concat();
        for (input, expected) in [(input.concat(), expected.concat()), (http1.clone(), http1)] {
            for piece in (1..40).chain([input.len()]) {
                let (mut editor, mut output) = (InputEditor::default(), Vec::new());
                for piece in input.chunks(piece) {
                    let mut edited = Vec::new();
                    let unchanged = editor.edit(piece, &mut edited);
                    output.extend([&piece[..unchanged], &edited].concat());
                }
                assert!(output == expected, "pieces of {piece}");
            }
        }
    }

    #[test]
    fn data_is_counted_and_not_copied() {
        let (mut editor, mut output) = (InputEditor::default(), Vec::new());
        let input = [PREFACE, &frame(0, 0, &[1; 900]), &frame(0, 1, &[1; 100])].concat();
        input.chunks(400).for_each(|it| assert_eq!(editor.edit(it, &mut output), it.len()));
        assert_eq!((output.capacity(), editor.take_data_bytes()), (0, 1_000));
    }
}
