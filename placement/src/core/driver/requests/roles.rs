//! Requests that list and change access control roles.

use quorate_proto::limits::OPERATIONS_SINCE;
use quorate_proto::wire::access::{RoleBindings, RoleChange, RolesRequest};

use super::EvaluationResult;
use crate::core::command::{Command, CommandOutcome};
use crate::core::driver::{Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind};

impl LeaderRequest for RolesRequest {
    type Answer = RoleBindings;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        Ok(Evaluation::Answer(led.state.roles().map(|it| it.as_ref().into()).unwrap_or_default()))
    }
}

impl LeaderRequest for RoleChange {
    type Answer = RoleBindings;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        if led.state.cluster().is_none_or(|cluster| cluster.version < OPERATIONS_SINCE) {
            let words =
                format!("roles need cluster_version {OPERATIONS_SINCE}: finish the upgrade first");
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words));
        }
        self.at_ms = led.clock_ms();
        Ok(Evaluation::Propose(Command::ChangeRoles(self.clone())))
    }

    fn applied(&mut self, _: &CommandOutcome, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        RolesRequest {}.answer(led)
    }
}
