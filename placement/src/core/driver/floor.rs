//! Raises the cluster version of old data to the floor, before a new leader serves
//! (`docs/design/routing.md#the-floor`).
//!
//! The raise does not ask which releases the other processes run. A process that is too old is
//! refused wherever it connects, and a dead one must not keep the data from opening.

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION};

use super::tasks::LeaderProposal;
use super::{DriverEffect, ExitReason, PlacementDriver};
use crate::core::replicated::command::Command;
use crate::core::replicated::settings::{
    BadSetting, CLUSTER_VERSION_NAME, REPLICAS, usable_replicas,
};
use crate::core::replicated::state::{ClusterInfo, ClusterState};

impl PlacementDriver {
    /// Takes the next step of the raise. `cluster` is below the floor, and no proposal is pending.
    pub(super) fn raise_to_floor(
        &mut self,
        cluster: ClusterInfo,
        state: &ClusterState,
        now: Instant,
    ) {
        if !self.work.has_applied_own_entry {
            // The raise depends on the state, which unapplied entries of earlier terms may change.
            // This command changes nothing, and is applied after them.
            let barrier = Command::ExtendTime { ceiling_ms: state.counters().time_ceiling_ms };
            return self.work.propose_takeover(LeaderProposal::Barrier, barrier.encode(), now);
        }
        match raise_entry(cluster, state) {
            Ok(entry) => self.work.propose_takeover(LeaderProposal::Floor, entry, now),
            Err(bad) => {
                let message = format!(
                    "cannot raise cluster_version from {} to {FLOOR_VERSION}: {bad}; start all \
                     processes on {FLOOR_RELEASE}, correct that with `quorate settings set`, and \
                     upgrade again",
                    cluster.version
                );
                self.work.effects.push(DriverEffect::Exit(ExitReason::BelowFloor(message)));
            }
        }
    }
}

/// Returns the log entry that raises the version and makes the quotas limit live data. Both
/// commands are in one entry, so that no crash separates them. Members of 0.1.8 apply them alike.
fn raise_entry(cluster: ClusterInfo, state: &ClusterState) -> Result<Bytes, BadSetting> {
    let mut changes = vec![(CLUSTER_VERSION_NAME.to_owned(), FLOOR_VERSION.to_string())];
    // A change of any setting is refused while the number of replicas is invalid.
    let replicas = usable_replicas(cluster.replicas);
    if replicas != cluster.replicas {
        changes.push((REPLICAS.to_owned(), replicas.to_string()));
    }
    state.check_settings(&changes)?;
    let mut entry = Vec::from(Command::ChangeSettings(changes).encode());
    if let Some(update) = state.quota_conversion() {
        entry.extend_from_slice(&Command::UpdateQuotas(update).encode());
    }
    Ok(entry.into())
}
