//! Measures the memory that a request will take when decoded, without decoding it
//! (`docs/design/overload.md`).
//!
//! Two bytes on the wire can decode to a struct of hundreds of bytes. A message's *footprint* is the
//! total size of its list items and nested structs. It excludes the contents of keys, values and
//! strings, which the encoded size bounds, and the spare capacity of vectors that have grown.
//!
//! The [`FootprintMeter`] reads only tags and lengths, in pieces of any size. It skips nested
//! messages that contain no list, such as a raw get or put.

pub use generated::request_type;

#[allow(clippy::all)]
mod generated {
    use super::{Content, Field, RequestType};
    include!(concat!(env!("OUT_DIR"), "/shapes.rs"));
}

/// The lists of any one struct may take the limit divided by this. That bounds the keys of a single
/// request, and with them the memory that serving it takes.
const STRUCT_DIVISOR: usize = 4;
/// Maximum nesting of messages, as in prost.
const MAX_DEPTH: usize = 100;
/// The capacity with which a vector starts.
const FIRST_CAPACITY: usize = 4;

/// The request of an RPC.
#[derive(Clone, Copy, Debug)]
pub struct RequestType {
    shape: Shape,
    /// Whether a call may have several request messages.
    pub is_stream: bool,
}

/// Returns a message's field with this tag, if the field adds to the footprint.
type Shape = fn(u64) -> Option<Field>;

#[derive(Clone, Copy, Debug)]
struct Field {
    /// Bytes that each occurrence takes when decoded.
    size: usize,
    is_list: bool,
    content: Content,
}

/// The content of a length-delimited field.
#[derive(Clone, Copy, Debug)]
enum Content {
    Opaque,
    /// A packed list of integers.
    Varints,
    Message(Shape),
}

/// The reason that a message must not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FootprintError {
    /// The message, or one of its structs, exceeds this many bytes.
    TooLarge(usize),
    /// The bytes are not valid protobuf, or are nested too deeply.
    Malformed,
}

/// Adds up the footprint of a message as its bytes arrive.
#[derive(Debug)]
pub struct FootprintMeter {
    limit: usize,
    total: usize,
    /// The footprint of the current list item (or the top-level message), without the contents of
    /// its own list items. Singular fields count here, because protobuf merges their repetitions.
    own: usize,
    offset: u64,
    current: OpenMessage,
    parents: Vec<OpenMessage>,
    expected: Expected,
    /// The value and the number of bits of an incomplete varint.
    varint: (u64, u32),
}

#[derive(Clone, Copy, Debug)]
struct OpenMessage {
    shape: Shape,
    end: u64,
    /// One bit for each tag (modulo 64) whose list has an item.
    started_lists: u64,
    /// For a list item, the value of [`FootprintMeter::own`] to restore at its end.
    outer: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Expected {
    Key,
    Integer,
    Length(Option<Field>),
    /// Bytes up to the offset `end`, in which each varint adds `varint_size`.
    Payload {
        end: u64,
        varint_size: usize,
    },
}

impl FootprintMeter {
    /// Creates a meter for one message whose footprint may be `limit` bytes.
    pub fn new(request: RequestType, limit: usize) -> Self {
        let shape = request.shape;
        Self {
            limit,
            total: 0,
            own: 0,
            offset: 0,
            current: OpenMessage { shape, end: u64::MAX, started_lists: 0, outer: None },
            parents: Vec::new(),
            expected: Expected::Key,
            varint: (0, 0),
        }
    }

    /// Returns the footprint so far, in bytes.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Reads the next bytes of the message.
    ///
    /// # Errors
    /// The message is too large or malformed. Not every malformed message is detected.
    pub fn feed(&mut self, mut bytes: &[u8]) -> Result<(), FootprintError> {
        while let Some((&byte, rest)) = bytes.split_first() {
            if let Expected::Payload { end, varint_size } = self.expected {
                let length = (end - self.offset).min(bytes.len() as u64);
                let payload;
                (payload, bytes) = bytes.split_at(length as usize);
                if varint_size != 0 {
                    self.add(varint_size * payload.iter().filter(|byte| **byte < 0x80).count())?;
                }
                self.offset += length;
                if self.offset == end {
                    self.expect_key()?;
                }
                continue;
            }
            (bytes, self.offset) = (rest, self.offset + 1);
            let (low, bits) = std::mem::take(&mut self.varint);
            let high = u64::from(byte & 0x7f).checked_shl(bits);
            let value = low | high.ok_or(FootprintError::Malformed)?;
            match self.expected {
                _ if byte >= 0x80 => self.varint = (value, bits + 7),
                Expected::Key => self.on_key(value >> 3, value & 7)?,
                Expected::Length(field) => self.on_length(field, value)?,
                Expected::Integer | Expected::Payload { .. } => self.expect_key()?,
            }
        }
        Ok(())
    }

    fn on_key(&mut self, tag: u64, wire_type: u64) -> Result<(), FootprintError> {
        let field = (self.current.shape)(tag);
        if let Some(Field { size, is_list, .. }) = field {
            let list = u64::from(is_list) << (tag % 64);
            let is_first = list & !self.current.started_lists != 0;
            self.current.started_lists |= list;
            self.add(if is_first { FIRST_CAPACITY * size } else { size })?;
        }
        match wire_type {
            0 => self.expected = Expected::Integer,
            1 => self.on_length(None, 8)?,
            2 => self.expected = Expected::Length(field),
            5 => self.on_length(None, 4)?,
            // This includes groups, which proto3 does not have.
            _ => return Err(FootprintError::Malformed),
        }
        Ok(())
    }

    fn on_length(&mut self, field: Option<Field>, length: u64) -> Result<(), FootprintError> {
        let end = self.offset.checked_add(length).filter(|end| *end <= self.current.end);
        let end = end.ok_or(FootprintError::Malformed)?;
        self.expected = match field {
            _ if length == 0 => return self.expect_key(),
            Some(Field { content: Content::Message(shape), is_list, .. }) => {
                if self.parents.len() == MAX_DEPTH {
                    return Err(FootprintError::Malformed);
                }
                let outer = is_list.then(|| std::mem::take(&mut self.own));
                self.parents.push(self.current);
                self.current = OpenMessage { shape, end, started_lists: 0, outer };
                Expected::Key
            }
            Some(Field { content: Content::Varints, size, .. }) => {
                Expected::Payload { end, varint_size: size }
            }
            Some(Field { content: Content::Opaque, .. }) | None => {
                Expected::Payload { end, varint_size: 0 }
            }
        };
        Ok(())
    }

    /// Ends a field, and every message that ends with it.
    fn expect_key(&mut self) -> Result<(), FootprintError> {
        self.expected = Expected::Key;
        while self.offset >= self.current.end {
            self.own = self.current.outer.unwrap_or(self.own);
            let parent = self.parents.pop().filter(|_| self.offset == self.current.end);
            self.current = parent.ok_or(FootprintError::Malformed)?;
        }
        Ok(())
    }

    fn add(&mut self, bytes: usize) -> Result<(), FootprintError> {
        self.total += bytes;
        self.own += bytes;
        if self.own > self.limit / STRUCT_DIVISOR {
            return Err(FootprintError::TooLarge(self.limit / STRUCT_DIVISOR));
        }
        if self.total > self.limit { Err(FootprintError::TooLarge(self.limit)) } else { Ok(()) }
    }
}

#[cfg(test)]
#[path = "footprint_tests.rs"]
mod tests;
