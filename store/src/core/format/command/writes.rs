//! Plain puts and deletes, the hot path, encoded by hand.

use bytes::Bytes;
use prost::encoding::{encode_varint, encoded_len_varint, message};
use quorate_proto::limits::{MAX_BATCH_ITEMS, MAX_ENTRY_BYTES, check_key, check_value};
use quorate_proto::wire::raw::OperationId;

use super::field::OPERATION;
use super::{CommandError, Stamp};
use crate::core::format::keys::PLAIN;

/// Protobuf tags of the fields that are encoded by hand: `(field number << 3) | wire type`.
mod tag {
    use super::super::field;

    pub(super) const VERSION: u8 = (field::VERSION as u8) << 3;
    pub(super) const CONF_VER: u8 = (field::CONF_VER as u8) << 3;
    pub(super) const TIME_MS: u8 = (field::TIME_MS as u8) << 3;
    pub(super) const WRITES: u8 = ((field::WRITES as u8) << 3) | 2;
    pub(super) const KEY: u8 = (1 << 3) | 2;
    pub(super) const VALUE: u8 = (2 << 3) | 2;
    pub(super) const DELETE: u8 = 3 << 3;
}

/// Encodes writes as prost would, in one allocation and with one copy of each key and value.
pub(in crate::core) fn encode_writes<I>(
    stamp: Stamp,
    operation: Option<&OperationId>,
    items: &[I],
    key_and_value: impl Fn(&I) -> (&[u8], Option<&[u8]>),
) -> Result<Bytes, CommandError> {
    if items.len() > MAX_BATCH_ITEMS {
        return Err(CommandError::TooManyItems(items.len()));
    }
    let header = [
        (tag::VERSION, stamp.version),
        (tag::CONF_VER, stamp.conf_ver),
        (tag::TIME_MS, stamp.time_ms),
    ];
    let mut length = operation.map_or(0, |id| message::encoded_len(OPERATION, id));
    for (_, number) in header {
        length += if number == 0 { 0 } else { 1 + encoded_len_varint(number) };
    }
    for item in items {
        let (key, value) = key_and_value(item);
        value.map_or(Ok(()), check_value)?;
        check_key(key)?;
        length += field_len(write_len(key, value));
    }
    let total_length = length + encoded_len_varint(length as u64);
    if total_length > MAX_ENTRY_BYTES {
        return Err(CommandError::TooLarge(total_length));
    }
    let mut out = Vec::with_capacity(total_length);
    encode_varint(length as u64, &mut out);
    for (tag, number) in header {
        if number != 0 {
            out.push(tag);
            encode_varint(number, &mut out);
        }
    }
    for item in items {
        let (key, value) = key_and_value(item);
        put_len(&mut out, tag::WRITES, write_len(key, value));
        put_len(&mut out, tag::KEY, key.len());
        out.extend_from_slice(key);
        match value {
            Some(value) => {
                put_len(&mut out, tag::VALUE, value.len() + 1);
                out.extend_from_slice(value);
                // The flags byte of a value without metadata.
                out.push(PLAIN);
            }
            None => out.extend_from_slice(&[tag::DELETE, 1]),
        }
    }
    if let Some(id) = operation {
        message::encode(OPERATION, id, &mut out);
    }
    Ok(Bytes::from(out))
}

/// Returns the encoded length of a field of `bytes` bytes, including its tag and length prefix.
fn field_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

fn write_len(key: &[u8], value: Option<&[u8]>) -> usize {
    field_len(key.len()) + value.map_or(2, |value| field_len(value.len() + 1))
}

fn put_len(out: &mut Vec<u8>, tag: u8, length: usize) {
    out.push(tag);
    encode_varint(length as u64, out);
}
