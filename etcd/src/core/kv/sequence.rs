//! Evaluates consecutive transactions on one key in memory, so that one Raft command commits them.

use std::sync::Arc;

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, err, ok},
};
use quorate_client::MAX_SEQUENCE_VALUES;
use quorate_proto::KeyRange;

use super::{
    allowance::Allowance,
    check::{all_comparisons, visit_operations},
    list::Paged,
    plan::{PENDING, Plan},
    view::{Keys, Page, Scan, SharedKeys, View},
};
use crate::{
    core::{
        error::{Error, Result},
        limits::Budget,
        record::Record,
    },
    pb::{
        self,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
};

/// Maximum size of a sequence's values, unless it has only one.
const SEQUENCE_BYTES: usize = 1 << 20;

/// The state of one key, as a view for transactions that use nothing else.
#[derive(Clone)]
pub(super) struct OneKey(pub(super) Option<pb::KeyValue>);

/// The changes of a key's lease that a sequence may make.
#[derive(Clone, Copy, Debug)]
pub(super) enum LeaseChanges<'a> {
    /// It may detach the key, and attach it to the leases for which it has been announced.
    Allowed { announced: &'a [i64] },
    /// It is evaluated only to find the leases to announce.
    Any,
}

/// The leading requests of a queue that can be served together.
#[derive(Default)]
pub(super) struct Sequence {
    /// Their number, which is zero if the first request may not change the key's lease as it would.
    pub(super) requests: usize,
    /// The stored values of those that write. `None` deletes the key.
    pub(super) values: Vec<Option<Bytes>>,
    /// The leases to which it attaches the key, in order.
    pub(super) attached: Vec<i64>,
    /// The leases that the key has before or within the sequence, but not after it.
    pub(super) left_leases: Vec<i64>,
    /// Whether the evaluation or a response depends on the value that the key had before.
    pub(super) uses_value: bool,
}

impl OneKey {
    /// Evaluates requests in order, up to one that needs more than `lease_changes` or depends on
    /// the revision of an earlier one.
    pub(super) fn sequence<'a>(
        mut self,
        requests: impl IntoIterator<Item = &'a pb::TxnRequest>,
        lease_changes: LeaseChanges<'_>,
    ) -> Sequence {
        let stored_revision = self.0.as_ref().map_or(0, |pair| pair.mod_revision);
        let (mut sequence, mut bytes) = (Sequence::default(), 0);
        for request in requests {
            if !sequence.values.is_empty()
                && !all_comparisons(request, |it| is_decided(it, stored_revision))
            {
                break;
            }
            let plan = self.plan(request);
            sequence.uses_value |= sequence.values.is_empty()
                && (inspects_value(request) || plan.as_ref().is_ok_and(Plan::returns_values));
            let change = match plan {
                // Its net effect may not show the lease that one of its writes needs.
                Ok(plan) if plan.write_order().len() > 1 && names_lease(request) => break,
                Ok(mut plan) => plan.changes.pop_first(),
                // A missing lease may take precedence over this error.
                Err(_) if names_lease(request) => break,
                Err(_) => None,
            };
            if let Some((key, change)) = change {
                bytes += change.record.as_ref().map_or(0, |record| record.value.len());
                let is_full = sequence.values.len() == MAX_SEQUENCE_VALUES
                    || (bytes > SEQUENCE_BYTES && !sequence.values.is_empty());
                let created = change.record.as_ref().and_then(|record| record.create_revision);
                if is_full || created == Some(PENDING) {
                    break;
                }
                if let Some((old, new)) = change.lease_change() {
                    match lease_changes {
                        LeaseChanges::Allowed { announced }
                            if new == 0 || announced.contains(&new) => {}
                        LeaseChanges::Any => {}
                        LeaseChanges::Allowed { .. } => break,
                    }
                    if new != 0 && !sequence.attached.contains(&new) {
                        sequence.attached.push(new);
                    }
                    sequence.left_leases.retain(|lease| *lease != new);
                    sequence.left_leases.extend((old != 0).then_some(old));
                }
                sequence.values.push(change.record.as_ref().map(Record::encode));
                self.0 = change.record.map(|record| record.into_key_value(key, PENDING));
            }
            sequence.requests += 1;
        }
        sequence
    }

    /// Returns the response to a request that finds this state at `revision`, unless it would write.
    pub(super) fn read(
        &self,
        request: &pb::TxnRequest,
        revision: i64,
    ) -> Option<Result<Paged<pb::TxnResponse>>> {
        match self.plan(request) {
            Ok(plan) if plan.changes.is_empty() => Some(immediate(plan.respond(self, revision))),
            Ok(_) => None,
            Err(_) if names_lease(request) => None,
            Err(error) => Some(Err(error)),
        }
    }

    /// Returns a function that responds to the requests of a committed sequence, in order. `commits`
    /// has the revision of each value, and is not empty.
    pub(super) fn replay(
        mut self,
        commits: Vec<i64>,
    ) -> impl FnMut(&pb::TxnRequest) -> Result<Paged<pb::TxnResponse>> {
        let (mut revision, mut commits) = (commits[0] - 1, commits.into_iter());
        move |request| {
            let mut plan = self.plan(request)?;
            let Some((key, change)) = plan.changes.pop_first() else {
                return immediate(plan.respond(&self, revision));
            };
            revision = commits.next().expect("a sequence does not depend on its revisions");
            let response = immediate(plan.respond(&self, revision - 1));
            self.0 = change.record.map(|record| record.into_key_value(key, revision));
            response
        }
    }

    fn plan(&self, request: &pb::TxnRequest) -> Result<Plan> {
        // The plan only shares values that are already in memory.
        immediate(Plan::new(request, self, Allowance::new(&Budget::new(usize::MAX))))
    }
}

