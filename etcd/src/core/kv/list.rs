//! Responses whose lists may be too large for memory.
//!
//! gRPC sends a message's length first. So a list beyond the request's allowance is read twice from
//! one snapshot: once to measure it, and again, as a [`Tail`], while the client receives it.

use std::collections::{BTreeMap, VecDeque};

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};

use super::{
    allowance::Allowance,
    range::{Cursor, PAGE_BYTES, snapshot_changed},
    view::{Keys, SharedKeys, pair_bytes},
};
use crate::{
    core::{
        error::{Error, Result},
        limits::{Budget, Reservation},
    },
    pb::{self, response_op::Response},
};

/// The pairs in the first chunk of a `RangeStream`, as in etcd. Each further chunk may double.
const FIRST_CHUNK: usize = 10;

/// A response whose large lists are still to be read.
pub struct Paged<R> {
    /// The response, in which those lists are empty.
    pub response: R,
    /// The lists, by the position of their operation among the response's ranges and deletions.
    pub tails: Tails,
    /// Whether the request has written. A failure to respond is then [`Error::after_commit`].
    pub has_written: bool,
    /// The memory of `response`.
    pub memory: Reservation,
}

/// See [`Paged::tails`].
pub type Tails = BTreeMap<usize, Tail>;

/// A list of known size that is produced in pages.
#[derive(Default)]
pub struct Tail {
    encoded_len: usize,
    segments: VecDeque<BoxStream<'static, Result<Vec<pb::KeyValue>>>>,
}

impl<R> Paged<R> {
    pub(super) fn map<T>(self, convert: impl FnOnce(R) -> T) -> Paged<T> {
        let Self { response, tails, has_written, memory } = self;
        Paged { response: convert(response), tails, has_written, memory }
    }

    /// Reads all tails into the `lists` of the response. Fails if they exceed the budget.
    pub(super) async fn whole(
        mut self,
        lists: fn(&mut R) -> Vec<&mut Vec<pb::KeyValue>>,
    ) -> Result<R> {
        let failed = |error: Error| if self.has_written { error.after_commit() } else { error };
        for (position, list) in lists(&mut self.response).into_iter().enumerate() {
            let Some(mut tail) = self.tails.remove(&position) else { continue };
            while let Some(page) = tail.next().await.map_err(failed)? {
                self.memory
                    .grow(page.iter().map(pair_bytes).sum())
                    .map_err(|it| failed(it.into()))?;
                list.extend(page);
            }
        }
        Ok(self.response)
    }
}

/// Returns the lists of a transaction's ranges and deletions, in the order of their positions.
pub(super) fn lists(txn: &mut pb::TxnResponse) -> Vec<&mut Vec<pb::KeyValue>> {
    let responses = txn.responses.iter_mut().filter_map(|it| it.response.as_mut());
    Vec::from_iter(responses.flat_map(|response| match response {
        Response::ResponseRange(it) => vec![&mut it.kvs],
        Response::ResponseDeleteRange(it) => vec![&mut it.prev_kvs],
        Response::ResponsePut(_) => Vec::new(),
        Response::ResponseTxn(it) => lists(it),
    }))
}

impl Tail {
    /// Returns the length of the remaining pairs as a repeated protobuf field with a one-byte tag.
    pub fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    /// Returns the next page, which may be empty. Fails rather than deviate from the known size.
    pub async fn next(&mut self) -> Result<Option<Vec<pb::KeyValue>>> {
        while let Some(segment) = self.segments.front_mut() {
            if let Some(page) = segment.try_next().await? {
                let left = self.encoded_len.checked_sub(encoded_len(&page));
                self.encoded_len = left.ok_or_else(snapshot_changed)?;
                return Ok(Some(page));
            }
            self.segments.pop_front();
        }
        if self.encoded_len == 0 { Ok(None) } else { Err(snapshot_changed()) }
    }

    pub(super) fn append(&mut self, other: Self) {
        self.encoded_len += other.encoded_len;
        self.segments.extend(other.segments);
    }
}

