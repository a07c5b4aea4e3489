//! Mutants (deliberately injected bugs) of the read path: wrappers that alter the steps that
//! `quorate_store::core` returns.

use std::sync::Arc;

use quorate_engine::{Cf, Reader};
use quorate_store::core::execution::result::{RequestFailure, RequestOutput};
use quorate_store::core::format::keys;
use quorate_store::core::request::{ReadRequest, ReadStep, RequestKind};
use quorate_store::core::{AdmittedRead, ReadError, ReadMode, ReadPath, RegionError};

use super::StoreRole;
use super::reading::{PendingRead, RawRead};
use super::serving::SimCaller;
use crate::mutant::Mutant;
use crate::process::role::Host;

type ReadResult = Result<RequestOutput, ReadError>;

impl StoreRole {
    /// Calls [`ReadRequest::next`]. A mutant lowers the commit index to the applied index, so that
    /// a lease read is served before all committed entries are applied.
    pub(super) fn next_read_step(&self, read: &ReadRequest, host: &Host<'_>) -> ReadStep {
        let local = self.directory.get(read.region());
        let Some(local) = local.filter(|_| host.cx.has_mutant(Mutant::LeaseBeforeApplied)) else {
            return read.next(&self.reads, host.now);
        };
        let (view, committed) = (local.view(), local.view().committed());
        view.set_committed(view.applied());
        let next = read.next(&self.reads, host.now);
        view.set_committed(committed);
        next
    }

    /// Calls [`ReadRequest::execute`]. A mutant ignores the in-memory locks of commits in flight.
    pub(super) fn execute_read(
        &self,
        read: &ReadRequest,
        admitted: &AdmittedRead,
        host: &Host<'_>,
    ) -> ReadResult {
        let without_memory_locks =
            || ReadPath::new(Arc::clone(&self.directory), Arc::new(host.disk.clone()));
        let without_memory_locks =
            host.cx.has_mutant(Mutant::ReadIgnoresMemoryLocks).then(without_memory_locks);
        read.execute(
            without_memory_locks.as_ref().unwrap_or(&self.reads),
            admitted,
            ReadMode::Blocking,
        )
    }

    /// Calls [`ReadRequest::on_executed`]. A mutant returns the result without revalidating it.
    pub(super) fn validate_read(
        &self,
        read: &ReadRequest,
        admitted: &AdmittedRead,
        found: ReadResult,
        host: &Host<'_>,
    ) -> ReadStep {
        match host.cx.has_mutant(Mutant::LeaseNotRechecked) {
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
        let is_follower = read.raw.as_ref().is_some_and(|raw| raw.context.replica_read);
        if host.cx.has_mutant(Mutant::FollowerSkipsReadIndex)
            && is_follower
            && matches!(next, ReadStep::ReadIndex(_))
        {
            read.on_read_index();
            return read.read.next(&self.reads, host.now);
        }
        if host.cx.has_mutant(Mutant::ServedWhileFrozen)
            && matches!(read.caller.kind, RequestKind::Get)
            && let ReadStep::Respond(Err(RequestFailure::Region(RegionError::Merging(_)))) = next
            && let Some(RawRead { key, .. }) = &read.raw
            && let Ok(stored) = host.disk.get(Cf::Data, key)
            && let Ok(value) = stored.map(keys::user_value).transpose()
        {
            return ReadStep::Respond(Ok(RequestOutput::Value(value)));
        }
        next
    }

    /// For a mutant: acknowledges a write that has only been proposed.
    pub(super) fn ack_before_apply(&self, caller: SimCaller, host: &mut Host<'_>) {
        if matches!(caller.kind, RequestKind::Put | RequestKind::Delete)
            && host.cx.has_mutant(Mutant::AcknowledgedBeforeApplied)
        {
            self.respond(caller, Ok(RequestOutput::Done), host);
        }
    }
}
