//! Evaluates the options of a range, in pages and in bounded memory.
//!
//! Key order needs one scan. Any other order is produced in batches: each scans the range for the
//! next pairs that fit in memory, if necessary without their values, which are then read by key.

use std::{cmp::Ordering, collections::VecDeque};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use quorate_proto::KeyRange;

use super::{
    allowance::share,
    view::{FILTERED_PAGE, Keys, Scan, pair_bytes},
};
use crate::{
    core::{
        error::{Error, Result},
        layout::span,
        limits::{Budget, Reservation},
    },
    pb::{
        self,
        range_request::{SortOrder, SortTarget},
    },
};

/// The size at which a page ends. Its last pair may exceed that.
pub const PAGE_BYTES: usize = 1 << 20;
/// Maximum concurrent reads of the values of one page.
const CONCURRENT_READS: usize = 32;

/// A position in the response to a range. All calls must pass the same immutable keys.
pub(super) struct Cursor {
    request: pb::RangeRequest,
    /// The scan in progress or, in another order than by key, the last one.
    scanner: Scanner,
    batch: Option<Box<Batch>>,
    /// The number of pairs that the limit still allows.
    left: usize,
    more: bool,
}

/// Reads the pairs that pass the filters, in key order.
struct Scanner {
    rest: Option<KeyRange>,
    wanted: usize,
    /// The keys before `rest`, including those that the filters rejected.
    count: i64,
}

/// The next pairs in an order other than by key.
struct Batch {
    entries: VecDeque<Entry>,
    /// The first pair of the next batch, if one is known to follow.
    next: Option<pb::KeyValue>,
    is_last: bool,
    budget: Budget,
    memory: Reservation,
}

struct Entry {
    pair: pb::KeyValue,
    /// The length of the value, if it was dropped.
    omitted: usize,
}

impl Cursor {
    pub(super) fn new(request: &pb::RangeRequest, budget: &Budget) -> Self {
        let is_sorted = request.sort_target() != SortTarget::Key && !request.count_only;
        let batch = is_sorted.then(|| {
            let (budget, memory) = (budget.clone(), budget.reservation());
            Box::new(Batch { entries: VecDeque::new(), next: None, is_last: false, budget, memory })
        });
        let (scanner, left) = (Scanner::new(request), limit(request));
        Self { request: request.clone(), scanner, batch, left, more: false }
    }

    pub(super) fn is_done(&self) -> bool {
        match &self.batch {
            Some(batch) => self.more || (batch.is_last && batch.entries.is_empty()),
            None => self.scanner.is_done(),
        }
    }

    /// Returns the next page, which aims at `max_pairs` and may be empty. The cursor is not done.
    pub(super) async fn next(
        &mut self,
        keys: &dyn Keys,
        max_pairs: usize,
    ) -> Result<Vec<pb::KeyValue>> {
        let Self { request, scanner, left, more, .. } = self;
        let mut pairs = match &mut self.batch {
            None => scanner.next(request, keys, max_pairs).await?,
            Some(batch) => {
                if batch.entries.is_empty() {
                    *scanner = batch.fill(request, keys, left.saturating_add(1)).boxed().await?;
                }
                let pairs = batch.take(keys, max_pairs.min(*left)).boxed().await?;
                *more = pairs.len() == *left && !(batch.is_last && batch.entries.is_empty());
                pairs
            }
        };
        *more |= pairs.len() > *left;
        pairs.truncate(*left);
        *left -= pairs.len();
        for pair in pairs.iter_mut().filter(|_| request.keys_only) {
            pair.value = Bytes::new();
            // Unless it sorts by value, etcd answers from its index, which has no leases.
            pair.lease = if needs_values(request) { pair.lease } else { 0 };
        }
        Ok(pairs)
    }

    /// Returns the response without its header and its pairs. The cursor is done.
    pub(super) async fn finish(self, keys: &dyn Keys) -> Result<pb::RangeResponse> {
        let Scanner { rest, mut count, .. } = self.scanner;
        if let Some(rest) = rest {
            count += keys.count(rest).await?;
        }
        Ok(pb::RangeResponse { header: None, kvs: Vec::new(), more: self.more, count })
    }
}

impl Scanner {
    fn new(request: &pb::RangeRequest) -> Self {
        // Given a target without an order, etcd sorts only the first pairs by key.
        let stops_early = request.sort_target() == SortTarget::Key
            || (request.sort_order() == SortOrder::None && !is_filtered(request));
        let wanted = match (request.count_only, stops_early) {
            (true, _) => 0,
            // One further pair shows whether there are more.
            (false, true) => limit(request).saturating_add(1),
            (false, false) => usize::MAX,
        };
        Self { rest: span(&request.key, &request.range_end), wanted, count: 0 }
    }

    fn is_done(&self) -> bool {
        self.rest.is_none() || self.wanted == 0
    }

