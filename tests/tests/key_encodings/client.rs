//! How TiKV's clients cache routes and move a range operation from region to region.
//!
//! | Client | Regions in `epoch_not_match` | Route cache | End of a raw scan request |
//! |---|---|---|---|
//! | Go | cached | refuses a route that overlaps a newer one | the caller's |
//! | Java | cached | replaces overlapping routes | none |
//! | Rust, Python | ignored | replaces overlapping routes | the caller's |
//!
//! Transactional scans, batch scans and range deletions end at the route's boundary.

use bytes::Bytes;
use quorate_placement::core::driver::requests::key_lookup::{EncodingHints, KeyEncoding, Lookup};
use quorate_placement::core::driver::requests::routes::Previous;
use quorate_proto::memcomparable;
use quorate_proto::region::lower_end;
use quorate_proto::route::RouteTag;
use quorate_proto::tikv_checksum::Checksum;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::metapb::Region;
use quorate_proto::wire::pdpb::GetRegionRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::Key;
use crate::cluster::{ClientKind, ModelCluster, READ_TS};

/// Attempts for one request.
const ATTEMPTS: usize = 10;
/// Pairs in one scan request. Small, so that scans continue inside a region too.
const PAGE: u32 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    Go,
    Java,
    Rust,
}

/// The client's connection to placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Connection {
    /// Only this client uses it.
    Own,
    /// Placement knows that it is shared and keeps no hints about its key encoding.
    Relayed,
    /// Raw and transactional clients have both used it.
    Mixed,
    /// For every lookup, placement has random hints about the client's key encoding.
    Arbitrary,
}

/// The result that the caller of the client sees.
type Outcome<T> = Result<T, &'static str>;

pub(crate) struct ModelClient {
    kind: ClientKind,
    language: Language,
    connection: Connection,
    hints: EncodingHints,
    /// If false, the client removes the route tags, so that no store can check them.
    keeps_tags: bool,
    /// Routes with decoded boundaries, sorted by their start.
    cache: Vec<Region>,
    rng: SmallRng,
}

impl ModelClient {
    pub(crate) fn new(
        kind: ClientKind,
        language: Language,
        connection: Connection,
        tags: bool,
        seed: u64,
    ) -> Self {
        let is_mixed = connection == Connection::Mixed;
        let number = u32::from(connection != Connection::Relayed);
        let hints =
            EncodingHints { raw: is_mixed, decodes_boundaries: is_mixed, ..Default::default() };
        let (hints, rng) =
            (EncodingHints { connection: number, ..hints }, SmallRng::seed_from_u64(seed));
        Self { kind, language, connection, hints, keeps_tags: tags, cache: Vec::new(), rng }
    }

    pub(crate) fn scan(
        &mut self,
        cluster: &mut ModelCluster,
        start: &[u8],
        end: &[u8],
    ) -> Outcome<Vec<Key>> {
        let (kind, language, mut keys) = (self.kind, self.language, Vec::new());
        self.walk(start, end, |client, at| {
            let (route, response) = client.send(cluster, at, false, |route, context| {
                let end = match (kind, language) {
                    (ClientKind::Transactional, _) => lower_end(end, &route.end_key),
                    (_, Language::Java) => &[],
                    (_, Language::Go | Language::Rust) => end,
                };
                scan_request(kind, context, at, end, false)
            })?;
            let page = keys_of(response);
            let next = match page.last().filter(|_| page.len() == PAGE as usize) {
                Some(last) => [last.as_slice(), &[0]].concat(),
                None => route.end_key.to_vec(),
            };
            keys.extend(page.into_iter().filter(|key| end.is_empty() || key.as_slice() < end));
            Ok(next)
        })?;
        Ok(keys)
    }

    /// Scans `[low, high)` from its end.
    pub(crate) fn reverse_scan(
        &mut self,
        cluster: &mut ModelCluster,
        low: &[u8],
        high: &[u8],
    ) -> Outcome<Vec<Key>> {
        let (kind, mut at, mut keys) = (self.kind, high.to_vec(), Vec::new());
        while at.as_slice() > low {
            let (route, response) = self.send(cluster, &at, true, |route, context| {
                let low =
                    if kind == ClientKind::Transactional { low.max(&route.start_key) } else { low };
                scan_request(kind, context, &at, low, true)
            })?;
            let page = keys_of(response);
            let last = page.last().filter(|_| page.len() == PAGE as usize);
            at = last.cloned().unwrap_or_else(|| route.start_key.to_vec());
            keys.extend(page);
        }
        Ok(keys)
    }

