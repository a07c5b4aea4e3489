//! Requests that only the web console makes: traffic samples and region lists.

use quorate_proto::wire::placement as wire;

use super::RequestResult;
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};

impl LeaderRequest for wire::TrafficRequest {
    type Response = wire::TrafficResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let sample = ctx.leader.traffic_sample(ctx.at.now);
        let sample = sample.filter(|sample| sample.start_ms > self.after_ms).cloned();
        Ok(RequestStep::Response(wire::TrafficResponse { sample }))
    }
}

impl LeaderRequest for wire::ListRegionsRequest {
    type Response = wire::ListRegionsResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        Ok(RequestStep::Response(ctx.leader.list_regions(ctx.state, self, ctx.at.now)))
    }
}
