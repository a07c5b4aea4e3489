//! Ensures that every process supports the cluster's `cluster_version`. The version cannot be
//! raised while an older binary runs, and afterwards older binaries cannot join.

use std::collections::BTreeMap;

use quorate_proto::NodeId;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement as wire;

use super::{POLL_INTERVAL, REPLICATION_TIMEOUT, RequestResult};
use crate::core::cluster::stores::StoreInfo;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::{CommandOutcome, StoreJoinRequest};

/// Maximum number of processes that one error lists.
const MAX_LISTED: usize = 8;

impl LeaderContext<'_> {
    fn cluster_version(&self) -> u32 {
        self.state.cluster().map_or(0, |cluster| cluster.version)
    }

    /// Returns whether the cluster may still depend on a store, which a raise would lock out if it
    /// runs an older release.
    fn must_support_version(&self, store: &StoreInfo) -> bool {
        if store.persisted_state.is_gone() {
            return false;
        }
        // A store that placement does not hear may be running, and voting. One that seems to have
        // lost its data may only have started without its volume.
        !self.leader.stores().is_lost(store, self.at.now)
            || self.leader.tree().hosted_by(store.id).next().is_some()
    }

    /// Refuses a process if the newest version that it supports (`supported_version`) is below the
    /// cluster version.
    pub(super) fn check_binary_version(
        &self,
        supported_version: u32,
    ) -> Result<(), PlacementRefusal> {
        let version = self.cluster_version();
        if supported_version >= version {
            return Ok(());
        }
        let message = format!(
            "this program is too old for a cluster with cluster_version {version}, whose data it \
             would misread; start the newer version of quorate that the others run"
        );
        Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, message))
    }
}

impl LeaderRequest for wire::JoinRequest {
    type Response = wire::JoinResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_binary_version(self.known_version)?;
        StoreJoinRequest::from(self.clone()).evaluate(ctx)
    }

    fn on_applied(
        &mut self,
        response: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        ctx.check_binary_version(self.known_version)?;
        StoreJoinRequest::from(self.clone()).on_applied(response, ctx)
    }
}

/// A request to check whether `cluster_version` may be raised. Ignores stores that are removed or
/// dead, and those that are lost and have had all their replicas replaced.
#[derive(Debug)]
pub struct CheckUpgrade {
    /// The new version.
    pub version: u32,
    /// The newest version supported by each placement member that responded to a recent probe.
    pub members: BTreeMap<NodeId, u32>,
}

impl LeaderRequest for CheckUpgrade {
    type Response = ();

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let (state, contacts) = (ctx.state, ctx.leader.stores());
        // Anything other than a valid increase is left to the normal validation of settings.
        if self.version <= ctx.cluster_version() || self.version > KNOWN_VERSION {
            return Ok(RequestStep::Response(()));
        }
        let others = ctx.local.members(state).filter(|member| member.id != ctx.local.me.id);
        let mut binaries: Vec<_> = others
            .map(|member| (member.name.clone(), self.members.get(&member.id).copied()))
            .collect();
        for store in state.stores().values().filter(|store| ctx.must_support_version(store)) {
            // A report from the store's previous process may describe another binary.
            let last = contacts.last(store.id).filter(|last| last.incarnation == store.incarnation);
            match last.map(|last| last.stats.known_version) {
                None if ctx.waited < REPLICATION_TIMEOUT => {
                    return Ok(RequestStep::Wait(POLL_INTERVAL));
                }
                supported_version => binaries.push((store.id.to_string(), supported_version)),
            }
        }
        let obstacles =
            binaries.into_iter().filter_map(|(name, supported_version)| match supported_version {
                Some(supported_version) if supported_version >= self.version => None,
                Some(_) => Some(format!("{name} runs an older program")),
                None => Some(format!("{name} does not respond")),
            });
        let obstacles: Vec<String> = obstacles.take(MAX_LISTED).collect();
        if obstacles.is_empty() {
            return Ok(RequestStep::Response(()));
        }
        let message = format!(
            "cannot raise cluster_version from {}: {}; upgrade those processes, or replace the \
             dead ones",
            ctx.cluster_version(),
            obstacles.join(", ")
        );
        Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, message))
    }
}
