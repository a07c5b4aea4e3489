//! Chooses the routes to save in placement's log, so that a new leader can serve them at once.

use std::collections::BTreeSet;

use quorate_proto::RegionId;
use quorate_proto::limits::MAX_KEY_BYTES;

use super::Reports;
use crate::core::cluster::tree::SavedRegion;
use crate::core::replicated::command::{Command, Plan};
use crate::core::replicated::state::ClusterState;

/// Limit on the total key bytes of the regions in one `SaveRegions` command.
const SAVED_KEY_BYTES: usize = 1 << 20;

impl Reports {
    /// Adds the regions that were created or saved through the log since this term started, that
    /// is, the bootstrap regions.
    pub(crate) fn load_saved_regions(&mut self, state: &ClusterState) {
        for info in state.saved_regions().iter() {
            // An error means that the tree already has a newer version.
            let _ = self.tree.insert(info.as_ref().clone());
        }
    }

    /// Returns at most `limit` regions whose routes or sizes changed, and marks them as saved. If
    /// saving fails, pass them to [`Self::mark_unsaved`].
    pub(crate) fn take_unsaved(&mut self, limit: usize) -> Vec<SavedRegion> {
        let mut saved = Vec::new();
        let mut key_bytes = 0;
        while saved.len() < limit && key_bytes < SAVED_KEY_BYTES {
            let Some(id) = self.unsaved_routes.pop_first() else { break };
            // Include regions that have left the tree, as after a merge: the next leader needs
            // their last configuration.
            if let Some(info) = self.tree.get(id).or_else(|| self.tree.former(id)) {
                key_bytes += info.region.range.start.len() + info.region.range.end.len();
                saved.push(info.to_saved());
            }
        }
        saved
    }

    /// Marks regions as unsaved again after a failed proposal.
    pub(crate) fn mark_unsaved(&mut self, regions: &[SavedRegion]) {
        self.unsaved_routes.extend(regions.iter().map(|saved| saved.region.id));
    }

    /// Returns the `SaveRegions` commands that must precede a [`Plan`] in the log, for two reasons.
    ///
    /// - A replica's lifecycle record is dropped once its region lists the replica, so a new
    ///   placement leader with the plan but an older route would not know of the replica at all.
    /// - A store may still hold an uninitialized replica that was removed from the source region of
    ///   a merge. After the merge the source sends no reports, so a new placement leader needs the
    ///   source's saved peer list to recognize that replica as stale and have it destroyed.
    pub(crate) fn routes_of(&self, plan: &Plan, state: &ClusterState) -> Vec<Command> {
        let saved = |region| state.saved_regions().get(region).map(|info| info.region.epoch);
        let merges = plan.operators.iter().filter(|it| it.goal.merge_target().is_some());
        let planned: BTreeSet<RegionId> =
            plan.lifecycles.iter().map(|it| it.0).chain(merges.map(|it| it.region)).collect();
        let routes: Vec<SavedRegion> = planned
            .into_iter()
            .filter_map(|region| self.tree.get(region))
            .filter(|info| saved(info.region.id) != Some(info.region.epoch))
            .map(|info| info.to_saved())
            .collect();
        let batches = routes.chunks(SAVED_KEY_BYTES / (2 * MAX_KEY_BYTES));
        batches.map(|batch| Command::SaveRegions(batch.to_vec())).collect()
    }
}
