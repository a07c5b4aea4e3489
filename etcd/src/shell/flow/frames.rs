//! Finds and writes HTTP/2 frames. It has no IO, and validates nothing.

const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;
pub(super) const END_HEADERS: u8 = 0x04;
pub(super) const PADDED: u8 = 0x08;
pub(super) const MAX_CONCURRENT_STREAMS: u8 = 3;
pub(super) const INITIAL_WINDOW_SIZE: u8 = 4;
/// The stream id that stands for the whole connection.
pub(super) const CONNECTION: u32 = 0;
pub(super) const WINDOW_UPDATE_BYTES: usize = HEAD_BYTES + 4;

/// The header of a frame.
#[derive(Clone, Copy, Default)]
pub(super) struct Head {
    pub(super) length: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

impl Head {
    fn parse([high, middle, low, kind, flags, stream @ ..]: [u8; HEAD_BYTES]) -> Self {
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Self { length, kind, flags, stream: u32::from_be_bytes(stream) & (u32::MAX >> 1) }
    }

    pub(super) fn write(self, output: &mut Vec<u8>) {
        output.extend(&(self.length as u32).to_be_bytes()[1..]);
        output.extend([self.kind, self.flags]);
        output.extend(self.stream.to_be_bytes());
    }

    pub(super) fn has_fields(self) -> bool {
        matches!(self.kind, HEADERS | CONTINUATION)
    }
}

/// A position in a sequence of frames.
#[derive(Clone, Default)]
pub(super) struct Cursor {
    /// The last complete header.
    head: Head,
    /// The bytes of its payload that are still to come.
    left: usize,
    next_head: [u8; HEAD_BYTES],
    next_head_bytes: usize,
    /// The sum of the lengths of data frames.
    pub(super) data_bytes: usize,
}

pub(super) enum Piece<'a> {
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

    /// Moves to the next frame whose header is wanted or incomplete, and returns the bytes from there.
    pub(super) fn skip_until<'a>(
        &mut self,
        mut bytes: &'a [u8],
        is_wanted: fn(Head) -> bool,
    ) -> &'a [u8] {
        while !bytes.is_empty() {
            let is_at_frame = self.left == 0 && !self.is_in_head();
            if is_at_frame && bytes.first_chunk().is_none_or(|it| is_wanted(Head::parse(*it))) {
                break;
            }
            self.take(&mut bytes);
        }
        bytes
    }

    /// Returns the offset and the increment of the next update of the connection's window.
    pub(super) fn find_connection_update(&self, bytes: &[u8]) -> Option<(usize, u32)> {
        let is_update = |head: Head| (head.kind, head.stream) == (WINDOW_UPDATE, CONNECTION);
        let frame = self.clone().skip_until(bytes, is_update);
        let increment = frame.get(HEAD_BYTES..)?.first_chunk()?;
        Some((bytes.len() - frame.len(), u32::from_be_bytes(*increment)))
    }

    pub(super) fn is_in_head(&self) -> bool {
        self.next_head_bytes > 0
    }

    /// Returns true if the next byte belongs to the payload of a frame with header fields.
    pub(super) fn is_in_fields(&self) -> bool {
        self.left > 0 && self.head.has_fields()
    }

    /// Returns true if another frame may be inserted here.
    pub(super) fn is_at_boundary(&self) -> bool {
        let is_within_fields = self.head.has_fields() && self.head.flags & END_HEADERS == 0;
        self.left == 0 && self.next_head_bytes == 0 && !is_within_fields
    }

    pub(super) fn take<'a>(&mut self, input: &mut &'a [u8]) -> Piece<'a> {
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
        self.data_bytes += if self.head.kind == DATA { self.left } else { 0 };
        Piece::Head(self.head)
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

/// Appends a frame that changes one setting.
pub(super) fn write_setting(id: u8, value: u32, output: &mut Vec<u8>) {
    Head { length: 6, kind: SETTINGS, ..Head::default() }.write(output);
    output.extend([0, id].into_iter().chain(value.to_be_bytes()));
}

/// Appends a frame that widens a stream's window.
pub(super) fn write_window_update(stream: u32, bytes: u32, output: &mut Vec<u8>) {
    Head { length: 4, kind: WINDOW_UPDATE, flags: 0, stream }.write(output);
    output.extend(bytes.to_be_bytes());
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::shell::flow) fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 1, 0x2b], payload].concat()
    }

    #[test]
    fn an_update_of_the_connection_is_found_after_any_partial_write() {
        let mut update = Vec::new();
        write_window_update(CONNECTION, 77, &mut update);
        let before = [frame(DATA, 0, &update), frame(WINDOW_UPDATE, 0, &[1; 4])].concat();
        let bytes = [&before[..], &update].concat();
        for written in 0..=before.len() {
            let mut cursor = Cursor::default();
            cursor.skip(&bytes[..written]);
            assert_eq!(cursor.find_connection_update(&before[written..]), None);
            let found = cursor.find_connection_update(&bytes[written..]);
            assert_eq!(found, Some((before.len() - written, 77)));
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
