//! Requests for GC holds (service safe points) beyond PD's: owners, listing and removal.

use quorate_proto::wire::{pdpb, placement as wire};

use super::RequestResult;
use super::once::{AdminChange, BeginResult, ChangeEffect, ChangeResult};
use crate::core::cluster::safe_points::{SafePointChange, ServiceSafePoint};
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};
use crate::core::replicated::command::{Command, CommandOutcome};

/// A request to set a hold that counts against a client's share.
#[derive(Debug)]
pub struct OwnedHold {
    /// The authorized request.
    pub request: pdpb::UpdateServiceGcSafePointRequest,
    /// The client's name, or `None` for an administrator.
    pub owner: Option<String>,
}

impl LeaderRequest for OwnedHold {
    type Response = pdpb::UpdateServiceGcSafePointResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let mut step = self.request.evaluate(ctx)?;
        if let RequestStep::Propose(Command::ChangeSafePoints(change)) = &mut step
            && let Some((_, hold)) = &mut change.service
        {
            hold.owner.clone_from(&self.owner);
        }
        Ok(step)
    }

    fn on_applied(
        &mut self,
        outcome: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        self.request.on_applied(outcome, ctx)
    }
}

impl LeaderRequest for wire::ListGcHoldsRequest {
    type Response = wire::ListGcHoldsResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let now_ms = ctx.clock_ms();
        let unexpired = ctx.state.service_safe_points().unexpired(now_ms);
        let mut holds = Vec::from_iter(unexpired.map(|(name, hold)| wire::GcHoldEntry {
            name: name.to_owned(),
            owner: hold.owner.clone().unwrap_or_default(),
            safe_point: hold.safe_point.0,
            expires_ms: Some(hold.until_ms).filter(|until| *until != u64::MAX),
        }));
        holds.sort_by_key(|hold| hold.safe_point);
        Ok(RequestStep::Response(Self::Response { holds }))
    }
}

impl AdminChange for wire::RemoveGcHoldRequest {
    type Response = wire::RemoveGcHoldResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        if !ctx.state.service_safe_points().0.contains_key(&self.name) {
            return Ok((ChangeEffect::None, Self::Response {}));
        }
        // The default hold has expired, which removes the service.
        let service = Some((self.name.clone(), ServiceSafePoint::default()));
        let change = SafePointChange { now_ms: ctx.clock_ms(), service, ..Default::default() };
        Ok((Command::ChangeSafePoints(change).into(), Self::Response {}))
    }

    fn complete(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
    }
}
