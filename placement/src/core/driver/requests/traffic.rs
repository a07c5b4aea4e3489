//! Requests that only the web console makes: traffic samples and region lists.

use quorate_proto::wire::placement as wire;

use super::EvaluationResult;
use crate::core::driver::{Evaluation, LeaderRequest, Leading};

impl LeaderRequest for wire::TrafficRequest {
    type Answer = wire::TrafficResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let sample = led.leader.traffic_sample(led.at.now);
        let sample = sample.filter(|sample| sample.start_ms > self.after_ms).cloned();
        Ok(Evaluation::Answer(wire::TrafficResponse { sample }))
    }
}

impl LeaderRequest for wire::ListRegionsRequest {
    type Answer = wire::ListRegionsResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        Ok(Evaluation::Answer(led.leader.list_regions(led.state, self, led.at.now)))
    }
}
