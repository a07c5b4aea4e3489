//! The queue in front of Raft in a simulated store.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_store::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use quorate_store::core::request::write_queue::{
    Decision, DiskState, Ending, QueueLimits, Ticket, Waiter,
};

use super::StoreRole;
use super::admission::PendingWrite;
use super::serving::ServingJob;
use crate::mutant::Mutant;
use crate::process::role::Host;

/// The limits of a store with little memory.
pub(super) const LIMITS: QueueLimits = QueueLimits { bytes: 16 << 20, writes: 3_072 };
/// The timeout of a write that states none.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A write that the queue has let into Raft.
pub(super) struct StartedWrite {
    ticket: Ticket,
    region: RegionId,
    /// The virtual time of its start.
    at: u64,
}

impl StoreRole {
    /// Starts a write, or makes it wait for its turn.
    pub(super) fn queue_write(&mut self, write: PendingWrite, host: &mut Host<'_>) {
        let has_queue = !host.cx.has_mutant(Mutant::WritesNotQueued);
        let Some(mut info) = write.op.write_info().filter(|_| has_queue) else {
            self.start_write(write, host);
            return;
        };
        info.bytes *= host.cx.settings.queue_weight;
        if let Some(ticket) = self.write_queue.try_start(&info, host.now) {
            return self.start_with_ticket(write, ticket, host);
        }
        let mut client = write.caller.client.to_string();
        if host.cx.has_mutant(Mutant::WriteQueueUnfair) {
            // All writes have one client, and none is small enough to be preferred.
            (client, info.bytes) = (String::new(), info.bytes.max(5 << 10));
        }
        let timeout = info.timeout().unwrap_or(TIMEOUT);
        self.write_queue.enqueue(
            info,
            Waiter { client: client.into(), arrival: host.now, timeout },
            write,
        );
        host.cx.count_client_event("queued writes");
        self.poll_write_queue(host);
    }

    /// Starts or refuses the writes whose wait is over.
    pub(super) fn poll_write_queue(&mut self, host: &mut Host<'_>) {
        if !self.write_queue.needs_poll() {
            return;
        }
        let (now, is_stalled) = (host.cx.now(), host.monitor.is_stalled());
        let writing_since =
            host.device.writing_since(now).map(|at| Instant(host.now.0.saturating_sub(now - at)));
        let disk = DiskState::new(&host.device.load, writing_since);
        let decisions = self
            .write_queue
            .poll(host.now, disk, |info, _| info.check(&self.directory, is_stalled));
        for (write, decision) in decisions {
            match decision {
                Decision::Start(ticket) => self.start_with_ticket(write, ticket, host),
                Decision::Done => {
                    host.cx.count_client_event("copies of applied writes");
                    self.respond(write.caller, Ok(RequestOutput::Done), host);
                }
                Decision::Refuse(failure) => {
                    host.cx.count_client_event("writes that the queue refused");
                    self.fail(write.caller, failure, host);
                }
            }
        }
    }

    /// Returns the ticket of the token or task with this number, if it has one. A task that begins
    /// to wait for another transaction has no `result`.
    pub(super) fn finish_write(
        &mut self,
        number: u64,
        result: Option<&RequestResult>,
        host: &mut Host<'_>,
    ) {
        let Some(StartedWrite { ticket, region, at }) = self.started_writes.remove(&number) else {
            return;
        };
        let durable_at = host.device.durable_at(region, at).filter(|end| *end <= host.cx.now());
        let disk_wait = durable_at
            .filter(|_| matches!(result, Some(Ok(_))))
            .map(|end| Duration::from_nanos(end - at));
        let is_done = matches!(result, Some(Ok(RequestOutput::Done)));
        for copy in self.write_queue.finish(ticket, Ending { disk_wait, is_done }, host.now) {
            host.cx.count_client_event("copies that shared a result");
            let result = result.cloned().unwrap_or(Err(RequestFailure::Undetermined(region)));
            self.respond(copy.caller, result, host);
        }
        if self.write_queue.needs_poll() {
            self.schedule_after(0, ServingJob::PollWriteQueue, host);
        }
    }

    /// Records the latency of a tiny fsync, in nanoseconds.
    pub(crate) fn record_probe(&mut self, latency: u64) {
        self.write_queue.record_probe(Duration::from_nanos(latency));
    }

    /// Returns true if more writes wait than the limits allow.
    pub(crate) fn exceeds_queue_limits(&self) -> bool {
        let (writes, bytes) = self.write_queue.waiting();
        writes > LIMITS.writes || bytes > LIMITS.bytes
    }

    /// Returns true if any write waits in the queue or holds a ticket.
    pub(crate) fn has_queued_writes(&self) -> bool {
        self.write_queue.needs_poll() || !self.started_writes.is_empty()
    }

    fn start_with_ticket(&mut self, write: PendingWrite, ticket: Ticket, host: &mut Host<'_>) {
        let started = StartedWrite { ticket, region: write.region, at: host.cx.now() };
        let number = self.start_write(write, host);
        self.started_writes.insert(number, started);
    }
}
