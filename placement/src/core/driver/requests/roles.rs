//! Requests that list and change access control roles.

use quorate_proto::wire::access::{RoleBindings, RoleChange, RolesRequest};

use super::RequestResult;
use super::once::{AdminChange, BeginResult, ChangeResult};
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::Command;

impl LeaderRequest for RolesRequest {
    type Response = RoleBindings;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        Ok(RequestStep::Response(
            ctx.state.roles().map(|it| it.as_ref().into()).unwrap_or_default(),
        ))
    }
}

impl AdminChange for RoleChange {
    type Response = RoleBindings;
    type Memo = ();

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        self.at_ms = ctx.clock_ms();
        // Applying the command checks again.
        if let Err(reason) = ctx.state.roles_after(self) {
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, reason));
        }
        Ok((Command::ChangeRoles(self.clone()).into(), ()))
    }

    fn complete(&mut self, (): (), ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        RolesRequest {}.evaluate(ctx)
    }
}
