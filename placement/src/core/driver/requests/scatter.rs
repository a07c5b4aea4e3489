//! Serves `ScatterRegion`, and `GetOperator`, which clients poll until the scatter has ended.

use std::time::Duration;

use quorate_proto::RegionId;
use quorate_proto::route::RouteTag;
use quorate_proto::wire::pdpb::{self, OperatorStatus};

use super::routes::error;
use super::{POLL_INTERVAL, RequestResult};
use crate::core::changes::operators::{Operator, OperatorOutcome};
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::scheduling::schedulers::scatter::{self, MAX_REGIONS, ScatterStatus};

/// Maximum length of a group name, in bytes.
pub(super) const MAX_GROUP_BYTES: usize = 256;
/// How long a request waits for an unknown region to be reported. Clients scatter right after a
/// split, possibly before the new regions have reported. The wait must be shorter than the Go
/// client's timeout of three seconds.
const REPORT_WAIT: Duration = Duration::from_secs(2);

impl LeaderRequest for pdpb::ScatterRegionRequest {
    type Response = pdpb::ScatterRegionResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if let header @ Some(_) = ctx.check_region_request(self.header.as_ref()) {
            return Ok(RequestStep::Response(Self::Response { header, ..Default::default() }));
        }
        let is_single = self.regions_id.is_empty();
        let ids = if is_single { std::slice::from_ref(&self.region_id) } else { &self.regions_id };
        if ids.len() > MAX_REGIONS || ids.contains(&0) || self.group.len() > MAX_GROUP_BYTES {
            let message = format!(
                "a scatter request needs 1 to {MAX_REGIONS} nonzero region ids and a group name of \
                 at most {MAX_GROUP_BYTES} bytes"
            );
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        let is_unknown = |id: &u64| ctx.leader.tree().get(region_of(*id)).is_none();
        let unknown = ids.iter().filter(|id| is_unknown(id)).count();
        if unknown > 0 && ctx.waited < REPORT_WAIT {
            return Ok(RequestStep::Wait(POLL_INTERVAL));
        }
        let mut failed = ids.to_vec();
        failed.retain(|id| !ctx.leader.scatter(region_of(*id), &self.group, ctx.at.now));
        if failed.len() > unknown {
            // The Go client ignores `failed_regions_id`, but retries after an error.
            let message = format!("scatter queue is full ({MAX_REGIONS} regions); retry later");
            return Err(PlacementRefusal::new(RefusalKind::ResourceExhausted, message));
        }
        let header = match is_single && unknown > 0 {
            true => not_found(ctx, format!("region {} not found", self.region_id)),
            false => ctx.header(),
        };
        let finished_percentage = (100 * (ids.len() - failed.len()) / ids.len()) as u64;
        let response = Self::Response { header, finished_percentage, failed_regions_id: failed };
        Ok(RequestStep::Response(response))
    }
}

/// Clients wait while `desc` is `scatter-region` and the status is `RUNNING`. A scatter takes
/// several operators, so it counts as running between them, too.
impl LeaderRequest for pdpb::GetOperatorRequest {
    type Response = pdpb::GetOperatorResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        // Return a gRPC status: the Go client treats an error in the header as a finished scatter.
        ctx.check_cluster(self.header.map_or(0, |header| header.cluster_id))?;
        let (region, operators) = (region_of(self.region_id), ctx.leader.operators());
        let describe = |it: &Operator, status| (it.proposer.clone(), it.goal.kind(), status);
        let scattering = |status| (scatter::NAME.to_owned(), "scatter", status);
        let found = match (ctx.leader.schedulers().scatter.status(region), operators.of(region)) {
            (Some(ScatterStatus::Running), _) => Some(scattering(OperatorStatus::Running)),
            (_, Some(operator)) => Some(describe(operator, OperatorStatus::Running)),
            (Some(ScatterStatus::Ended(end)), None) => Some(scattering(status(&end))),
            (None, None) => {
                let last = operators.ended().rfind(|ended| ended.operator.region == region);
                last.map(|ended| describe(&ended.operator, status(&ended.outcome)))
            }
        };
        Ok(RequestStep::Response(match found {
            Some((desc, kind, status)) => Self::Response {
                header: ctx.header(),
                region_id: self.region_id,
                desc: desc.into(),
                status: status.into(),
                kind: kind.into(),
            },
            None => {
                let header = not_found(ctx, format!("{region} has no recent operator"));
                Self::Response { header, ..Default::default() }
            }
        }))
    }
}

/// Removes the route tag (the key encoding that placement guessed for the client) from the high
/// bits of a region id.
fn region_of(id: u64) -> RegionId {
    RouteTag::detach(id).0
}

fn not_found(ctx: &LeaderContext<'_>, message: String) -> Option<pdpb::ResponseHeader> {
    Some(error(ctx.state, pdpb::ErrorType::RegionNotFound, message))
}

fn status(end: &OperatorOutcome) -> OperatorStatus {
    match end {
        OperatorOutcome::Done => OperatorStatus::Success,
        OperatorOutcome::Superseded => OperatorStatus::Replace,
        OperatorOutcome::TimedOut => OperatorStatus::Timeout,
        OperatorOutcome::Cancelled | OperatorOutcome::Refused(_) | OperatorOutcome::Failed(_) => {
            OperatorStatus::Cancel
        }
    }
}
