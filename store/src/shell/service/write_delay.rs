//! Passes writes through the [`write_queue`](crate::core::request::write_queue).
//!
//! A delayed write keeps its share of the [`InFlight`](crate::shell::in_flight::budget::InFlight),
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
use crate::core::request::write_queue::{Decision, OVERLOADED, Pacing, Waiter, WriteInfo};
use crate::shell::in_flight::budget::ResponseQuota;
use crate::shell::in_flight::timeline::Stage;
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};
use crate::shell::in_flight::write_gate::QueuedWrite;

impl RequestHandler {
    /// Starts the operation that a request waits for, once the write queue allows it. `quota` is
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
        let pacing = self.pacing(info.region(), arrival);
        token.ticket = self.budget.writes.lock().try_start(&info, &pacing, arrival);
        match token.ticket {
            Some(_) => self.start_op(region, op, token, quota),
            None => self.enqueue(info, arrival, op, token, quota),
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
        let timeout = timeout.unwrap_or(Duration::MAX).min(self.limits.timeout());
        let sender = quota.map(ResponseQuota::sender).unwrap_or_default();
        let waiter = Waiter::new(&sender, &op, arrival, timeout);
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
        let pacing = |region| self.pacing(region, now);
        let decisions =
            self.budget.writes.lock().poll(now, disk, pacing, |info, write| {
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
                    let is_shed = matches!(
                        failure,
                        RequestFailure::Region(
                            RegionError::Overloaded { .. } | RegionError::Throttled { .. }
                        )
                    );
                    self.metrics.writes_rejected.add(is_shed.into());
                    token.complete(WaitOutcome::Completed(Box::new(Err(failure))));
                }
            }
        }
    }

    fn pacing(&self, region: RegionId, now: Instant) -> Pacing {
        let pressures = self.raft.pressures();
        pressures.map(|it| Pacing::of(region, &self.directory, &it, now)).unwrap_or_default()
    }
}
