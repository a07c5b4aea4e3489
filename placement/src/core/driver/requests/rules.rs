//! The request to correct the placement rules that miss transactional keys.

use quorate_proto::wire::placement as wire;

use super::once::{AdminChange, BeginResult, ChangeEffect, ChangeResult};
use crate::core::driver::{LeaderContext, RequestStep};
use crate::core::replicated::command::Command;
use crate::core::replicated::settings::{IF_RULES, RESOLUTION};

impl AdminChange for wire::CorrectRulesRequest {
    type Response = wire::CorrectRulesResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let rules = ctx.state.rules()?;
        let mut corrected = rules.warnings();
        corrected.retain(|warning| !warning.moves.is_empty());
        if corrected.is_empty() {
            return Ok((ChangeEffect::None, Self::Response { corrected }));
        }
        let changes = vec![
            (IF_RULES.to_owned(), ctx.state.settings().placement_rules().to_owned()),
            (RESOLUTION.to_owned(), rules.corrected().resolution()),
        ];
        Ok((Command::ChangeSettings(changes).into(), Self::Response { corrected }))
    }

    fn complete(
        &mut self,
        response: Self::Memo,
        ctx: &mut LeaderContext<'_>,
    ) -> ChangeResult<Self> {
        ctx.leader.apply_settings(ctx.state);
        Ok(RequestStep::Response(response))
    }
}
