//! Evaluates consecutive transactions on one key in memory, so that one Raft command commits them.

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, err, ok},
};
use quorate_client::MAX_SEQUENCE_VALUES;
use quorate_proto::KeyRange;

use super::{
    check::all_comparisons,
    plan::{PENDING, Plan},
    view::{Keys, Page, Scan, View},
};
use crate::{
    core::{
        error::{Error, Result},
        limits::{Budget, Reservation},
        record::Record,
    },
    pb::{self, compare::TargetUnion},
};

/// A sequence ends once its values have this size.
const SEQUENCE_BYTES: usize = 1 << 20;

/// The state of one key, as a view for transactions that use nothing else.
#[derive(Clone)]
pub(super) struct OneKey(pub(super) Option<pb::KeyValue>);

/// The leading requests of a queue that can be served together.
pub(super) struct Sequence {
    /// Their number, which is zero if the first request changes the key's lease.
    pub(super) requests: usize,
    /// The stored values of those that write. `None` deletes the key.
    pub(super) values: Vec<Option<Bytes>>,
}

impl OneKey {
    /// Evaluates requests in order, up to one that changes the lease or depends on the revision of
    /// an earlier one.
    pub(super) fn sequence<'a>(
        mut self,
        requests: impl IntoIterator<Item = &'a pb::TxnRequest>,
    ) -> Sequence {
        let stored_revision = self.0.as_ref().map_or(0, |pair| pair.mod_revision);
        // A pending revision is only known to be above the stored one.
        let is_decided = |compare: &pb::Compare| {
            let Some(TargetUnion::ModRevision(operand) | TargetUnion::CreateRevision(operand)) =
                compare.target_union
            else {
                return true;
            };
            operand <= stored_revision
        };
        let (mut sequence, mut bytes) = (Sequence { requests: 0, values: Vec::new() }, 0);
        for request in requests {
            if !sequence.values.is_empty() && !all_comparisons(request, is_decided) {
                break;
            }
            let change = match self.plan(request) {
                Ok(mut plan) => plan.changes.pop_first(),
                Err(Error::LeaseNotFound) => break,
                Err(_) => None,
            };
            if let Some((key, change)) = change {
                let is_full =
                    sequence.values.len() == MAX_SEQUENCE_VALUES || bytes >= SEQUENCE_BYTES;
                let created = change.record.as_ref().and_then(|record| record.create_revision);
                if is_full || created == Some(PENDING) || change.lease_change().is_some() {
                    break;
                }
                bytes += change.record.as_ref().map_or(0, |record| record.value.len());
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
    ) -> Option<Result<pb::TxnResponse>> {
        match self.plan(request) {
            Ok(plan) if plan.changes.is_empty() => Some(immediate(plan.respond(self, revision))),
            Ok(_) | Err(Error::LeaseNotFound) => None,
            Err(error) => Some(Err(error)),
        }
    }

    /// Returns a function that responds to the requests of a committed sequence, in order. `commits`
    /// has the revision of each value, and is not empty.
    pub(super) fn replay(
        mut self,
        commits: Vec<i64>,
    ) -> impl FnMut(&pb::TxnRequest) -> Result<pb::TxnResponse> {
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
        immediate(Plan::new(request, self, Budget::new(usize::MAX).reservation()))
    }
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
}

impl View for OneKey {
    /// Knows no lease, so a request that fails for that reason needs a full transaction.
    fn has_lease(&self, _: i64) -> BoxFuture<'_, Result<bool>> {
        ok(false).boxed()
    }

    fn historical<'a>(
        &'a self,
        _: &'a pb::RangeRequest,
        _: &'a mut Reservation,
    ) -> BoxFuture<'a, Result<pb::RangeResponse>> {
        err(Error::Compacted).boxed()
    }
}
