//! Encodes a response in parts, so that none of its lists is encoded at once.
//!
//! A message's own fields come first, and then the items of its list. Neither protobuf nor JSON
//! depends on the order of fields.

use std::collections::VecDeque;

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use serde::Serialize;

use super::outbound::Protocol;
use super::{grpc, json};
use crate::core::error::Result;
use crate::core::kv::{PAGE_BYTES, Tail, Tails};
use crate::pb::{self, response_op::Response};

/// A field's protobuf tag and JSON name.
type Field = (u32, &'static str);

/// The parts of one message, which concatenate to its encoding.
pub(super) struct Parts {
    protocol: Protocol,
    pieces: VecDeque<Piece>,
}

pub(super) enum Piece {
    Encoded(Vec<u8>),
    /// A put is encoded late, because many may share one large previous value.
    Put(pb::PutResponse),
    Pairs {
        tag: u32,
        pairs: Tail,
        is_first: bool,
    },
}

/// A response with lists.
pub(super) trait Listing: Message + Serialize {
    fn lay_out(self, layout: &mut Layout) -> Result<Vec<Piece>>;
}

/// The state of dividing a response into pieces.
pub(super) struct Layout {
    protocol: Protocol,
    tails: Tails,
    /// The number of lists so far.
    position: usize,
}

impl Parts {
    /// Fails if the protocol cannot carry a message of this size.
    pub(super) fn new(protocol: Protocol, response: impl Listing, tails: Tails) -> Result<Self> {
        let mut pieces = response.lay_out(&mut Layout { protocol, tails, position: 0 })?;
        if protocol == Protocol::Grpc {
            pieces.insert(0, Piece::Encoded(grpc::prefix(protobuf_len(&pieces))?.into()));
        }
        Ok(Self { protocol, pieces: pieces.into() })
    }

    /// Returns the next part, which has about the size of a page.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>> {
        let (mut part, is_grpc) = (Vec::new(), self.protocol == Protocol::Grpc);
        while part.len() < PAGE_BYTES / 4
            && let Some(piece) = self.pieces.pop_front()
        {
            match piece {
                Piece::Encoded(bytes) => part.extend(bytes),
                Piece::Put(put) if is_grpc => put.encode_raw(&mut part),
                Piece::Put(put) => json::append(&put, &mut part)?,
                Piece::Pairs { tag, mut pairs, mut is_first } => {
                    let Some(page) = pairs.next().await? else { continue };
                    let length = message::encoded_len_repeated(tag, &page);
                    part.reserve(if is_grpc { length } else { length / 2 * 3 });
                    for pair in &page {
                        if is_grpc {
                            message::encode(tag, pair, &mut part);
                        } else {
                            part.extend((!std::mem::take(&mut is_first)).then_some(b','));
                            json::append(pair, &mut part)?;
                        }
                    }
                    self.pieces.push_front(Piece::Pairs { tag, pairs, is_first });
                }
            }
        }
        Ok(Some(part).filter(|part| !part.is_empty()))
    }
}

impl Listing for pb::RangeResponse {
    fn lay_out(mut self, layout: &mut Layout) -> Result<Vec<Piece>> {
        let pairs = std::mem::take(&mut self.kvs);
        layout.with_pairs(&self, (2, "kvs"), pairs)
    }
}

impl Listing for pb::DeleteRangeResponse {
    fn lay_out(mut self, layout: &mut Layout) -> Result<Vec<Piece>> {
        let pairs = std::mem::take(&mut self.prev_kvs);
        layout.with_pairs(&self, (3, "prev_kvs"), pairs)
    }
}

impl Listing for pb::TxnResponse {
    fn lay_out(mut self, layout: &mut Layout) -> Result<Vec<Piece>> {
        const RESPONSES: Field = (3, "responses");
        let mut items = Vec::new();
        for response in std::mem::take(&mut self.responses).into_iter().flat_map(|it| it.response) {
            let ((tag, name), pieces) = match response {
                Response::ResponseRange(it) => ((1, "response_range"), it.lay_out(layout)?),
                Response::ResponsePut(it) => ((2, "response_put"), vec![Piece::Put(it)]),
                Response::ResponseDeleteRange(it) => {
                    ((3, "response_delete_range"), it.lay_out(layout)?)
                }
                Response::ResponseTxn(it) => ((4, "response_txn"), it.lay_out(layout)?),
            };
            let comma = if items.is_empty() { "" } else { "," };
            items.extend(match layout.protocol {
                Protocol::Grpc => delimited(RESPONSES.0, delimited(tag, pieces)),
                Protocol::Json => enclosed(format!("{comma}{{\"{name}\":").into(), pieces, "}"),
            });
        }
        layout.with_items(&self, RESPONSES.1, items)
    }
}

