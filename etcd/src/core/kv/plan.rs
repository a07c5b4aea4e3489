//! Evaluates a transaction in two steps, with no IO other than through a [`View`].
//!
//! [`Plan::new`] reads what decides the writes. [`Plan::respond`] runs after the commit, when the
//! revision is known, and only then reads the transaction's ranges. They decide nothing, so they
//! need not conflict with other writers, such as the other contenders for a lock. The previous
//! values of a deleted range are read in the same way.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use quorate_proto::KeyRange;

use super::{
    allowance::Allowance,
    check::operations,
    list::{self, Paged, Tail, Tails},
    view::{Change, Changes, Edits, Keys, Overlay, Scan, View, pair_bytes},
};
use crate::{
    core::{
        error::{Error, Result},
        layout::span,
        record::Record,
    },
    pb::{
        self,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
};

/// Stands for the revision of a commit that has not happened yet.
pub(super) const PENDING: i64 = i64::MAX;
/// Maximum concurrent reads of one transaction.
const CONCURRENT_READS: usize = 16;
/// An estimate of the memory that a deleted key takes here and in the SDK, besides its copies.
const DELETION_BYTES: usize = 640;
/// The same for its entry in the index of a lease.
const INDEX_BYTES: usize = 256;
/// The memory of one change or cleared range in a copy of [`Edits`].
const EDIT_BYTES: usize = 256;

/// The writes of a transaction, and what its response needs.
pub(super) struct Plan {
    /// The keys that are written one by one, which excludes those of range deletions.
    pub(super) changes: Changes,
    /// If a range deletion has run out of memory, the first key that it spares.
    pub(super) rest: Option<Bytes>,
    branch: Branch,
    memory: Allowance,
    /// The part of `memory` that range deletions hold until the commit.
    deletion_bytes: usize,
}

/// The chosen branch of a transaction.
struct Branch {
    succeeded: bool,
    steps: Vec<Step>,
}

enum Step {
    Range(pb::RangeRequest),
    Historical(pb::RangeResponse, Option<Tail>),
    Put {
        key: Bytes,
        change: Change,
        previous: Option<pb::KeyValue>,
    },
    Delete {
        deleted: Option<pb::KeyValue>,
        returns_it: bool,
    },
    /// A range deletion that has found these keys with these leases.
    Clear {
        range: KeyRange,
        keys: Vec<(Bytes, i64)>,
        returns_them: bool,
    },
    Txn(Branch),
}

impl Plan {
    /// Evaluates a checked request. As in etcd, all comparisons see the data before any of its writes.
    pub(super) async fn new(
        txn: &pb::TxnRequest,
        view: &dyn View,
        memory: Allowance,
    ) -> Result<Self> {
        let (edits, leases) = (Edits::default(), BTreeSet::new());
        let mut planner = Planner { view, edits, leases, memory, rest: None, deletion_bytes: 0 };
        let branch = planner.branch(txn).await?;
        let Planner { edits, memory, rest, deletion_bytes, .. } = planner;
        Ok(Self { changes: edits.changes, rest, branch, memory, deletion_bytes })
    }

    /// Returns the net effect on each written key.
    pub(super) fn writes(&self) -> impl Iterator<Item = (&Bytes, Change)> {
        let cleared = self.steps().flat_map(|step| match step {
            Step::Clear { keys, .. } => &keys[..],
            Step::Range(_)
            | Step::Historical(..)
            | Step::Put { .. }
            | Step::Delete { .. }
            | Step::Txn(_) => &[],
        });
        let cleared = cleared.filter(|(key, _)| !self.changes.contains_key(key));
        let cleared =
            cleared.map(|(key, lease)| (key, Change { old_lease: Some(*lease), record: None }));
        cleared.chain(self.changes.iter().map(|(key, change)| (key, change.clone())))
    }

    /// Returns the written keys in the order of their operations.
    pub(super) fn write_order(&self) -> Vec<&Bytes> {
        let mut order = Vec::new();
        for step in self.steps() {
            match step {
                Step::Range(_) | Step::Historical(..) | Step::Txn(_) => {}
                Step::Put { key, .. } => order.push(key),
                Step::Delete { deleted, .. } => order.extend(deleted.iter().map(|pair| &pair.key)),
                Step::Clear { keys, .. } => order.extend(keys.iter().map(|(key, _)| key)),
            }
        }
        order
    }

    /// Returns true if the response may contain a value that the transaction has not written.
    pub(super) fn returns_values(&self) -> bool {
        self.steps().any(|step| match step {
            Step::Range(_) | Step::Historical(..) => true,
            Step::Put { previous, .. } => previous.is_some(),
            Step::Delete { returns_it: returns, .. }
            | Step::Clear { returns_them: returns, .. } => *returns,
            Step::Txn(_) => false,
        })
    }

    /// Returns the pairs of single keys that the response may report as replaced or deleted.
    pub(super) fn replaced_pairs(&mut self) -> Vec<&mut pb::KeyValue> {
        let (mut stack, mut pairs) = (Vec::from_iter(&mut self.branch.steps), Vec::new());
        while let Some(step) = stack.pop() {
            match step {
                Step::Put { previous: pair, .. } | Step::Delete { deleted: pair, .. } => {
                    pairs.extend(pair)
                }
                Step::Txn(nested) => stack.extend(&mut nested.steps),
                Step::Range(_) | Step::Historical(..) | Step::Clear { .. } => {}
            }
        }
        pairs
    }

    /// Returns the response. `keys` are those at `revision`, and any changes were committed at the
    /// next revision. The header has only the revision.
    pub(super) async fn respond(
        mut self,
        keys: &dyn Keys,
        revision: i64,
    ) -> Result<Paged<pb::TxnResponse>> {
        drop(self.changes);
        self.memory.release(self.deletion_bytes);
        let (edits, tails) = (Edits::default(), Tails::new());
        let mut responder =
            Responder { keys, revision, edits, memory: self.memory, tails, lists: 0 };
        let response = responder.branch(self.branch).await?;
        Ok(Paged {
            response: pb::TxnResponse { header: responder.header(), ..response },
            tails: responder.tails,
            has_written: !responder.edits.is_empty(),
            memory: responder.memory.into_reservation(),
        })
    }

    /// Returns the steps of all levels, in order.
    fn steps(&self) -> impl Iterator<Item = &Step> {
        let mut stack = Vec::from_iter(self.branch.steps.iter().rev());
        std::iter::from_fn(move || {
            let step = stack.pop()?;
            if let Step::Txn(nested) = step {
                stack.extend(nested.steps.iter().rev());
            }
            Some(step)
        })
    }
}

struct Planner<'a> {
    view: &'a dyn View,
    edits: Edits,
    /// Leases that are known to exist.
    leases: BTreeSet<i64>,
    memory: Allowance,
    rest: Option<Bytes>,
    deletion_bytes: usize,
}

