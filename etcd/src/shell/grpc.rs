//! gRPC's message framing and status headers, and the limits on an encoded message.

use std::io::Read as _;

use flate2::read::GzDecoder;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use crate::core::error::{Code, Error, Result};
use crate::core::limits::MAX_TXN_DEPTH;

/// A message starts with a compression flag and a four-byte length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Returns how many more bytes complete the prefix of `frame` or, after that, its message.
pub(super) fn missing(frame: &[u8], max_bytes: usize) -> Result<usize> {
    let Some(([_, length @ ..], message)) = frame.split_first_chunk::<PREFIX_BYTES>() else {
        return Ok(PREFIX_BYTES - frame.len());
    };
    let length = u32::from_be_bytes(*length) as usize;
    check_size(length, max_bytes)?;
    Ok(length - message.len())
}

/// Refuses an oversized message in the words of etcd's gRPC library.
pub(super) fn check_size(size: usize, limit: usize) -> Result<()> {
    if size > limit {
        let text = format!("grpc: received message larger than max ({size} vs. {limit})");
        return Err(Error::Other(Code::ResourceExhausted, text));
    }
    Ok(())
}

pub(super) fn decompress(compressed: &[u8], max_bytes: usize) -> Result<Vec<u8>> {
    let mut message = Vec::new();
    let mut decoder = GzDecoder::new(compressed).take(max_bytes as u64 + 1);
    decoder.read_to_end(&mut message).map_err(malformed)?;
    check_size(message.len(), max_bytes)?;
    Ok(message)
}

/// Subtracts the comparisons and operations of an encoded `TxnRequest` at nesting level `depth` from
/// those `left`. It precedes decoding, which turns two bytes into over a hundred.
pub(super) fn count_txn_items(txn: &[u8], depth: usize, left: &mut usize) -> Result<()> {
    const BRANCHES: [u32; 2] = [2, 3];
    const NESTED_TXN: u32 = 4;
    for_each_child(txn, &mut |tag, item| {
        *left = left.checked_sub(1).ok_or(Error::TooManyOps)?;
        if !BRANCHES.contains(&tag) {
            return Ok(());
        }
        for_each_child(item, &mut |tag, nested| match tag {
            NESTED_TXN if depth == MAX_TXN_DEPTH => Err(Error::TooManyOps),
            NESTED_TXN => count_txn_items(nested, depth + 1, left),
            _ => Ok(()),
        })
    })
}

/// Visits the tag and the content of each length-delimited field.
fn for_each_child(mut rest: &[u8], visit: &mut dyn FnMut(u32, &[u8]) -> Result<()>) -> Result<()> {
    while !rest.is_empty() {
        let (tag, wire_type) = decode_key(&mut rest).map_err(malformed)?;
        let mut field = rest;
        skip_field(wire_type, tag, &mut rest, DecodeContext::default()).map_err(malformed)?;
        if wire_type == WireType::LengthDelimited {
            let length = prost::decode_length_delimiter(&mut field).map_err(malformed)?;
            visit(tag, &field[..length])?;
        }
    }
    Ok(())
}

pub(super) fn malformed(cause: impl std::fmt::Display) -> Error {
    Error::Other(Code::Internal, format!("grpc: error unmarshalling request: {cause}"))
}

pub(super) fn encode(message: &impl Message) -> Result<Vec<u8>> {
    let length = message.encoded_len();
    let prefix = prefix(length)?;
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.extend_from_slice(&prefix);
    message.encode_raw(&mut frame);
    Ok(frame)
}

/// Returns the prefix of an uncompressed message, which may have up to 2 GiB, as in etcd.
pub(super) fn prefix(length: usize) -> Result<[u8; PREFIX_BYTES]> {
    check_size(length, i32::MAX as usize)?;
    let [a, b, c, d] = (length as u32).to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Returns the headers that end a call.
pub(super) fn status(error: Option<&Error>) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(1);
    if let Some(error) = error {
        let status = tonic::Status::new((error.code() as i32).into(), error.to_string());
        status.add_header(&mut headers).expect("a percent-encoded text is a valid header");
    } else {
        headers.insert(
            const { HeaderName::from_static("grpc-status") },
            HeaderValue::from_static("0"),
        );
    }
    headers
}
