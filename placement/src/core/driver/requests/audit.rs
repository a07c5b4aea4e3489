//! Audit events, which record who requested which administrative action.

use quorate_proto::access::RoleGrant;
use quorate_proto::keys;
use quorate_proto::wire::access::{RoleBinding, RoleChange};
use quorate_proto::wire::placement as wire;

use super::RequestResult;
use crate::core::driver::{LeaderContext, LeaderRequest};

/// Maximum length of an audit event, in characters. The process log has the full text.
const MAX_TEXT_CHARS: usize = 1_024;

/// A request to record an `audit` event. It completes once the event is replicated.
#[derive(Debug)]
pub struct AuditEntry(pub String);

impl LeaderRequest for AuditEntry {
    type Response = ();

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let text =
            self.0.chars().take(MAX_TEXT_CHARS).map(|c| if c.is_control() { ' ' } else { c });
        let number =
            *ctx.side_effect_id.get_or_insert_with(|| ctx.leader.audit(text.collect(), ctx.at.now));
        Ok(ctx.when_durable(ctx.state.events().replicated_in(ctx.leader.term()) >= number))
    }
}

/// A request that changes the cluster.
pub trait AdminAction {
    /// Describes the action, as a phrase that follows "asked to".
    fn description(&self) -> String;
}

macro_rules! admin_actions {
    ($($request:ty, $binding:ident => $description:expr;)*) => {$(
        impl AdminAction for $request {
            fn description(&self) -> String {
                let $binding = self;
                $description
            }
        }
    )*};
}

admin_actions! {
    wire::CancelOperatorRequest, req => format!("cancel operator {}", req.operator_id);
    wire::RemoveGcHoldRequest, req => format!("remove the GC hold {:?}", req.name);
    wire::SetSchedulerRequest, req => {
        format!("{} the scheduler {:?}", if req.paused { "pause" } else { "resume" }, req.name)
    };
    wire::ChangeMemberRequest, req => {
        let group = match req.region_id {
            0 => "placement/".to_owned(),
            region => format!("r{region}/s"),
        };
        let preview = if req.preview { "preview: " } else { "" };
        let force = if req.force { ", by force" } else { "" };
        let action = req.action().as_str_name().to_lowercase();
        let replacement = label_with_id(&format!(" with {group}"), req.with_node_id);
        format!("{preview}{action} {group}{}{replacement}{force}", req.node_id)
    };
    wire::ChangeReplicaRequest, req => {
        let add = label_with_id(" +s", req.add_store_id);
        let remove = label_with_id(" -s", req.remove_store_id);
        format!("change the replicas of r{}:{add}{remove}", req.region_id)
    };
    wire::PruneLearnersRequest, req => {
        format!("prune the learners{}", label_with_id(" on s", req.store_id))
    };
    wire::MergeRegionRequest, req => {
        format!("merge r{}{}", req.source_id, label_with_id(" into r", req.target_id))
    };
    wire::RemoveStoreRequest, req => match (req.cancel, req.dead) {
        (true, _) => format!("cancel the removal of s{}", req.store_id),
        (false, true) => {
            format!("replace s{}{}", req.store_id, label_with_id(" with s", req.with_store_id))
        }
        (false, false) => format!("remove s{}", req.store_id),
    };
    wire::DrainStoreRequest, req => {
        format!("{} s{}", if req.drained { "drain" } else { "undrain" }, req.store_id)
    };
    wire::ChangeSettingsRequest, req => {
        let all = req.settings.iter().map(|set| format!("{}={:?}", set.name, set.value));
        format!("set {}", all.collect::<Vec<_>>().join(", "))
    };
    wire::CorrectRulesRequest, _req => "correct the placement rules".to_owned();
    wire::SplitRegionRequest, req => match req.keys.as_slice() {
        [] => format!("split r{}", req.region_id),
        [only_key] => format!("split at {}", keys::show(only_key)),
        [first, ..] => format!("split at {} keys from {}", req.keys.len(), keys::show(first)),
    };
    wire::TransferLeaderRequest, req => {
        format!("transfer the leader of r{}{}", req.region_id, label_with_id(" to s", req.to_store))
    };
    wire::TransferPlacementLeaderRequest, req => {
        format!("transfer the leader of placement{}", label_with_id(" to member ", req.to_member))
    };
    RoleChange, req => {
        let clear = req.clear.then(|| "clear all roles".to_owned()).into_iter();
        let all = clear.chain(grants("revoke", &req.revoke)).chain(grants("grant", &req.grant));
        all.collect::<Vec<_>>().join(", ")
    };
}

/// Returns `description` followed by `id`, or an empty string if `id` is 0.
fn label_with_id(description: &str, id: u64) -> String {
    if id == 0 { String::new() } else { format!("{description}{id}") }
}

fn grants(verb: &str, all: &[RoleBinding]) -> impl Iterator<Item = String> {
    all.iter().cloned().flat_map(RoleGrant::try_from).map(move |grant| format!("{verb} {grant}"))
}
