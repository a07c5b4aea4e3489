//! Turns raw requests of the SDK into TiKV's API V2.
//!
//! A V1 client sees a raw V2 key in its memcomparable form. If the workload uses keys of that form,
//! each request can be sent in either version, and one history checks both.

use bytes::Bytes;
use quorate_proto::memcomparable;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

/// The mode and id of the workload's keyspace.
pub(crate) const KEYSPACE: &[u8] = b"r\0\0\x01";

/// Converts a request to V2. Returns false, and changes nothing, unless it lies in [`KEYSPACE`].
pub(super) fn convert_request(request: &mut RequestCmd) -> bool {
    let is_range = matches!(request, RequestCmd::RawScan(_) | RequestCmd::RawDeleteRange(_));
    let (context, keys): (_, Vec<&mut Bytes>) = match request {
        RequestCmd::RawGet(it) => (&mut it.context, vec![&mut it.key]),
        RequestCmd::RawPut(it) => (&mut it.context, vec![&mut it.key]),
        RequestCmd::RawDelete(it) => (&mut it.context, vec![&mut it.key]),
        RequestCmd::RawBatchGet(it) => (&mut it.context, it.keys.iter_mut().collect()),
        RequestCmd::RawScan(it) => (&mut it.context, vec![&mut it.start_key, &mut it.end_key]),
        RequestCmd::RawDeleteRange(it) => {
            (&mut it.context, vec![&mut it.start_key, &mut it.end_key])
        }
        _ => return false,
    };
    if !keys.iter().all(|key| key.starts_with(KEYSPACE)) {
        return false;
    }
    // A V2 client knows region boundaries only rounded up, and not the regions that become empty.
    let decode = |key: &[u8]| match is_range {
        true => memcomparable::decode(&memcomparable::up(key)).ok(),
        false => memcomparable::decode(key).ok(),
    };
    let decoded: Option<Vec<_>> = keys.iter().map(|key| decode(key)).collect();
    let Some(decoded) = decoded.filter(|keys| !is_range || keys[0] != keys[1]) else {
        return false;
    };
    keys.into_iter().zip(decoded).for_each(|(key, plain)| *key = plain.into());
    context.get_or_insert_default().api_version = 2;
    true
}

/// Converts the response to a converted request back to V1.
pub(super) fn convert_response(response: &mut ResponseCmd) {
    let pairs = match response {
        ResponseCmd::RawScan(it) => &mut it.kvs,
        ResponseCmd::RawBatchGet(it) => &mut it.pairs,
        _ => return,
    };
    pairs.iter_mut().for_each(|pair| pair.key = memcomparable::encode(&pair.key).into());
}
