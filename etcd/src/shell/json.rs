//! etcd's JSON, which is protobuf's JSON mapping as grpc-gateway serves it.

use hyper::StatusCode;
use prost::Message;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::core::error::{Code, Error, Result};

/// The memory of a parsed object with a few fields.
const OBJECT_BYTES: usize = 640;
/// The memory of a parsed list, or of a further field or item.
const ITEM_BYTES: usize = 128;

/// Finds the end of a JSON object that arrives in pieces. Streamed requests have no delimiter.
#[derive(Default)]
pub(super) struct Splitter {
    depth: usize,
    position: Position,
    /// The memory that the object will take when parsed, without its strings.
    pub(super) parsed_bytes: usize,
}

#[derive(Clone, Copy, Default)]
enum Position {
    #[default]
    Structure,
    String,
    Escape,
}

impl Splitter {
    /// Reads the next piece. If the object ends in it, returns the offset of that end.
    pub(super) fn feed(&mut self, piece: &[u8]) -> Result<Option<usize>> {
        for (offset, byte) in piece.iter().enumerate() {
            match (self.position, byte) {
                (Position::String, b'\\') => self.position = Position::Escape,
                (Position::String, b'"') => self.position = Position::Structure,
                (Position::String | Position::Escape, _) => self.position = Position::String,
                (Position::Structure, b'{') => {
                    self.depth += 1;
                    self.parsed_bytes += OBJECT_BYTES;
                }
                _ if self.depth == 0 => return Err(malformed("a request must be a JSON object")),
                (Position::Structure, b'}') if self.depth == 1 => return Ok(Some(offset + 1)),
                (Position::Structure, b'}') => self.depth -= 1,
                (Position::Structure, b'"') => self.position = Position::String,
                (Position::Structure, b'[' | b',') => self.parsed_bytes += ITEM_BYTES,
                (Position::Structure, _) => {}
            }
        }
        Ok(None)
    }
}

/// Converts a request of type `T` to protobuf, so that both protocols pass the same checks.
pub(super) fn transcode<T: Message + DeserializeOwned>(text: &[u8]) -> Result<Vec<u8>> {
    let mut value = serde_json::from_slice(text).map_err(malformed)?;
    normalize(&mut value)?;
    Ok(serde_path_to_error::deserialize::<_, T>(value).map_err(malformed)?.encode_to_vec())
}

/// Handles the input that pbjson treats differently from etcd: it rejects null, integers such as
/// `1e3` and line breaks in base64, and replaces an unknown enum value with the first one.
fn normalize(value: &mut Value) -> Result<()> {
    /// Larger floating-point numbers may have been rounded.
    const MAX_EXACT: f64 = (1_u64 << 53) as f64;
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            for (name, field) in fields {
                normalize(field)?;
                match (name.as_str(), field.as_i64(), field.as_array_mut()) {
                    ("sort_order" | "sortOrder", Some(..0 | 3..), _)
                    | ("sort_target" | "sortTarget", Some(..0 | 5..), _) => {
                        return Err(Error::InvalidSortOption);
                    }
                    ("result", Some(..0 | 4..), _) | ("target", Some(..0 | 5..), _) => {
                        return Err(malformed(format!("undefined {name} of a comparison")));
                    }
                    ("filters", _, Some(filters)) => {
                        filters
                            .retain(|it| it == "NOPUT" || it == "NODELETE" || it == 0 || it == 1);
                    }
                    _ => {}
                }
            }
        }
        Value::Array(items) => items.iter_mut().try_for_each(normalize)?,
        Value::Number(number) => {
            if let Some(whole) =
                number.as_f64().filter(|it| it.fract() == 0.0 && it.abs() < MAX_EXACT)
            {
                *number = (whole as i64).into();
            }
        }
        Value::String(text) if text.contains('\n') => text.retain(|it| !matches!(it, '\r' | '\n')),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
    Ok(())
}

pub(super) fn malformed(cause: impl ToString) -> Error {
    Error::Other(Code::InvalidArgument, format!("{:.200}", cause.to_string()))
}

/// Encodes a response. In a stream, each is a line of its own.
pub(super) fn encode(message: &(impl Message + Serialize), is_streamed: bool) -> Result<Vec<u8>> {
    let (before, after) = if is_streamed { ("{\"result\":", "}\n") } else { ("", "") };
    let mut text = Vec::with_capacity(256 + message.encoded_len() / 2 * 3);
    text.extend_from_slice(before.as_bytes());
    append(message, &mut text)?;
    text.extend_from_slice(after.as_bytes());
    Ok(text)
}

pub(super) fn append(message: &impl Serialize, text: &mut Vec<u8>) -> Result<()> {
    serde_json::to_writer(text, message)
        .map_err(|error| Error::Other(Code::Internal, error.to_string()))
}

pub(super) fn encode_error(error: &Error, is_streamed: bool) -> String {
    let status = json!({ "code": error.code() as i32, "message": error.to_string() });
    if is_streamed { format!("{{\"error\":{status}}}\n") } else { status.to_string() }
}

pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}
