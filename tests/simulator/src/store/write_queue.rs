//! The queue in front of Raft in a simulated store. A write that waits there may start after a
//! split, a merge or a leader change.

use std::time::Duration;

use quorate_budgets::ClientId;
use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, Tso};
use quorate_store::core::execution::result::{RequestFailure, RequestOutput, RequestResult};
use quorate_store::core::request::write_queue::{
    Decision, DiskState, Ending, Pacing, QueueLimits, Ticket, Waiter,
};
use quorate_store::core::request::{PendingOp, Sender};

use super::StoreRole;
use super::serving::{ServingJob, SimCaller, TokenWaiter};
use super::transactions::TaskOrigin;
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::txn_guarantees::Expected;

/// The limits of a store with little memory.
pub(super) const LIMITS: QueueLimits = QueueLimits { bytes: 16 << 20, writes: 3_072 };
/// The timeout of a write that states none.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A raw write or a transactional request that has not started yet.
pub(super) struct PendingWrite {
    pub(super) caller: SimCaller,
    pub(super) region: RegionId,
    pub(super) op: PendingOp,
    /// The check that the simulator applies to the response, such as that a prewrite must fail
    /// because a store has already confirmed its transaction's rollback.
    pub(super) expected: Expected,
    /// The commit timestamp that the client proposed in its prewrite.
    pub(super) offered_commit_ts: Option<Tso>,
}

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
        let pacing = Pacing::of(info.region(), &self.directory, &host.monitor.pressures, host.now);
        if let Some(ticket) = self.write_queue.try_start(&info, &pacing, host.now) {
            return self.start_with_ticket(write, ticket, host);
        }
        let connection = write.caller.client.to_string().into();
        let caller = host.cx.certificates.get(&write.caller.client).map_or("node", |it| it).into();
        let has_roles = !host.cx.certificates.is_empty();
        let id = ClientId { caller, connection };
        let is_node = &*id.caller == "node";
        let timeout = info.timeout().map_or(TIMEOUT, |it| it.min(TIMEOUT));
        let sender = Sender { id, is_node, has_roles };
        let mut waiter = Waiter::new(&sender, &write.op, host.now, timeout);
        let has_gateway = host.cx.settings.overload.is_some_and(|it| it.has_gateway);
        if host.cx.has_mutant(Mutant::WriteQueueUnfair)
            || (has_gateway && host.cx.has_mutant(Mutant::GatewayCountsAsOneClient))
        {
            // All writes have one client, and none is small enough to be preferred.
            (waiter.client, info.bytes) = (ClientId::default(), info.bytes.max(5 << 10));
        } else if host.cx.has_mutant(Mutant::ConnectionsCountAsCallers) {
            waiter.client = waiter.client.for_sharing(false);
        }
        self.write_queue.enqueue(info, waiter, write);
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
        let pressures = &host.monitor.pressures;
        let pacing = |region| Pacing::of(region, &self.directory, pressures, host.now);
        let is_throttled = !pressures.is_empty();
        let decisions = self
            .write_queue
            .poll(host.now, disk, pacing, |info, _| info.check(&self.directory, is_stalled));
        for (write, decision) in decisions {
            match decision {
                Decision::Start(ticket) => {
                    host.cx.delayed_writes += u64::from(is_throttled);
                    self.start_with_ticket(write, ticket, host);
                }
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
    pub(crate) fn record_probe(&mut self, latency: u64, host: &Host<'_>) {
        host.device.load.record_probe(Duration::from_nanos(latency), host.now);
        self.write_queue.set_fixed_cost(host.device.load.fixed_cost());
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

    /// Starts a write, and returns the number of its token or task.
    fn start_write(&mut self, write: PendingWrite, host: &mut Host<'_>) -> u64 {
        let PendingWrite { caller, region, op, expected, offered_commit_ts: offered } = write;
        if let PendingOp::Propose(command, _) = op {
            let token = self.new_token(TokenWaiter::Write { caller, region });
            host.propose(region, command, token, false);
            // Does nothing unless the injected bug `Mutant::AcknowledgedBeforeApplied` is enabled.
            self.ack_before_apply(caller, host);
            token.0
        } else if let PendingOp::Transaction(task) = op {
            let task = self.begin_task(TaskOrigin::Client(caller), expected, task, host);
            self.tasks.entry(task).and_modify(|task| task.offered_commit_ts = offered);
            task
        } else {
            unreachable!("{op:?} is not a write");
        }
    }

    fn start_with_ticket(&mut self, write: PendingWrite, ticket: Ticket, host: &mut Host<'_>) {
        let started = StartedWrite { ticket, region: write.region, at: host.cx.now() };
        let number = self.start_write(write, host);
        self.started_writes.insert(number, started);
    }
}
