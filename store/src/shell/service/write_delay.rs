//! Delays or rejects writes as [`request::admission`](crate::core::request::admission) decides.
//!
//! A delayed write keeps its share of the [`Budget`](crate::shell::in_flight::budget::Budget),
//! which bounds the number and the bytes of such writes. It holds no latches.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::shell::clock;
use quorate_proto::RegionId;

use super::RequestHandler;
use crate::core::RegionError;
use crate::core::request::PendingOp;
use crate::core::request::admission::{MAX_DELAY, WriteDemand};
use crate::shell::in_flight::budget::ResponseQuota;
use crate::shell::in_flight::timeline::Stage;
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};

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
        match self.admission_delay(region, &op) {
            Ok(Duration::ZERO) => self.start_op(region, op, token, quota),
            Ok(delay) => {
                self.metrics.writes_delayed.add(1);
                self.metrics.write_delay.add(delay);
                self.metrics.admission_wait.record(delay);
                token.timeline.enter(Stage::Admission, clock::now());
                let (handler, quota) = (Arc::clone(self), quota.cloned());
                self.runtime.spawn(async move {
                    tokio::time::sleep(delay).await;
                    token.timeline.enter(Stage::Queue, clock::now());
                    handler.start_op(region, op, token, quota.as_ref());
                });
            }
            Err(busy) => {
                self.metrics.writes_rejected.add(1);
                token.complete(WaitOutcome::RegionError(Box::new(busy)));
            }
        }
    }

    fn admission_delay(&self, region: RegionId, op: &PendingOp) -> Result<Duration, RegionError> {
        let pressures = op.is_throttled().then(|| self.raft.pressures()).flatten();
        let Some(pressures) = pressures else { return Ok(Duration::ZERO) };
        // Leave time for replication: a write that times out has an unknown outcome.
        let max_delay = MAX_DELAY.min(self.limits.timeout() / 2);
        let write = WriteDemand { region, bytes: op.bytes(), max_delay };
        self.admission.lock().admit(write, &self.directory, &pressures, clock::now())
    }
}
