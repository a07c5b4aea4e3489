//! Region lookups by key, in the key encoding that the caller uses.
//!
//! Transactional and API V2 clients look up the memcomparable form of a key and decode the region
//! boundaries in the response, so they need boundaries that are rounded up to valid encodings (see
//! [`memcomparable`]). Raw API V1 clients use plain keys and need exact boundaries. A raw key can
//! be a valid memcomparable form, so a lookup does not always reveal which kind of client made it,
//! and placement has to guess.
//!
//! Correctness does not depend on the guess. If a wrong guess could go unnoticed, the region's id
//! carries a [`RouteTag`], and the store refuses a request from the other kind of client
//! (`docs/design/routing.md#key-encodings`).

use std::sync::Arc;

use quorate_proto::route::RouteTag;
use quorate_proto::wire::pdpb;
use quorate_proto::{KeyRange, memcomparable};

use crate::core::cluster::tree::{RegionStatus, RegionTree};

/// The key encoding of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyEncoding {
    /// The caller certainly needs exact boundaries: it is Quorate's own client, or a key is not
    /// memcomparable.
    Plain,
    /// The request could come from either kind of client.
    Guessed(EncodingHints),
}

/// Evidence about a connection's key encoding, from its requests so far. All flags are false for a
/// connection that several clients share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EncodingHints {
    /// The connection has sent a plain key, or a store has seen a raw API V1 request that used a
    /// route returned on this connection.
    pub raw: bool,
    /// The connection has sent a memcomparable key.
    pub memcomparable: bool,
    /// The connection has requested a timestamp or a keyspace, so one of its clients decodes
    /// boundaries.
    pub decodes_boundaries: bool,
    /// The number by which stores refer to the connection; 0 if it has none.
    pub connection: u32,
}

impl EncodingHints {
    /// Returns true if the client is assumed to decode boundaries, so that they must be rounded.
    ///
    /// If both kinds of client share a connection, rounding is preferred: a raw client recovers
    /// when the store rejects the route's tag, but a decoding client fails on an exact boundary.
    pub fn needs_rounding(self) -> bool {
        self.decodes_boundaries || (self.memcomparable && !self.raw)
    }
}

impl KeyEncoding {
    /// Returns the encoding updated with the evidence from `key`.
    #[must_use]
    pub fn with_evidence(self, key: &[u8]) -> Self {
        match self {
            Self::Plain => Self::Plain,
            // Both kinds of client may use the empty key for the start of the key space. If it is
            // the first lookup, it suggests a raw client.
            Self::Guessed(hints) if key.is_empty() => {
                Self::Guessed(EncodingHints { raw: hints.raw || !hints.needs_rounding(), ..hints })
            }
            Self::Guessed(hints) if memcomparable::decode(key).is_ok() => {
                Self::Guessed(EncodingHints { memcomparable: true, ..hints })
            }
            Self::Guessed(_) => Self::Plain,
        }
    }

    /// Returns the region as the caller sees it, or `None` if it can hold none of the caller's
    /// keys.
    fn adapt(self, info: &Arc<RegionStatus>) -> Option<Arc<RegionStatus>> {
        let Self::Guessed(hints) = self else { return Some(Arc::clone(info)) };
        let exact = &info.region.range;
        let (range, tag) = if hints.needs_rounding() {
            let range = memcomparable::round(exact)?;
            // `Lookup::find` resolves the empty key to the region of its encoding. If that region
            // starts there, it is the wrong one for a raw client, so it needs a tag even if
            // rounding changes nothing.
            let differs = range != *exact || exact.start == memcomparable::encode(&[]);
            (range, differs.then_some(RouteTag::Rounded { connection: hints.connection }))
        } else {
            let is_misread = decodes_to_other_key(&exact.start) || decodes_to_other_key(&exact.end);
            (exact.clone(), is_misread.then_some(RouteTag::Exact))
        };
        let Some(tag) = tag else { return Some(Arc::clone(info)) };
        let mut adapted = RegionStatus::clone(info);
        adapted.region.range = range;
        adapted.region.id = tag.attach(info.region.id)?;
        Some(adapted.into())
    }
}

/// Returns true if `boundary` is a memcomparable form followed by more bytes. Decoding clients
/// ignore those bytes, so they route the decoded key to the region after the boundary, although its
/// encoding sorts before it. Every other malformed boundary fails to decode.
fn decodes_to_other_key(boundary: &[u8]) -> bool {
    let group = memcomparable::encoded_len(0);
    let mut ends = (group..boundary.len()).step_by(group);
    let end = ends.find(|end| boundary[end - 1] != 0xff);
    end.is_some_and(|end| memcomparable::decode(&boundary[..end]).is_ok())
}

/// A request that contains keys.
pub trait ByKey {
    /// Returns the first key.
    fn key(&self) -> &[u8];
}

/// A request together with its key encoding.
#[derive(Clone, Debug)]
pub struct Lookup<R> {
    /// The request.
    pub request: R,
    /// The key encoding.
    pub encoding: KeyEncoding,
}

impl<R: ByKey> Lookup<R> {
    /// Creates a lookup. `before` is the encoding that the caller's earlier requests revealed.
    pub fn new(request: R, before: KeyEncoding) -> Self {
        let encoding = before.with_evidence(request.key());
        Self { request, encoding }
    }

    /// Returns the region that holds the key.
    pub fn find(&self, tree: &RegionTree) -> Option<Arc<RegionStatus>> {
        let key = self.request.key();
        let found = match self.encoding {
            KeyEncoding::Guessed(hints) if key.is_empty() && hints.needs_rounding() => {
                tree.find(&memcomparable::encode(key))
            }
            KeyEncoding::Guessed(_) | KeyEncoding::Plain => tree.find(key),
        };
        found.and_then(|info| self.visible(info))
    }
}

impl<R> Lookup<R> {
    /// Returns the region as the caller sees it, or `None` if it can hold none of the caller's
    /// keys.
    pub(super) fn visible(&self, info: &Arc<RegionStatus>) -> Option<Arc<RegionStatus>> {
        self.encoding.adapt(info)
    }

    /// Finds a region by an id that may carry a route tag. The result may carry a different tag.
    pub fn find_by_id(&self, tree: &RegionTree, id: u64) -> Option<Arc<RegionStatus>> {
        let (region, tag) = RouteTag::detach(id);
        let encoding = match (self.encoding, tag) {
            (KeyEncoding::Guessed(hints), Some(RouteTag::Rounded { .. })) => {
                KeyEncoding::Guessed(EncodingHints { memcomparable: true, ..hints })
            }
            (encoding, Some(RouteTag::Rounded { .. } | RouteTag::Exact) | None) => encoding,
        };
        encoding.adapt(tree.get(region)?)
    }

    /// Returns the first `limit` regions that overlap `range`, as the caller sees them.
    pub(super) fn scan(
        &self,
        tree: &RegionTree,
        range: &KeyRange,
        limit: usize,
    ) -> Vec<Arc<RegionStatus>> {
        let regions = tree.overlapping(range).filter_map(|info| self.visible(info));
        regions.filter(|info| info.region.range.overlaps(range)).take(limit).collect()
    }
}

impl ByKey for pdpb::GetRegionRequest {
    fn key(&self) -> &[u8] {
        &self.region_key
    }
}

impl ByKey for pdpb::ScanRegionsRequest {
    fn key(&self) -> &[u8] {
        &self.start_key
    }
}

impl ByKey for pdpb::BatchScanRegionsRequest {
    fn key(&self) -> &[u8] {
        self.ranges.first().map_or(&[], |range| &range.start_key)
    }
}
