//! Reads requests from bodies that arrive in pieces of any size.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use futures::FutureExt as _;
use http_body_util::StreamBody;
use hyper::body::Frame;

use super::*;
use crate::core::error::Code;
use crate::core::limits::{MAX_MESSAGE_BYTES, MAX_TXN_DEPTH, MAX_TXN_ITEMS};
use crate::shell::flow::Pools;

async fn read<T: Request>(protocol: Protocol, bytes: &[u8], piece: usize) -> Result<Vec<T>> {
    let frame = |piece| Ok::<_, Error>(Frame::data(Bytes::copy_from_slice(piece)));
    let body = StreamBody::new(futures::stream::iter(bytes.chunks(piece).map(frame)));
    let (memory, mut requests) = (Budget::tiered(16 << 20), Vec::new());
    let mut inbound = Inbound::new(protocol, Some(body), None, &memory, RequestLimits::DEFAULT);
    while let Some(request) = inbound.next().await? {
        requests.push(request);
    }
    assert_eq!(memory.used(), 0);
    Ok(requests)
}

fn compressed(message: &impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message.encode_to_vec()).unwrap();
    let bytes = encoder.finish().unwrap();
    [&[1][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat()
}

#[tokio::test]
async fn requests_are_found_however_the_body_is_cut() {
    let put = pb::PutRequest { key: "a".into(), lease: 1_000, ..Default::default() };
    let puts = [put.clone(), pb::PutRequest::default(), put.clone()];
    let text = br#" {"key":"YQ","lease":1e3,"x":[{"}\"":"\\"}]}{"value":null}
        {"key":"YQ==","lease":"1000"} "#;
    let frames = [grpc::encode(&put).unwrap(), vec![0; 5], compressed(&put)].concat();
    for (protocol, bytes) in [(Protocol::Json, &text[..]), (Protocol::Grpc, &frames)] {
        for piece in 1..=bytes.len() {
            assert_eq!(read::<pb::PutRequest>(protocol, bytes, piece).await.unwrap(), puts);
        }
        assert!(read::<pb::PutRequest>(protocol, &bytes[..bytes.len() - 2], 7).await.is_err());
    }
}

#[tokio::test]
async fn both_protocols_limit_the_depth_and_the_items_of_a_transaction() {
    let nest = |inner, _| {
        let request = Some(pb::request_op::Request::RequestTxn(inner));
        pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() }
    };
    for (depth, items, expected) in [
        (MAX_TXN_DEPTH, 1, None),
        (MAX_TXN_DEPTH + 1, 1, Some(Error::TooManyOps)),
        (2, MAX_TXN_ITEMS, Some(Error::TooManyOps)),
    ] {
        let compare = vec![pb::Compare::default(); items];
        let txn = (1..depth).fold(pb::TxnRequest { compare, ..Default::default() }, nest);
        for protocol in [Protocol::Grpc, Protocol::Json] {
            let bytes = protocol.encode(&txn, false).unwrap();
            assert_eq!(read::<pb::TxnRequest>(protocol, &bytes, 999).await.err(), expected);
        }
    }
}

#[tokio::test]
async fn a_json_error_names_its_field() {
    let text = br#"{"success":[{},{"request_put":{"lease":"soon"}}]}"#;
    let error = read::<pb::TxnRequest>(Protocol::Json, text, 999).await.unwrap_err();
    assert!(error.to_string().starts_with("success[1].request_put.lease: "), "{error}");
}

#[tokio::test]
async fn a_small_request_cannot_claim_much_memory() {
    let zeros = pb::PutRequest { value: vec![0; MAX_MESSAGE_BYTES].into(), ..Default::default() };
    for (protocol, bytes) in [
        (Protocol::Grpc, vec![0, 255, 255, 255, 255]),
        (Protocol::Grpc, compressed(&zeros)),
        (Protocol::Json, format!(r#"{{"x":[{}0]}}"#, r#"{"":0},"#.repeat(30_000)).into()),
    ] {
        let error = read::<pb::PutRequest>(protocol, &bytes, 999).await.unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    }
}

#[tokio::test]
async fn a_line_keeps_its_order_and_refuses_only_if_it_stalls() {
    let mut line = Line::new(&Budget::tiered(1 << 20));
    let client = &ClientId::default();
    let held = line.reserve(client, 600 << 10).await.unwrap();
    let (mut first, mut second) =
        (Box::pin(line.reserve(client, 600 << 10)), Box::pin(line.reserve(client, 100 << 10)));
    assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
    assert!(line.reserve(client, CALL_BYTES).now_or_never().unwrap().is_ok());
    drop(held);
    let _held = (first.await.unwrap(), second.await.unwrap());
    line.stall_timeout = std::time::Duration::from_millis(20);
    assert_eq!(line.reserve(client, 600 << 10).await.unwrap_err(), Error::TooManyRequests);
}

#[test]
fn uploads_that_cannot_be_paused_leave_room_for_small_calls() {
    let queue = Budget::tiered(64 * CALL_BYTES);
    let call = |uploading| {
        let new = Inbound::<Incoming>::new;
        Inbound {
            uploading,
            ..new(Protocol::Grpc, None, None, &queue.share(), RequestLimits::DEFAULT)
        }
    };
    let flow = Flow::new(&Pools::new(64 * CALL_BYTES, QUEUED_CALL_BYTES));
    let charged = |mut call: Inbound| call.charge(CALL_BYTES).ok().map(|()| call);
    let uploads = Vec::from_iter(std::iter::from_fn(|| charged(call(Some(Arc::clone(&flow))))));
    let small_calls = Vec::from_iter(std::iter::from_fn(|| charged(call(None))));
    assert_eq!((uploads.len(), small_calls.len()), (48, 16));
}
