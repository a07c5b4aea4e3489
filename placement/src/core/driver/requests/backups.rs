//! Requests that read the configuration for a backup, and that check and restore it.

use prost::Message as _;
use quorate_proto::access::Principal;
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::placement as wire;
use quorate_proto::{Peer, Role};

use super::RequestResult;
use super::audit::AdminAction;
use super::once::{AdminChange, BeginResult, ChangeResult};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::unmet::unmet_rules;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::Command;

/// The service clears `with_hashes` unless the caller is an administrator.
impl LeaderRequest for wire::ConfigurationRequest {
    type Response = wire::ConfigurationResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let undated = ctx.state.configuration(self.with_hashes);
        let checksum = crc64(&[&undated.encode_to_vec()]);
        let read_ms = ctx.clock_ms();
        let dated = wire::SavedConfiguration {
            read_ms,
            // Each revision is the time of the last change, or later.
            grants_since_ms: ctx.state.roles().map_or(0, |roles| roles.revision()),
            passwords_since_ms: ctx.state.passwords().revision,
            quotas_since_ms: ctx.state.quotas().revision,
            settings_since_ms: ctx.leader.date_settings(ctx.state, read_ms),
            ..undated
        };
        let configuration = (self.known_checksum != Some(checksum)).then_some(dated);
        Ok(RequestStep::Response(wire::ConfigurationResponse { configuration, checksum }))
    }
}

/// A request to check a restore.
#[derive(Debug)]
pub struct CheckRestore {
    /// The message.
    pub request: wire::CheckRestoreRequest,
    /// The caller, which must remain an administrator.
    pub caller: Principal,
}

impl LeaderRequest for CheckRestore {
    type Response = wire::CheckRestoreResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let saved = self.request.configuration.get_or_insert_default();
        ctx.state
            .check_restore(saved, &self.request.keyspaces, &self.caller)
            .map_err(|reason| PlacementRefusal::new(RefusalKind::FailedPrecondition, reason))?;
        Ok(RequestStep::Response(wire::CheckRestoreResponse {}))
    }
}

impl AdminChange for wire::RestoreSettingsRequest {
    type Response = wire::RestoreSettingsResponse;
    type Memo = ();

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        Ok((Command::ChangeSettings(ctx.state.restored_settings(&self.settings)?).into(), ()))
    }

    fn complete(&mut self, (): (), _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(wire::RestoreSettingsResponse {}))
    }
}

impl AdminAction for wire::RestoreSettingsRequest {
    fn description(&self) -> String {
        let all = self.settings.iter().map(|it| format!("{}={:?}", it.name, it.value));
        format!("restore the settings {}", Vec::from_iter(all).join(", "))
    }
}

impl LeaderRequest for wire::CountMisplacedRequest {
    type Response = wire::CountMisplacedResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let rules = ctx.state.rules()?;
        let stores = ctx.state.labels_in_service();
        let unmet = unmet_rules(&rules, &stores);
        let regions = ctx.leader.tree().iter().filter(|info| !info.is_sentinel());
        let misplaced = regions.filter(|info| {
            let governing = rules.of_region(&info.region);
            let is_forbidden = |peer: &Peer| {
                let role =
                    if peer.role == Role::Learner { RuleRole::Learners } else { RuleRole::Voters };
                stores.get(&peer.store).is_some_and(|labels| !governing.allow(role, labels))
            };
            let can_move = unmet.iter().all(|(rule, _)| !governing.leading().contains(rule));
            governing.are_mixed() || (can_move && info.region.peers.iter().any(is_forbidden))
        });
        let regions = misplaced.count() as u64;
        Ok(RequestStep::Response(wire::CountMisplacedResponse { regions }))
    }
}