    async fn next(
        &mut self,
        request: &pb::RangeRequest,
        keys: &dyn Keys,
        max_pairs: usize,
    ) -> Result<Vec<pb::KeyValue>> {
        let Some(range) = self.rest.take() else { return Ok(Vec::new()) };
        let room = self.wanted.min(max_pairs);
        let scan = Scan {
            limit: if is_filtered(request) { room.max(FILTERED_PAGE) } else { room },
            reverse: request.sort_target() == SortTarget::Key
                && request.sort_order() == SortOrder::Descend,
            with_values: needs_values(request),
        };
        let page = keys.page(range, scan).await?;
        let mut pairs = page.pairs;
        (self.rest, self.count) = (page.rest, self.count + pairs.len() as i64);
        pairs.retain(|pair| passes(request, pair));
        pairs.truncate(self.wanted);
        self.wanted -= pairs.len();
        Ok(pairs)
    }
}

impl Batch {
    /// Selects up to `wanted` pairs, and at least one if any is left. Returns the finished scan.
    async fn fill(
        &mut self,
        request: &pb::RangeRequest,
        keys: &dyn Keys,
        wanted: usize,
    ) -> Result<Scanner> {
        let (first, mut scanner) = (self.next.take(), Scanner::new(request));
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let sort = |entries: &mut [Entry]| entries.sort_by(|a, b| order(request, &a.pair, &b.pair));
        let size = |entries: &[Entry]| entries.iter().map(|it| pair_bytes(&it.pair)).sum();
        while !scanner.is_done() {
            for pair in scanner.next(request, keys, usize::MAX).await? {
                if first.as_ref().is_none_or(|first| order(request, &pair, first).is_ge())
                    && self.next.as_ref().is_none_or(|next| order(request, &pair, next).is_lt())
                {
                    bytes += pair_bytes(&pair);
                    entries.push(Entry { pair, omitted: 0 });
                }
            }
            if entries.len() / 2 >= wanted {
                sort(&mut entries);
                entries.truncate(wanted);
                bytes = size(&entries);
            }
            let room = share(&self.budget, self.memory.amount());
            if bytes > room && request.sort_target() != SortTarget::Value {
                for entry in &mut entries {
                    entry.omitted += std::mem::take(&mut entry.pair.value).len();
                }
                bytes = size(&entries);
            }
            if bytes > room {
                sort(&mut entries);
                while bytes > room / 4 * 3 && entries.len() > 1 {
                    self.next = entries.pop().map(|entry| entry.pair);
                    bytes -= self.next.as_ref().map_or(0, pair_bytes);
                }
            }
            self.memory.set(bytes);
        }
        sort(&mut entries);
        (self.entries, self.is_last) = (entries.into(), self.next.is_none());
        Ok(scanner)
    }

    /// Removes a page from the batch, and reads the values that it lacks.
    async fn take(&mut self, keys: &dyn Keys, max_pairs: usize) -> Result<Vec<pb::KeyValue>> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        while page.len() < max_pairs
            && bytes < PAGE_BYTES
            && let Some(entry) = self.entries.pop_front()
        {
            bytes += pair_bytes(&entry.pair) + entry.omitted;
            self.memory.set(self.memory.amount() - pair_bytes(&entry.pair));
            page.push(entry);
        }
        let complete = |Entry { pair, omitted }| async move {
            if omitted == 0 {
                return Ok(pair);
            }
            let range = KeyRange::inclusive(pair.key.clone(), &pair.key);
            keys.page(range, Scan::all(true)).await?.pairs.pop().ok_or_else(snapshot_changed)
        };
        stream::iter(page).map(complete).buffered(CONCURRENT_READS).try_collect().await
    }
}

/// Returns the error of a list whose second read differs from its first, as after a restore.
pub(super) fn snapshot_changed() -> Error {
    Error::Timeout("a snapshot changed while it was listed".to_owned())
}

pub(super) fn is_filtered(request: &pb::RangeRequest) -> bool {
    filters(request) != [(0, 0); 2]
}

fn limit(request: &pb::RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX)
}

fn needs_values(request: &pb::RangeRequest) -> bool {
    !request.keys_only || request.sort_target() == SortTarget::Value
}

/// Returns the bounds of the creation and the modification revision. Zero is no bound.
fn filters(request: &pb::RangeRequest) -> [(i64, i64); 2] {
    [
        (request.min_create_revision, request.max_create_revision),
        (request.min_mod_revision, request.max_mod_revision),
    ]
}

fn passes(request: &pb::RangeRequest, pair: &pb::KeyValue) -> bool {
    let mut checks = filters(request).into_iter().zip([pair.create_revision, pair.mod_revision]);
    checks.all(|((min, max), revision)| revision >= min && (max == 0 || revision <= max))
}

/// Compares by the request's target. Ties are in ascending key order.
fn order(request: &pb::RangeRequest, a: &pb::KeyValue, b: &pb::KeyValue) -> Ordering {
    let order = match request.sort_target() {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    let order = if request.sort_order() == SortOrder::Descend { order.reverse() } else { order };
    order.then_with(|| a.key.cmp(&b.key))
}