impl Planner<'_> {
    fn branch<'a>(&'a mut self, txn: &'a pb::TxnRequest) -> BoxFuture<'a, Result<Branch>> {
        Box::pin(async move {
            let (view, mut succeeded) = (self.view, true);
            for chunk in txn.compare.chunks(CONCURRENT_READS) {
                let results = try_join_all(chunk.iter().map(|it| holds(it, view)));
                succeeded = succeeded && !results.await?.contains(&false);
            }
            let chosen = if succeeded { &txn.success } else { &txn.failure };
            let mut steps = Vec::with_capacity(chosen.len());
            for chunk in chosen.chunks(CONCURRENT_READS) {
                let reads = try_join_all(operations(chunk).map(|it| written_pair(it, view)));
                let pairs = reads.await?;
                for (operation, stored) in operations(chunk).zip(pairs) {
                    steps.push(self.step(operation, stored).await?);
                }
            }
            Ok(Branch { succeeded, steps })
        })
    }

    async fn step(&mut self, operation: &Request, stored: Option<pb::KeyValue>) -> Result<Step> {
        match operation {
            Request::RequestRange(range) if range.revision == 0 => Ok(Step::Range(range.clone())),
            Request::RequestRange(range) => {
                let keys = self.view.historical(range).await?;
                // A negative revision that passes etcd's check of compaction means the newest.
                if range.revision < 0 {
                    return Ok(Step::Range(range.clone()));
                }
                let (response, tail) = list::evaluate(range, &*keys, &mut self.memory).await?;
                Ok(Step::Historical(response, tail))
            }
            Request::RequestPut(put) => self.put(put, stored).await,
            Request::RequestDeleteRange(it) if it.range_end.is_empty() => self.delete(it, stored),
            Request::RequestDeleteRange(it) => self.clear(it).await,
            Request::RequestTxn(nested) => self.branch(nested).await.map(Step::Txn),
        }
    }

    async fn put(&mut self, put: &pb::PutRequest, stored: Option<pb::KeyValue>) -> Result<Step> {
        let old_lease = stored.as_ref().map(|pair| pair.lease);
        // A revocation deletes the lease and its keys together, so a stored key proves its lease.
        let is_attaching = put.lease != 0 && old_lease != Some(put.lease);
        if is_attaching && self.leases.insert(put.lease) && !self.view.has_lease(put.lease).await? {
            return Err(Error::LeaseNotFound);
        }
        let previous = self.with_changes(&put.key, stored);
        let existing = || previous.as_ref().ok_or(Error::KeyNotFound);
        let record = Record {
            value: if put.ignore_value { &existing()?.value } else { &put.value }.clone(),
            lease: if put.ignore_lease { existing()?.lease } else { put.lease },
            version: previous.as_ref().map_or(1, |pair| pair.version.saturating_add(1)),
            create_revision: previous.as_ref().map(|pair| pair.create_revision),
            mod_revision: None,
        };
        let previous = previous.filter(|_| put.prev_kv);
        self.memory.require(2 * record.value.len() + previous.as_ref().map_or(0, pair_bytes))?;
        let change = Change { old_lease, record: Some(record) };
        self.edits.changes.insert(put.key.clone(), change.clone());
        Ok(Step::Put { key: put.key.clone(), change, previous })
    }

    fn delete(
        &mut self,
        delete: &pb::DeleteRangeRequest,
        stored: Option<pb::KeyValue>,
    ) -> Result<Step> {
        let deleted = self.with_changes(&delete.key, stored);
        if let Some(pair) = &deleted {
            self.memory.require(pair.value.len() + deletion_bytes(pair))?;
            record_deletion(&mut self.edits.changes, pair);
        }
        Ok(Step::Delete { deleted, returns_it: delete.prev_kv })
    }

    /// Plans the deletion of a range, or of as many of its first keys as the memory allows.
    async fn clear(&mut self, delete: &pb::DeleteRangeRequest) -> Result<Step> {
        let nothing = Step::Delete { deleted: None, returns_it: false };
        let Some(mut range) = span(&delete.key, &delete.range_end) else { return Ok(nothing) };
        let (mut unread, mut keys) = (Some(range.clone()), Vec::new());
        let view = Overlay { base: self.view, edits: &self.edits, revision: PENDING };
        while let Some(part) = unread.filter(|_| self.rest.is_none()) {
            let page = view.page(part, Scan::all(false)).await?;
            for pair in page.pairs {
                if !self.memory.hold_deletion(deletion_bytes(&pair)) {
                    (range.end, self.rest) = (pair.key.clone(), Some(pair.key));
                    break;
                }
                self.deletion_bytes += deletion_bytes(&pair);
                keys.push((pair.key, pair.lease));
            }
            unread = page.rest;
        }
        if keys.is_empty() {
            return Ok(nothing);
        }
        self.edits.clear(range.clone());
        Ok(Step::Clear { range, keys, returns_them: delete.prev_kv })
    }

    fn with_changes(&self, key: &Bytes, stored: Option<pb::KeyValue>) -> Option<pb::KeyValue> {
        let Some(change) = self.edits.changes.get(key) else {
            return stored.filter(|_| !self.edits.is_cleared(key));
        };
        Some(change.record.clone()?.into_key_value(key.clone(), PENDING))
    }
}