    pub(crate) fn batch_scan(
        &mut self,
        cluster: &mut ModelCluster,
        start: &[u8],
        end: &[u8],
    ) -> Outcome<Vec<Key>> {
        let mut keys = Vec::new();
        self.walk(start, end, |client, at| {
            let (route, response) = client.send(cluster, at, false, |route, context| {
                RequestCmd::RawBatchScan(RawBatchScanRequest {
                    context: Some(context),
                    ranges: vec![range(at, lower_end(end, &route.end_key))],
                    each_limit: 1_000,
                    ..Default::default()
                })
            })?;
            keys.extend(keys_of(response));
            Ok(route.end_key.to_vec())
        })?;
        Ok(keys)
    }

    pub(crate) fn checksum(
        &mut self,
        cluster: &mut ModelCluster,
        start: &[u8],
        end: &[u8],
    ) -> Outcome<Checksum> {
        let mut sum = Checksum::default();
        self.walk(start, end, |client, at| {
            let (route, response) = client.send(cluster, at, false, |_, context| {
                let (context, ranges) = (Some(context), vec![range(at, end)]);
                RequestCmd::RawChecksum(RawChecksumRequest {
                    context,
                    ranges,
                    ..Default::default()
                })
            })?;
            let ResponseCmd::RawChecksum(part) = response else { panic!("{response:?}") };
            sum += Checksum { crc64: part.checksum, keys: part.total_kvs, bytes: part.total_bytes };
            Ok(route.end_key.to_vec())
        })?;
        Ok(sum)
    }

    pub(crate) fn delete_range(
        &mut self,
        cluster: &mut ModelCluster,
        start: &[u8],
        end: &[u8],
    ) -> Outcome<()> {
        self.walk(start, end, |client, at| {
            let (route, response) = client.send(cluster, at, false, |route, context| {
                let KeyRange { start_key, end_key } = range(at, lower_end(end, &route.end_key));
                let context = Some(context);
                RequestCmd::RawDeleteRange(RawDeleteRangeRequest {
                    context,
                    start_key,
                    end_key,
                    ..Default::default()
                })
            })?;
            assert_eq!(response, ResponseCmd::RawDeleteRange(Default::default()));
            Ok(route.end_key.to_vec())
        })
    }

    /// Calls `step` with each position in `[start, end)`. `step` returns the next position, or an
    /// empty key at the end of the key space.
    fn walk(
        &mut self,
        start: &[u8],
        end: &[u8],
        mut step: impl FnMut(&mut Self, &[u8]) -> Outcome<Key>,
    ) -> Outcome<()> {
        let mut at = start.to_vec();
        for _ in 0..1_000 {
            at = step(self, &at)?;
            if at.is_empty() || (!end.is_empty() && at.as_slice() >= end) {
                return Ok(());
            }
        }
        panic!("the operation makes no progress at {at:x?}")
    }

    /// Sends a request to the region of `key`, or of the keys just below it, and retries region
    /// errors.
    fn send(
        &mut self,
        cluster: &mut ModelCluster,
        key: &[u8],
        below: bool,
        request: impl Fn(&Region, Context) -> RequestCmd,
    ) -> Outcome<(Region, ResponseCmd)> {
        for _ in 0..ATTEMPTS {
            let Some(route) = self.locate(cluster, key, below)? else { continue };
            let command = request(
                &route,
                Context {
                    region_id: route.id,
                    region_epoch: route.region_epoch,
                    peer: Some(route.peers[0]),
                    api_version: if self.kind == ClientKind::RawV2 { 2 } else { 0 },
                    ..Default::default()
                },
            );
            let reported =
                quorate_store::core::request::route::connection_with_wrong_encoding(&command);
            self.hints.raw |= reported == Some(self.hints.connection);
            let mut response = cluster.serve(command);
            let error = match &mut response {
                ResponseCmd::Scan(it) => it.region_error.take(),
                ResponseCmd::RawScan(it) => it.region_error.take(),
                ResponseCmd::RawBatchScan(it) => it.region_error.take(),
                ResponseCmd::RawChecksum(it) => it.region_error.take(),
                ResponseCmd::RawDeleteRange(it) => it.region_error.take(),
                response => panic!("{response:?}"),
            };
            let Some(error) = error else { return Ok((route, response)) };
            self.cache.retain(|cached| cached.id != route.id);
            let current = error.epoch_not_match.unwrap_or_default().current_regions;
            let id = RouteTag::detach(route.id).0.0;
            let is_same = |it: &Region| it.id == id && it.region_epoch == route.region_epoch;
            cluster.refused += u64::from(current.iter().any(is_same));
            for region in current {
                let region = self.decode(region).expect("a store used the wrong key encoding");
                if self.language != Language::Rust {
                    self.insert(region);
                }
            }
        }
        Err("too many retries")
    }

