//! Evaluates a transaction as a link of a chain on one shared key (`docs/design/etcd.md#chains`).
//!
//! The transaction reads its other keys once. It is then evaluated in memory, as often as the
//! presumed state of the shared key changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, err},
};
use parking_lot::Mutex;
use quorate_client::Secondary;
use quorate_proto::KeyRange;

use super::{
    allowance::Allowance,
    check::all_comparisons,
    plan::{PENDING, Plan},
    sequence::is_decided,
    stored::mutations,
    view::{Keys, Page, Scan, SharedKeys, View, pair_bytes},
};
use crate::{
    core::{
        error::{Error, Result},
        layout,
        limits::Budget,
        record::Record,
    },
    pb,
};

/// Stands for the revision of the previous link.
pub(super) const PREVIOUS: i64 = PENDING - 1;
/// The error of a transaction that must run alone, because its reads cannot be locked or kept.
pub(super) const RUNS_ALONE: Error = Error::TooManyRequests;
/// The ordinals that each link has for its order markers. Equal markers would conflict.
const RUNS_PER_LINK: u16 = 256;

/// What a transaction has read besides the shared key.
pub(super) struct Reads {
    shared_key: Bytes,
    /// The transaction's number within its chain.
    number: u8,
    /// The pairs, by their key and whether they have their value.
    pairs: Mutex<BTreeMap<(Bytes, bool), Vec<pb::KeyValue>>>,
    leases: Mutex<BTreeMap<i64, bool>>,
    memory: Mutex<Allowance>,
}

/// A transaction's effect, given one state of the shared key.
pub(super) struct Link {
    pub(super) plan: Plan,
    /// The shared key's new record, or `None` for a deletion.
    pub(super) record: Option<Record>,
    /// All other stored keys that it writes or depends on.
    pub(super) secondaries: BTreeMap<Bytes, Secondary>,
}

impl Reads {
    pub(super) fn new(shared_key: Bytes, number: u8, budget: &Budget) -> Self {
        let (pairs, leases) = Default::default();
        Self { shared_key, number, pairs, leases, memory: Allowance::new(budget).into() }
    }

    /// Evaluates the request. What it has not read before comes from `source`.
    pub(super) async fn plan(
        &self,
        request: &pb::TxnRequest,
        shared: Option<&pb::KeyValue>,
        source: Option<&dyn View>,
    ) -> Result<Plan> {
        let memory = Allowance::new(&self.memory.lock().budget);
        Plan::new(request, &Recording { reads: self, shared, source }, memory).await
    }

    /// Evaluates the request again. Returns `None` unless it then writes the shared key, and needs
    /// no further reads.
    pub(super) fn link(
        &self,
        request: &pb::TxnRequest,
        shared: Option<&pb::KeyValue>,
    ) -> Option<Link> {
        let plan = self.plan(request, shared, None).now_or_never()?.ok()?;
        let record = plan.changes.get(&self.shared_key)?.record.clone();
        if plan.write_order().len() > usize::from(RUNS_PER_LINK) {
            return None;
        }
        let (pairs, leases) = (self.pairs.lock(), self.leases.lock());
        let read = pairs.keys().map(|(key, _)| layout::data_key(key));
        let read = read.chain(leases.keys().copied().map(layout::grant_key));
        let mut secondaries = BTreeMap::from_iter(read.map(|key| (key, Secondary::Lock)));
        for (key, value) in mutations(&plan, u16::from(self.number) * RUNS_PER_LINK) {
            secondaries.insert(key, value.map_or(Secondary::Delete, Secondary::Put));
        }
        secondaries.remove(&layout::data_key(&self.shared_key));
        Some(Link { plan, record, secondaries })
    }
}

impl Link {
    /// Returns the state of the shared key for the next link.
    pub(super) fn result(&self, shared_key: &Bytes) -> Option<pb::KeyValue> {
        Some(self.record.clone()?.into_key_value(shared_key.clone(), PREVIOUS))
    }

    /// Returns the record on whose presence `next` may commit, without knowing this link's revision.
    ///
    /// A record with a creation revision and a version occurs only once in the history of a key, and
    /// after the stored version from which it follows.
    pub(super) fn condition_for(
        &self,
        next: &pb::TxnRequest,
        stored: &pb::KeyValue,
    ) -> Option<&Record> {
        let is_independent =
            all_comparisons(next, |it| it.key != stored.key || is_decided(it, stored.mod_revision));
        self.record.as_ref().filter(|record| is_independent && record.create_revision.is_some())
    }
}

/// A view of single keys and leases that remembers them.
struct Recording<'a> {
    reads: &'a Reads,
    shared: Option<&'a pb::KeyValue>,
    source: Option<&'a dyn View>,
}

impl Keys for Recording<'_> {
    fn page(&self, range: KeyRange, scan: Scan) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move {
            if range.end.strip_suffix(&[0]) != Some(&range.start) {
                return Err(RUNS_ALONE);
            }
            if range.start == self.reads.shared_key {
                return Ok(Page { pairs: Vec::from_iter(self.shared.cloned()), rest: None });
            }
            let read = (range.start.clone(), scan.with_values);
            if let Some(pairs) = self.reads.pairs.lock().get(&read).cloned() {
                return Ok(Page { pairs, rest: None });
            }
            let Page { pairs, .. } = self.source.ok_or(RUNS_ALONE)?.page(range, scan).await?;
            if !self.reads.memory.lock().hold(pairs.iter().map(pair_bytes).sum()) {
                return Err(RUNS_ALONE);
            }
            self.reads.pairs.lock().insert(read, pairs.clone());
            Ok(Page { pairs, rest: None })
        })
    }

    fn count(&self, _: KeyRange) -> BoxFuture<'_, Result<i64>> {
        err(RUNS_ALONE).boxed()
    }

    fn share(&self) -> SharedKeys {
        unreachable!("a plan lists only historical keys")
    }
}

impl View for Recording<'_> {
    fn has_lease(&self, lease: i64) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            if let Some(exists) = self.reads.leases.lock().get(&lease).copied() {
                return Ok(exists);
            }
            let exists = self.source.ok_or(RUNS_ALONE)?.has_lease(lease).await?;
            self.reads.leases.lock().insert(lease, exists);
            Ok(exists)
        })
    }

    fn historical<'a>(&'a self, _: &'a pb::RangeRequest) -> BoxFuture<'a, Result<SharedKeys>> {
        err(RUNS_ALONE).boxed()
    }
}