fn deletion_bytes(pair: &pb::KeyValue) -> usize {
    let copies = 4 * pair.key.len();
    DELETION_BYTES + copies + if pair.lease == 0 { 0 } else { INDEX_BYTES + copies }
}

fn record_deletion(changes: &mut Changes, pair: &pb::KeyValue) {
    let first_change = Change { old_lease: Some(pair.lease), record: None };
    changes.entry(pair.key.clone()).or_insert(first_change).record = None;
}

/// Reads the key of an operation that writes exactly one.
async fn written_pair(operation: &Request, view: &dyn View) -> Result<Option<pb::KeyValue>> {
    let (key, with_value) = match operation {
        Request::RequestPut(it) => (&it.key, it.prev_kv || it.ignore_value),
        Request::RequestDeleteRange(it) if it.range_end.is_empty() => (&it.key, it.prev_kv),
        Request::RequestDeleteRange(_) | Request::RequestRange(_) | Request::RequestTxn(_) => {
            return Ok(None);
        }
    };
    Ok(view.page(KeyRange::inclusive(key.clone(), key), Scan::all(with_value)).await?.pairs.pop())
}

/// Returns true if all pairs in the comparison's range satisfy it. An empty range compares like one
/// pair of zeros, but has no value to compare.
async fn holds(compare: &pb::Compare, view: &dyn View) -> Result<bool> {
    let is_of_value = compare.target == CompareTarget::Value as i32;
    let (mut rest, mut is_empty) = (span(&compare.key, &compare.range_end), true);
    while let Some(range) = rest {
        let page = view.page(range, Scan::all(is_of_value)).await?;
        if !page.pairs.iter().all(|pair| satisfies(pair, compare)) {
            return Ok(false);
        }
        is_empty &= page.pairs.is_empty();
        rest = page.rest;
    }
    Ok(!is_empty || (!is_of_value && satisfies(&pb::KeyValue::default(), compare)))
}

