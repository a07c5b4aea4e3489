//! Handles the readiness requests of stores and placement members.

use quorate_proto::wire::placement::{ReadinessRequest, ReadinessResponse};
use quorate_proto::{NodeId, RegionId};

use super::RequestResult;
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};
use crate::core::leader::health_scan::STEP_PAUSE;
use crate::core::leader::readiness::PlacementGroup;

/// A readiness request. It is evaluated several times if many regions must be examined.
#[derive(Debug)]
pub struct CheckReadiness {
    request: ReadinessRequest,
    examined: RegionId,
}

impl From<ReadinessRequest> for CheckReadiness {
    fn from(request: ReadinessRequest) -> Self {
        Self { request, examined: RegionId(0) }
    }
}

impl LeaderRequest for CheckReadiness {
    type Response = ReadinessResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let request = &self.request;
        ctx.check_cluster(request.cluster_id)?;
        let members = ctx.local.members(ctx.state).collect();
        let group = PlacementGroup { members, progress: ctx.raft_progress() };
        let step = match request.store_id {
            0 => group.member_readiness(request).and_then(|()| {
                let member = Some(NodeId(request.member_id));
                ctx.leader.check_member_links(None, member, &group, ctx.state, ctx.at.now)?;
                Ok(None)
            }),
            _ => ctx.leader.store_readiness(request, self.examined, &group, ctx.state, ctx.at.now),
        };
        if let Ok(Some(examined)) = step {
            self.examined = examined;
            return Ok(RequestStep::Wait(STEP_PAUSE));
        }
        let reason = step.err().map(|reason| reason.to_string()).unwrap_or_default();
        Ok(RequestStep::Response(ReadinessResponse { reason }))
    }
}
