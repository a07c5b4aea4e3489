//! `ScatterRegion`, and `GetOperator`, with which clients wait for it.

use std::time::Duration;

use quorate_proto::RegionId;
use quorate_wire::pdpb::{self, OperatorStatus};
use quorate_wire::route::RouteTag;

use super::routes::error;
use super::{EvaluationResult, LOOK};
use crate::core::driver::{Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind};
use crate::core::operators::{End, Operator};
use crate::core::schedule::scatter::{self, MAX_REGIONS, ScatterStatus};

/// Maximum length of a group name, in bytes.
const MAX_GROUP_BYTES: usize = 256;
/// How long a request waits for an unknown region to be reported. Clients scatter right after a
/// split, and the Go client times out after three seconds.
const REPORT_WAIT: Duration = Duration::from_secs(2);

impl LeaderRequest for pdpb::ScatterRegionRequest {
    type Answer = pdpb::ScatterRegionResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        if let header @ Some(_) = led.refuse_regions(self.header.as_ref()) {
            return Ok(Evaluation::Answer(Self::Answer { header, ..Default::default() }));
        }
        let is_single = self.regions_id.is_empty();
        let ids = if is_single { std::slice::from_ref(&self.region_id) } else { &self.regions_id };
        if ids.len() > MAX_REGIONS || ids.contains(&0) || self.group.len() > MAX_GROUP_BYTES {
            let words = format!(
                "name 1 to {MAX_REGIONS} regions, and a group of at most {MAX_GROUP_BYTES} bytes"
            );
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, words));
        }
        let is_unknown = |id: &u64| led.leader.tree().get(region_of(*id)).is_none();
        let unknown = ids.iter().filter(|id| is_unknown(id)).count();
        if unknown > 0 && led.waited < REPORT_WAIT {
            return Ok(Evaluation::Wait(LOOK));
        }
        let mut failed = ids.to_vec();
        failed.retain(|id| !led.leader.scatter(region_of(*id), &self.group, led.at.now));
        if failed.len() > unknown {
            // The Go client ignores `failed_regions_id`, but retries after an error.
            let words = format!("{MAX_REGIONS} regions are being scattered; retry later");
            return Err(PlacementRefusal::new(RefusalKind::ResourceExhausted, words));
        }
        let header = match is_single && unknown > 0 {
            true => not_found(led, format!("region {} not found", self.region_id)),
            false => led.header(),
        };
        let finished_percentage = (100 * (ids.len() - failed.len()) / ids.len()) as u64;
        let answer = Self::Answer { header, finished_percentage, failed_regions_id: failed };
        Ok(Evaluation::Answer(answer))
    }
}

/// Clients wait while `desc` is `scatter-region` and the status is `RUNNING`. A scatter takes several
/// operators, so it counts as running between them, too.
impl LeaderRequest for pdpb::GetOperatorRequest {
    type Answer = pdpb::GetOperatorResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        // Return a gRPC status: the Go client treats an error in the header as a finished scatter.
        led.check_cluster(self.header.map_or(0, |header| header.cluster_id))?;
        let (region, operators) = (region_of(self.region_id), led.leader.operators());
        let describe = |it: &Operator, status| (it.by.clone(), it.goal.kind(), status);
        let scattering = |status| (scatter::NAME.to_owned(), "scatter", status);
        let found = match (led.leader.schedulers().scatter.status(region), operators.of(region)) {
            (Some(ScatterStatus::Running), _) => Some(scattering(OperatorStatus::Running)),
            (_, Some(operator)) => Some(describe(operator, OperatorStatus::Running)),
            (Some(ScatterStatus::Ended(end)), None) => Some(scattering(status(&end))),
            (None, None) => {
                let last = operators.ended().rfind(|ended| ended.operator.region == region);
                last.map(|ended| describe(&ended.operator, status(&ended.end)))
            }
        };
        Ok(Evaluation::Answer(match found {
            Some((desc, kind, status)) => Self::Answer {
                header: led.header(),
                region_id: self.region_id,
                desc: desc.into(),
                status: status.into(),
                kind: kind.into(),
            },
            None => {
                let header = not_found(led, format!("{region} has no recent operator"));
                Self::Answer { header, ..Default::default() }
            }
        }))
    }
}

/// Removes the tag that a client's region id may carry.
fn region_of(id: u64) -> RegionId {
    RouteTag::detach(id).0
}

fn not_found(led: &Leading<'_>, message: String) -> Option<pdpb::ResponseHeader> {
    Some(error(led.state, pdpb::ErrorType::RegionNotFound, message))
}

fn status(end: &End) -> OperatorStatus {
    match end {
        End::Done => OperatorStatus::Success,
        End::Overtaken => OperatorStatus::Replace,
        End::TimedOut => OperatorStatus::Timeout,
        End::Cancelled | End::Refused(_) | End::Failed(_) => OperatorStatus::Cancel,
    }
}