    /// Returns a route, or `None` if the client has to retry.
    fn locate(
        &mut self,
        cluster: &ModelCluster,
        key: &[u8],
        below: bool,
    ) -> Outcome<Option<Region>> {
        let starts_before = |it: &&Region| it.start_key < *key || (!below && it.start_key == *key);
        let ends_after = |it: &&Region| {
            it.end_key.is_empty() || it.end_key > *key || (below && it.end_key == *key)
        };
        if let Some(cached) = self.cache.iter().rfind(starts_before).filter(ends_after) {
            return Ok(Some(cached.clone()));
        }
        let mut found = self.look_up(cluster, key, false)?;
        if below && found.as_ref().is_some_and(|it| it.start_key == *key) {
            found = self.look_up(cluster, key, true)?;
        }
        Ok(found.filter(|region| self.insert(region.clone())))
    }

    fn look_up(
        &mut self,
        cluster: &ModelCluster,
        key: &[u8],
        previous: bool,
    ) -> Outcome<Option<Region>> {
        let hints = match self.connection {
            Connection::Own | Connection::Mixed => self.hints,
            Connection::Relayed => EncodingHints::default(),
            Connection::Arbitrary => {
                let (raw, memcomparable, decodes) = self.rng.random();
                EncodingHints { raw, memcomparable, decodes_boundaries: decodes, ..self.hints }
            }
        };
        let request =
            GetRegionRequest { header: None, region_key: self.kind.routing_key(key).into() };
        let encoding = KeyEncoding::Guessed(hints).with_evidence(&request.region_key);
        self.hints = match encoding {
            KeyEncoding::Plain => EncodingHints { raw: true, ..hints },
            KeyEncoding::Guessed(hints) => hints,
        };
        let found = match previous {
            true => Lookup { request: Previous(request), encoding }.find_previous(&cluster.tree),
            false => Lookup { request, encoding }.find(&cluster.tree),
        };
        let Some(info) = found else { return Ok(None) };
        let mut region = Region::from(&info.region);
        if !self.keeps_tags {
            region.id = RouteTag::detach(region.id).0.0;
        }
        self.decode(region).map(Some)
    }

    /// Decodes the boundaries as clients do: bytes after a complete encoded key are ignored.
    fn decode(&self, region: Region) -> Outcome<Region> {
        let decode = |boundary: &Bytes| {
            if self.kind == ClientKind::RawV1 || boundary.is_empty() {
                return Ok(boundary.clone());
            }
            let key =
                (0..=boundary.len()).find_map(|end| memcomparable::decode(&boundary[..end]).ok());
            key.map(Bytes::from).ok_or("a boundary cannot be decoded")
        };
        Ok(Region {
            start_key: decode(&region.start_key)?,
            end_key: decode(&region.end_key)?,
            ..region
        })
    }

    /// Caches a route. Returns false if the cache refuses it.
    fn insert(&mut self, region: Region) -> bool {
        let is_go = self.language == Language::Go;
        let conflicts = |old: &Region| {
            let reaches = old.end_key.is_empty() || old.end_key > region.start_key;
            // The Go client only looks at routes that start inside the new one.
            let from_below = if is_go { old.start_key >= region.start_key } else { reaches };
            from_below && (region.end_key.is_empty() || old.start_key < region.end_key)
        };
        let version = |region: &Region| region.region_epoch.unwrap().version;
        if is_go && self.cache.iter().any(|old| conflicts(old) && version(old) > version(&region)) {
            return false;
        }
        self.cache.retain(|old| !conflicts(old));
        let at = self.cache.partition_point(|old| old.start_key < region.start_key);
        self.cache.insert(at, region);
        true
    }
}

fn range(start: &[u8], end: &[u8]) -> KeyRange {
    KeyRange { start_key: start.to_vec().into(), end_key: end.to_vec().into() }
}

fn scan_request(
    kind: ClientKind,
    context: Context,
    from: &[u8],
    to: &[u8],
    reverse: bool,
) -> RequestCmd {
    let KeyRange { start_key, end_key } = range(from, to);
    match kind {
        ClientKind::Transactional => RequestCmd::Scan(Box::new(ScanRequest {
            context: Some(TxnContext {
                region_id: context.region_id,
                region_epoch: context.region_epoch,
                peer: context.peer,
                ..TxnContext::default()
            }),
            start_key,
            end_key,
            limit: PAGE,
            reverse,
            version: READ_TS,
            ..Default::default()
        })),
        ClientKind::RawV1 | ClientKind::RawV2 => RequestCmd::RawScan(RawScanRequest {
            context: Some(context),
            start_key,
            end_key,
            limit: PAGE,
            reverse,
            ..Default::default()
        }),
    }
}

fn keys_of(response: ResponseCmd) -> Vec<Key> {
    let pairs = match response {
        ResponseCmd::Scan(it) => it.pairs,
        ResponseCmd::RawScan(it) => it.kvs,
        ResponseCmd::RawBatchScan(it) => it.kvs,
        response => panic!("{response:?}"),
    };
    assert!(pairs.iter().all(|pair| pair.error.is_none()), "{pairs:?}");
    pairs.into_iter().map(|pair| pair.key.to_vec()).collect()
}