/// Returns true if a comparison has the same result for all revisions above the stored one.
pub(super) fn is_decided(compare: &pb::Compare, stored_revision: i64) -> bool {
    let Some(TargetUnion::ModRevision(operand) | TargetUnion::CreateRevision(operand)) =
        compare.target_union
    else {
        return true;
    };
    operand <= stored_revision
}

/// Returns true if any branch of a request has a put that meets `condition`.
fn any_put(request: &pb::TxnRequest, condition: fn(&pb::PutRequest) -> bool) -> bool {
    let mut is_found = false;
    visit_operations(request, &mut |it| {
        is_found |= matches!(it, Request::RequestPut(put) if condition(put));
    });
    is_found
}

pub(super) fn has_put(request: &pb::TxnRequest) -> bool {
    any_put(request, |_| true)
}

/// Returns true if any branch of a request compares the key's value or keeps it.
fn inspects_value(request: &pb::TxnRequest) -> bool {
    any_put(request, |put| put.ignore_value)
        || !all_comparisons(request, |it| it.target != CompareTarget::Value as i32)
}

fn names_lease(request: &pb::TxnRequest) -> bool {
    any_put(request, |put| put.lease != 0)
}

fn immediate<T>(evaluation: impl Future<Output = T>) -> T {
    evaluation.now_or_never().expect("an evaluation waits only for its view")
}

impl Keys for OneKey {
    fn page(&self, _: KeyRange, _: Scan) -> BoxFuture<'_, Result<Page>> {
        ok(Page { pairs: self.0.as_slice().to_vec(), rest: None }).boxed()
    }

    fn count(&self, _: KeyRange) -> BoxFuture<'_, Result<i64>> {
        ok(self.0.is_some().into()).boxed()
    }

    fn share(&self) -> SharedKeys {
        Arc::new(self.clone())
    }
}

impl View for OneKey {
    /// Presumes that it does. A sequence attaches its key only to a lease that is known to exist.
    fn has_lease(&self, _: i64) -> BoxFuture<'_, Result<bool>> {
        ok(true).boxed()
    }

    fn historical<'a>(&'a self, _: &'a pb::RangeRequest) -> BoxFuture<'a, Result<SharedKeys>> {
        err(Error::Compacted).boxed()
    }
}