/// Pages a list that is in memory, so that it need not be encoded at once.
impl From<Vec<pb::KeyValue>> for Tail {
    fn from(pairs: Vec<pb::KeyValue>) -> Self {
        let (encoded_len, mut pairs) = (encoded_len(&pairs), pairs.into_iter());
        let pages = std::iter::from_fn(move || {
            let (mut page, mut bytes) = (Vec::new(), 0);
            while bytes < PAGE_BYTES
                && let Some(pair) = pairs.next()
            {
                bytes += pair_bytes(&pair);
                page.push(pair);
            }
            (!page.is_empty()).then_some(Ok(page))
        });
        Self { encoded_len, segments: [stream::iter(pages).boxed()].into() }
    }
}

/// Returns the response to a range without a header. Its pairs are either all in it, or all in the
/// tail. The caller has chosen `keys` by the request's revision.
pub(super) async fn evaluate(
    request: &pb::RangeRequest,
    keys: &dyn Keys,
    memory: &mut Allowance,
) -> Result<(pb::RangeResponse, Option<Tail>)> {
    let mut cursor = Cursor::new(request, &memory.budget);
    let (mut kvs, mut held, mut measured) = (Vec::new(), 0, None);
    while !cursor.is_done() {
        let page = cursor.next(keys, usize::MAX).await?;
        let bytes = page.iter().map(pair_bytes).sum();
        if let Some(length) = &mut measured {
            *length += encoded_len(&page);
        } else if bytes == 0 || memory.hold(bytes) {
            held += bytes;
            kvs.extend(page);
        } else {
            measured = Some(encoded_len(&std::mem::take(&mut kvs)) + encoded_len(&page));
            memory.release(held);
        }
    }
    let tail = measured.map(|encoded_len| {
        let state = (Cursor::new(request, &memory.budget), keys.share());
        let pages = stream::try_unfold(state, |(mut cursor, keys)| async move {
            if cursor.is_done() {
                return Ok(None);
            }
            Ok(Some((cursor.next(&*keys, usize::MAX).await?, (cursor, keys))))
        });
        Tail { encoded_len, segments: [pages.boxed()].into() }
    });
    Ok((pb::RangeResponse { kvs, ..cursor.finish(keys).await? }, tail))
}

/// Returns the chunks of a `RangeStream`. Only the last has `header`, `more` and `count`.
///
/// As in etcd, the last pair is in the last chunk, because Kubernetes stops reading once it has its
/// limit. So each chunk leaves one pair to the next.
pub(super) fn chunks(
    request: &pb::RangeRequest,
    keys: SharedKeys,
    header: Option<pb::ResponseHeader>,
    budget: &Budget,
) -> BoxStream<'static, Result<pb::RangeStreamResponse>> {
    let state = (Cursor::new(request, budget), keys, FIRST_CHUNK, None, budget.reservation());
    let chunks = stream::try_unfold(Some(state), move |state| async move {
        let Some((mut cursor, keys, max_pairs, held, mut memory)) = state else { return Ok(None) };
        let mut kvs = Vec::from_iter(held);
        while kvs.len() < 2 && !cursor.is_done() {
            kvs.extend(cursor.next(&*keys, max_pairs.saturating_add(1) - kvs.len()).await?);
        }
        Ok(Some(if cursor.is_done() {
            (pb::RangeResponse { header, kvs, ..cursor.finish(&*keys).await? }, None)
        } else {
            let held = kvs.pop();
            memory.set(held.as_ref().map_or(0, pair_bytes));
            let state = Some((cursor, keys, max_pairs.saturating_mul(2), held, memory));
            (pb::RangeResponse { kvs, ..Default::default() }, state)
        }))
    });
    chunks.map_ok(|chunk| pb::RangeStreamResponse { range_response: Some(chunk) }).boxed()
}

fn encoded_len(pairs: &[pb::KeyValue]) -> usize {
    prost::encoding::message::encoded_len_repeated(1, pairs)
}
