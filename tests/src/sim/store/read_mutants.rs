//! Mutants of the read path: wrappers that alter the steps that the core returns.

use std::sync::Arc;

use quorate_engine::{Cf, Reader};
use quorate_store::core::request::{ReadRequest, ReadStep, RequestFailure, RequestOutput};
use quorate_store::core::{AdmittedRead, ReadError, ReadMode, ReadPath, RegionError, keys};

use super::StoreRole;
use super::reading::PendingRead;
use super::serving::SimCaller;
use crate::sim::messages::{ClientOp, OpOutput};
use crate::sim::mutant::Mutant;
use crate::sim::process::role::Host;

type Found = Result<RequestOutput, ReadError>;

impl StoreRole {
    /// Calls [`ReadRequest::next`]. A mutant hides committed entries that are not yet applied.
    pub(super) fn next(&self, read: &ReadRequest, host: &Host<'_>) -> ReadStep {
        let local = self.directory.get(read.region());
        let Some(local) = local.filter(|_| host.cx.is(Mutant::LeaseBeforeApplied)) else {
            return read.next(&self.reads, host.now);
        };
        let (view, committed) = (local.view(), local.view().committed());
        view.set_committed(view.applied());
        let next = read.next(&self.reads, host.now);
        view.set_committed(committed);
        next
    }

    /// Calls [`ReadRequest::execute`]. A mutant hides commits in flight.
    pub(super) fn execute_read(
        &self,
        read: &ReadRequest,
        admitted: &AdmittedRead,
        host: &Host<'_>,
    ) -> Found {
        let unaware = || ReadPath::new(Arc::clone(&self.directory), Arc::new(host.disk.clone()));
        let unaware = host.cx.is(Mutant::ReadIgnoresMemoryLocks).then(unaware);
        read.execute(unaware.as_ref().unwrap_or(&self.reads), admitted, ReadMode::Blocking)
    }

    /// Calls [`ReadRequest::on_executed`]. A mutant returns the result without revalidating it.
    pub(super) fn validate_read(
        &self,
        read: &ReadRequest,
        admitted: &AdmittedRead,
        found: Found,
        host: &Host<'_>,
    ) -> ReadStep {
        match host.cx.is(Mutant::UnconfirmedRead) {
            true => ReadStep::Respond(found.map_err(RequestFailure::from)),
            false => read.on_executed(&self.reads, admitted, found, host.now),
        }
    }

    /// Returns `next`, or the step that a mutant takes instead.
    pub(super) fn mutate_read_step(
        &self,
        read: &mut PendingRead,
        next: ReadStep,
        host: &Host<'_>,
    ) -> ReadStep {
        let is_follower = read.caller.kind.is_none() && read.request.context.replica_read;
        if host.cx.is(Mutant::FollowerWithoutIndex)
            && is_follower
            && matches!(next, ReadStep::ReadIndex(_))
        {
            read.indexed();
            return read.read.next(&self.reads, host.now);
        }
        if host.cx.is(Mutant::ServedWhileFrozen)
            && read.caller.kind.is_none()
            && let ReadStep::Respond(Err(RequestFailure::Region(RegionError::Merging(_)))) = next
            && let ClientOp::Get { key } = &read.request.operation
            && let Ok(stored) = host.disk.get(Cf::Data, key)
            && let Ok(value) = stored.map(keys::user_value).transpose()
        {
            return ReadStep::Respond(Ok(RequestOutput::Value(value)));
        }
        next
    }

    /// For a mutant: acknowledges a write that has only been proposed.
    pub(super) fn ack_before_apply(&self, caller: SimCaller, host: &mut Host<'_>) {
        if caller.kind.is_none() && host.cx.is(Mutant::AcknowledgedBeforeApplied) {
            self.respond(caller, Ok(OpOutput::Done), host);
        }
    }
}
