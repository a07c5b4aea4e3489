//! Delays or rejects writes: first as [`request::admission`](crate::core::request::admission)
//! decides, and then as the [`write_queue`](crate::core::request::write_queue) does.
//!
//! A delayed write keeps its share of the [`Budget`](crate::shell::in_flight::budget::Budget),
//! which bounds the number and the bytes of such writes. It holds no latches.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;

use super::RequestHandler;
use crate::core::RegionError;
use crate::core::execution::result::RequestFailure;
use crate::core::request::PendingOp;
use crate::core::request::admission::{MAX_DELAY, WriteDemand};
use crate::core::request::write_queue::{Decision, OVERLOADED, Waiter, WriteInfo};
use crate::shell::in_flight::budget::ResponseQuota;
use crate::shell::in_flight::timeline::Stage;
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};
use crate::shell::in_flight::write_gate::QueuedWrite;

impl RequestHandler {
    /// Starts the operation that a request waits for, once admission control allows it. `quota` is
    /// its connection's response quota.
    pub(super) fn dispatch(
        self: &Arc<Self>,
        region: RegionId,
        op: PendingOp,
        mut token: RequestToken,
        quota: Option<&ResponseQuota>,
    ) {
        let Some(info) = op.write_info() else { return self.start_op(region, op, token, quota) };
        let arrival = token.timeline.since();
        match self.admission_delay(&info) {
            Ok(Duration::ZERO) => {
                token.ticket = self.budget.writes.lock().try_start(&info, arrival);
                match token.ticket {
                    Some(_) => self.start_op(region, op, token, quota),
                    None => self.enqueue(info, arrival, op, token, quota),
                }
            }
            Ok(delay) => {
                token.timeline.enter(Stage::Admission, clock::now());
                let (handler, quota) = (Arc::clone(self), quota.cloned());
                self.runtime.spawn(async move {
                    tokio::time::sleep(delay).await;
                    // The queue checks whether the write is still wanted.
                    handler.enqueue(info, arrival, op, token, quota.as_ref());
                });
            }
            Err(busy) => {
                self.metrics.writes_rejected.add(1);
                token.complete(WaitOutcome::RegionError(Box::new(busy)));
            }
        }
    }

    fn enqueue(
        self: &Arc<Self>,
        info: WriteInfo,
        arrival: Instant,
        op: PendingOp,
        mut token: RequestToken,
        quota: Option<&ResponseQuota>,
    ) {
        token.timeline.relabel(Stage::Admission);
        let origin = quota.and_then(ResponseQuota::outbox).map(|outbox| &outbox.origin);
        let timeout = origin.map_or(info.timeout(), |origin| origin.timeout(&info));
        let waiter = Waiter {
            client: origin.map(|origin| Arc::clone(origin.name())).unwrap_or_default(),
            arrival,
            timeout: timeout.unwrap_or(Duration::MAX).min(self.limits.timeout()),
        };
        let write = QueuedWrite { region: info.region(), op, token, quota: quota.cloned() };
        if self.budget.writes.enqueue(info, waiter, write) {
            let handler = Arc::clone(self);
            self.runtime.spawn(async move {
                while handler.budget.writes.next_poll().await {
                    handler.poll_write_queue();
                }
            });
        }
    }

    /// Starts or refuses the writes whose wait is over.
    fn poll_write_queue(self: &Arc<Self>) {
        let (disk, is_stalled) = (self.raft.disk_state(), self.raft.is_stalled());
        let now = clock::now();
        let decisions = self.budget.writes.lock().poll(now, disk, |info, write| {
            match write.token.is_abandoned() {
                true => Err(OVERLOADED.into()),
                false => info.check(&self.directory, is_stalled),
            }
        });
        for (write, decision) in decisions {
            let QueuedWrite { region, op, mut token, quota } = *write;
            match decision {
                Decision::Start(ticket) => {
                    token.ticket = Some(ticket);
                    token.timeline.enter(Stage::Queue, now);
                    let delay = token.timeline.spent(Stage::Admission).unwrap_or_default();
                    self.metrics.writes_delayed.add(1);
                    self.metrics.write_delay.add(delay);
                    self.metrics.admission_wait.record(delay);
                    self.start_op(region, op, token, quota.as_ref());
                }
                Decision::Done => token.complete(WaitOutcome::Done),
                Decision::Refuse(failure) => {
                    let is_shed =
                        matches!(failure, RequestFailure::Region(RegionError::Overloaded { .. }));
                    self.metrics.writes_rejected.add(is_shed.into());
                    token.complete(WaitOutcome::Completed(Box::new(Err(failure))));
                }
            }
        }
    }

    fn admission_delay(&self, info: &WriteInfo) -> Result<Duration, RegionError> {
        let Some(pressures) = self.raft.pressures() else { return Ok(Duration::ZERO) };
        // Leave time for replication: a write that times out has an unknown outcome.
        let max_delay = MAX_DELAY.min(self.limits.timeout() / 2);
        let write = WriteDemand { region: info.region(), bytes: info.bytes, max_delay };
        self.admission.lock().admit(write, &self.directory, &pressures, clock::now())
    }
}