impl Layout {
    fn with_pairs(
        &mut self,
        head: &impl Listing,
        (tag, name): Field,
        held: Vec<pb::KeyValue>,
    ) -> Result<Vec<Piece>> {
        let pairs = self.tails.remove(&self.position).unwrap_or_else(|| held.into());
        self.position += 1;
        let items =
            (pairs.encoded_len() > 0).then_some(Piece::Pairs { tag, pairs, is_first: true });
        self.with_items(head, name, Vec::from_iter(items))
    }

    /// Adds the items of a repeated field to a message that lacks them.
    fn with_items(&self, head: &impl Listing, name: &str, items: Vec<Piece>) -> Result<Vec<Piece>> {
        if self.protocol == Protocol::Grpc {
            return Ok(enclosed(head.encode_to_vec(), items, ""));
        }
        let mut text = Vec::new();
        json::append(head, &mut text)?;
        if items.is_empty() {
            return Ok(vec![Piece::Encoded(text)]);
        }
        text.pop();
        let comma = if text == b"{" { "" } else { "," };
        text.extend(format!("{comma}\"{name}\":[").bytes());
        Ok(enclosed(text, items, "]}"))
    }
}

/// Makes `pieces` a length-delimited protobuf field.
fn delimited(tag: u32, pieces: Vec<Piece>) -> Vec<Piece> {
    let mut head = Vec::new();
    encode_key(tag, WireType::LengthDelimited, &mut head);
    encode_varint(protobuf_len(&pieces) as u64, &mut head);
    enclosed(head, pieces, "")
}

fn enclosed(before: Vec<u8>, mut pieces: Vec<Piece>, after: &str) -> Vec<Piece> {
    pieces.insert(0, Piece::Encoded(before));
    pieces.extend((!after.is_empty()).then(|| Piece::Encoded(after.into())));
    pieces
}

fn protobuf_len(pieces: &[Piece]) -> usize {
    let length = |piece: &Piece| match piece {
        Piece::Encoded(bytes) => bytes.len(),
        Piece::Put(put) => put.encoded_len(),
        Piece::Pairs { pairs, .. } => pairs.encoded_len(),
    };
    pieces.iter().map(length).sum()
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use serde_json::Value;

    use super::*;

    fn pairs(count: u8, bytes: usize) -> Vec<pb::KeyValue> {
        let pair = |key| pb::KeyValue {
            key: vec![key].into(),
            value: vec![key; bytes].into(),
            version: 1,
            ..Default::default()
        };
        (0..count).map(pair).collect()
    }

    /// Returns a transaction with every kind of response, whose second and third lists are given.
    fn txn(second: Vec<pb::KeyValue>, third: Vec<pb::KeyValue>) -> pb::TxnResponse {
        let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
        let of = |succeeded, responses: Vec<Response>| pb::TxnResponse {
            header: header.filter(|_| succeeded),
            succeeded,
            responses: responses
                .into_iter()
                .map(|it| pb::ResponseOp { response: Some(it) })
                .collect(),
        };
        let range =
            |kvs| Response::ResponseRange(pb::RangeResponse { header, kvs, more: true, count: 9 });
        let deletion = pb::DeleteRangeResponse { header, deleted: 3, prev_kvs: second };
        let nested = of(
            false,
            vec![
                Response::ResponseDeleteRange(deletion),
                Response::ResponseTxn(of(false, Vec::new())),
            ],
        );
        let put = Response::ResponsePut(pb::PutResponse { header, prev_kv: pairs(1, 200).pop() });
        of(
            true,
            vec![
                range(pairs(20, 200_000)),
                put,
                Response::ResponseTxn(nested),
                range(third),
                range(Vec::new()),
            ],
        )
    }

    #[test]
    fn the_parts_of_a_response_are_small_and_decode_to_the_whole() {
        let (second, third) = (pairs(3, 0), pairs(30, 100_000));
        let whole = txn(second.clone(), third.clone());
        let encode = |protocol| {
            let tails = Tails::from([(1, second.clone().into()), (2, third.clone().into())]);
            let mut parts = Parts::new(protocol, txn(Vec::new(), Vec::new()), tails).unwrap();
            let parts = Vec::from_iter(std::iter::from_fn(|| block_on(parts.next()).unwrap()));
            assert!(parts.iter().all(|part| part.len() < 2 * PAGE_BYTES));
            parts.concat()
        };
        let frame = encode(Protocol::Grpc);
        let (prefix, message) = frame.split_at(grpc::PREFIX_BYTES);
        assert_eq!(prefix, grpc::prefix(message.len()).unwrap());
        assert!(pb::TxnResponse::decode(message).unwrap() == whole);
        let text: Value = serde_json::from_slice(&encode(Protocol::Json)).unwrap();
        assert!(text == serde_json::to_value(&whole).unwrap());
    }
}
