//! Evaluates a transaction in two steps, with no IO other than through a [`View`].
//!
//! [`Plan::new`] reads what decides the writes. [`Plan::respond`] runs after the commit, when the
//! revision is known, and only then reads the transaction's ranges. They decide nothing, so they
//! need not conflict with other writers, such as the other contenders for a lock.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use quorate_proto::KeyRange;

use super::{
    check::operations,
    range,
    view::{Change, Changes, Keys, Overlay, Page, Scan, View, pair_bytes},
};
use crate::{
    core::{
        error::{Error, Result},
        layout::span,
        limits::Reservation,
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
/// An estimate of the memory that one written key takes here and in the SDK, besides its copies.
const WRITE_BYTES: usize = 768;

/// The writes of a transaction, and what its response needs.
pub(super) struct Plan {
    pub(super) changes: Changes,
    branch: Branch,
    memory: Reservation,
}

/// The chosen branch of a transaction.
struct Branch {
    succeeded: bool,
    steps: Vec<Step>,
}

enum Step {
    Range(pb::RangeRequest),
    Historical(pb::RangeResponse),
    Put { key: Bytes, change: Change, previous: Option<pb::KeyValue> },
    Delete { deleted: Vec<pb::KeyValue>, returns_them: bool },
    Txn(Branch),
}

impl Plan {
    /// Evaluates a checked request. As in etcd, all comparisons see the data before any of its writes.
    pub(super) async fn new(
        txn: &pb::TxnRequest,
        view: &dyn View,
        memory: Reservation,
    ) -> Result<Self> {
        let mut planner =
            Planner { view, changes: Changes::new(), leases: BTreeSet::new(), memory };
        let branch = planner.branch(txn).await?;
        Ok(Self { changes: planner.changes, branch, memory: planner.memory })
    }

    /// Returns the written keys in the order of their operations.
    pub(super) fn write_order(&self) -> Vec<&Bytes> {
        let (mut keys, mut stack) = (Vec::new(), Vec::from_iter(self.branch.steps.iter().rev()));
        while let Some(step) = stack.pop() {
            match step {
                Step::Range(_) | Step::Historical(_) => {}
                Step::Put { key, .. } => keys.push(key),
                Step::Delete { deleted, .. } => keys.extend(deleted.iter().map(|pair| &pair.key)),
                Step::Txn(nested) => stack.extend(nested.steps.iter().rev()),
            }
        }
        keys
    }

    /// Returns the response. `keys` are those at `revision`, and any changes were committed at the
    /// next revision. The header has only the revision.
    pub(super) async fn respond(self, keys: &dyn Keys, revision: i64) -> Result<pb::TxnResponse> {
        drop(self.changes);
        let mut responder =
            Responder { keys, revision, changes: Changes::new(), memory: self.memory };
        let response = responder.branch(self.branch).await?;
        Ok(pb::TxnResponse { header: responder.header(), ..response })
    }
}

struct Planner<'a> {
    view: &'a dyn View,
    changes: Changes,
    /// Leases that are known to exist.
    leases: BTreeSet<i64>,
    memory: Reservation,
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
                let response = self.view.historical(range, &mut self.memory).await?;
                // A negative revision that passes etcd's check of compaction means the newest.
                Ok(match range.revision {
                    ..0 => Step::Range(range.clone()),
                    0.. => Step::Historical(response),
                })
            }
            Request::RequestPut(put) => self.put(put, stored).await,
            Request::RequestDeleteRange(delete) => self.delete(delete, stored).await,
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
        self.memory.grow(2 * record.value.len() + previous.as_ref().map_or(0, pair_bytes))?;
        let change = Change { old_lease, record: Some(record) };
        self.changes.insert(put.key.clone(), change.clone());
        Ok(Step::Put { key: put.key.clone(), change, previous })
    }

    async fn delete(
        &mut self,
        delete: &pb::DeleteRangeRequest,
        stored: Option<pb::KeyValue>,
    ) -> Result<Step> {
        let mut page = match delete.range_end.is_empty() {
            true => {
                Page { pairs: Vec::from_iter(self.with_changes(&delete.key, stored)), rest: None }
            }
            false => Page { pairs: Vec::new(), rest: span(&delete.key, &delete.range_end) },
        };
        let mut deleted = Vec::new();
        loop {
            for pair in page.pairs {
                let writes = if pair.lease == 0 { 1 } else { 2 };
                self.memory
                    .grow(pair_bytes(&pair) + writes * (WRITE_BYTES + 3 * pair.key.len()))?;
                record_deletion(&mut self.changes, &pair);
                deleted.push(pair);
            }
            let Some(rest) = page.rest else {
                return Ok(Step::Delete { deleted, returns_them: delete.prev_kv });
            };
            let keys = Overlay { base: self.view, changes: &self.changes, revision: PENDING };
            page = keys.page(rest, Scan::all(delete.prev_kv)).await?;
        }
    }

    fn with_changes(&self, key: &Bytes, stored: Option<pb::KeyValue>) -> Option<pb::KeyValue> {
        let Some(change) = self.changes.get(key) else { return stored };
        Some(change.record.clone()?.into_key_value(key.clone(), PENDING))
    }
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
    changes: Changes,
    memory: Reservation,
}

impl Responder<'_> {
    fn header(&self) -> Option<pb::ResponseHeader> {
        let revision = self.revision + i64::from(!self.changes.is_empty());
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
        let commit = self.revision + 1;
        Ok(match step {
            Step::Range(request) => {
                let keys = Overlay { base: self.keys, changes: &self.changes, revision: commit };
                let response = range::evaluate(&request, &keys, &mut self.memory).await?;
                Response::ResponseRange(pb::RangeResponse { header: self.header(), ..response })
            }
            Step::Historical(response) => {
                Response::ResponseRange(pb::RangeResponse { header: self.header(), ..response })
            }
            Step::Put { key, change, previous } => {
                self.changes.insert(key, change);
                Response::ResponsePut(pb::PutResponse { header: self.header(), prev_kv: previous })
            }
            Step::Delete { mut deleted, returns_them } => {
                for pair in &mut deleted {
                    record_deletion(&mut self.changes, pair);
                    // This replaces `PENDING` in a pair that the transaction has put.
                    pair.create_revision = pair.create_revision.min(commit);
                    pair.mod_revision = pair.mod_revision.min(commit);
                }
                Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header: self.header(),
                    deleted: deleted.len() as i64,
                    prev_kvs: if returns_them { deleted } else { Vec::new() },
                })
            }
            Step::Txn(nested) => Response::ResponseTxn(self.branch(nested).await?),
        })
    }
}