/// As in etcd, an operand of another target counts as zero, an unknown target as equal, and an
/// unknown operator as true.
fn satisfies(pair: &pb::KeyValue, compare: &pb::Compare) -> bool {
    let mut operand = pb::KeyValue::default();
    match compare.target_union.clone() {
        Some(TargetUnion::Version(it)) => operand.version = it,
        Some(TargetUnion::CreateRevision(it)) => operand.create_revision = it,
        Some(TargetUnion::ModRevision(it)) => operand.mod_revision = it,
        Some(TargetUnion::Value(it)) => operand.value = it,
        Some(TargetUnion::Lease(it)) => operand.lease = it,
        None => {}
    }
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => pair.version.cmp(&operand.version),
        Ok(CompareTarget::Create) => pair.create_revision.cmp(&operand.create_revision),
        Ok(CompareTarget::Mod) => pair.mod_revision.cmp(&operand.mod_revision),
        Ok(CompareTarget::Value) => pair.value.cmp(&operand.value),
        Ok(CompareTarget::Lease) => pair.lease.cmp(&operand.lease),
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

/// Replays the steps, so that each range sees exactly the writes before it.
struct Responder<'a> {
    keys: &'a dyn Keys,
    revision: i64,
    edits: Edits,
    memory: Allowance,
    tails: Tails,
    /// The number of ranges and deletions so far.
    lists: usize,
}

impl Responder<'_> {
    fn header(&self) -> Option<pb::ResponseHeader> {
        let revision = self.revision + i64::from(!self.edits.is_empty());
        Some(pb::ResponseHeader { revision, ..Default::default() })
    }

    fn branch(&mut self, branch: Branch) -> BoxFuture<'_, Result<pb::TxnResponse>> {
        Box::pin(async move {
            let mut responses = Vec::with_capacity(branch.steps.len());
            for step in branch.steps {
                responses.push(pb::ResponseOp { response: Some(self.step(step).await?) });
            }
            let header = Some(pb::ResponseHeader::default());
            Ok(pb::TxnResponse { header, succeeded: branch.succeeded, responses })
        })
    }

    async fn step(&mut self, step: Step) -> Result<Response> {
        let (position, commit) = (self.lists, self.revision + 1);
        self.lists += usize::from(!matches!(step, Step::Put { .. } | Step::Txn(_)));
        Ok(match step {
            Step::Range(request) => {
                let response = self.range(&request, position).await?;
                Response::ResponseRange(pb::RangeResponse { header: self.header(), ..response })
            }
            Step::Historical(response, tail) => {
                self.tails.extend(tail.map(|tail| (position, tail)));
                Response::ResponseRange(pb::RangeResponse { header: self.header(), ..response })
            }
            Step::Put { key, change, previous } => {
                self.edits.changes.insert(key, change);
                Response::ResponsePut(pb::PutResponse { header: self.header(), prev_kv: previous })
            }
            Step::Delete { mut deleted, returns_it } => {
                if let Some(pair) = &mut deleted {
                    record_deletion(&mut self.edits.changes, pair);
                    // This replaces `PENDING` in a pair that the transaction has put.
                    pair.create_revision = pair.create_revision.min(commit);
                    pair.mod_revision = pair.mod_revision.min(commit);
                }
                Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header: self.header(),
                    deleted: deleted.is_some().into(),
                    prev_kvs: Vec::from_iter(deleted.filter(|_| returns_it)),
                })
            }
            Step::Clear { range, keys, returns_them } => {
                let (deleted, mut prev_kvs) = (keys.len() as i64, Vec::new());
                drop(keys);
                if returns_them {
                    let range_end =
                        if range.end.is_empty() { "\0".into() } else { range.end.clone() };
                    let all = pb::RangeRequest {
                        key: range.start.clone(),
                        range_end,
                        ..Default::default()
                    };
                    prev_kvs = self.range(&all, position).await?.kvs;
                }
                self.edits.clear(range);
                let header = self.header();
                Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, deleted, prev_kvs })
            }
            Step::Txn(nested) => Response::ResponseTxn(self.branch(nested).await?),
        })
    }

    async fn range(
        &mut self,
        request: &pb::RangeRequest,
        position: usize,
    ) -> Result<pb::RangeResponse> {
        let keys = Overlay { base: self.keys, edits: &self.edits, revision: self.revision + 1 };
        let (response, tail) = list::evaluate(request, &keys, &mut self.memory).await?;
        if let Some(tail) = tail {
            if !self.edits.is_empty() {
                let Edits { changes, cleared } = &self.edits;
                self.memory.require(EDIT_BYTES * (changes.len() + cleared.len()))?;
            }
            self.tails.insert(position, tail);
        }
        Ok(response)
    }
}
