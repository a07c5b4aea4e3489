//! Handles deadlock detection requests.

use quorate_proto::wire::placement as wire;

use super::EvaluationResult;
use crate::core::driver::{Evaluation, LeaderRequest, Leading};

impl LeaderRequest for wire::DetectDeadlockRequest {
    type Answer = wire::DetectDeadlockResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        led.check_cluster(self.cluster_id)?;
        let (now, all) = (led.at.now, &mut led.leader.deadlocks);
        let way = match &self.wait {
            Some(wait) => all.wait(wait, now),
            None => all.known(now),
        };
        Ok(Evaluation::Answer(Self::Answer { way }))
    }

    /// A deposed leader only knows fewer waits and finds fewer cycles, which is safe.
    fn needs_proof(&self) -> bool {
        false
    }
}
