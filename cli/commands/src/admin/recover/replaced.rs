//! Resolves a name in `--lost` that a new process has taken over.
//!
//! Kubernetes restarts a pod that has lost its volume under the same name. That name then means the
//! stores that had it before. The new store is never declared lost.

use std::collections::BTreeSet;

use quorate_placement::core::driver::recovery::rebuild::ID_MARGIN;
use quorate_proto::StoreId;
use quorate_proto::wire::metapb::Region;
use quorate_proto::wire::recovery::StoreSurvey;

use super::show::join_ids;
use crate::exit::{CliFailure, CliResult};
use crate::names::Names;
use crate::output;

/// The facts that tell a new store from a survivor.
pub(super) struct Replacements<'a> {
    pub(super) names: &'a Names,
    /// The surveys of running stores, including all that `--lost` names.
    pub(super) surveys: &'a [StoreSurvey],
    /// The stores that some region counts among its peers.
    pub(super) peers: BTreeSet<StoreId>,
    /// The fenced stores whose addresses others have taken. A rebuilt placement has no name for them.
    pub(super) nameless: Vec<StoreId>,
}

impl Replacements<'_> {
    /// Returns the known stores that had `name` before the one that runs there now, or `None` if no
    /// store runs there.
    ///
    /// # Errors
    /// The running store holds data, and is not the replacement of a lost store.
    pub(super) fn predecessors(&self, name: &str) -> CliResult<Option<Vec<StoreId>>> {
        let survey_of = |store: &StoreId| self.surveys.iter().find(|it| it.store_id == store.0);
        let mut earlier = self.names.stores_ever_at(name);
        let Some(running) = earlier.iter().find_map(survey_of) else { return Ok(None) };
        earlier.retain(|store| survey_of(store).is_none());

        let store = StoreId(running.store_id);
        if !running.replicas.is_empty() && !self.is_taking_over(store, &earlier) {
            return Err(CliFailure::error(format!(
                "{name} is alive, and holds this cluster's data as {store}: --lost must list only \
                 permanently lost stores. If it has replaced a lost one, omit its name"
            )));
        }
        let mut note = format!("{name} now runs the new store {store}, which stays in the cluster");
        if !earlier.is_empty() {
            note += &format!("; {} had that name before", join_ids(&earlier));
        }
        output::note(&note);
        Ok(Some(earlier))
    }

    /// Returns whether `store` has joined in place of a store that regions still depend on. Such a
    /// store is empty only for a moment: the regions that still have a quorum send it replicas.
    fn is_taking_over(&self, store: StoreId, earlier: &[StoreId]) -> bool {
        let is_needed = |old: &&StoreId| self.peers.contains(old);
        let follows_known = earlier.iter().filter(is_needed).any(|old| store > *old);
        // A rebuild skips this many ids, so a survivor's id is not that far above a fenced store's.
        let follows_rebuild =
            self.nameless.iter().filter(is_needed).any(|old| store.0 > old.0 + ID_MARGIN);
        follows_known || follows_rebuild
    }
}

/// Returns the stores of all peers of these regions.
pub(super) fn peer_stores<'a>(regions: impl Iterator<Item = &'a Region>) -> BTreeSet<StoreId> {
    regions.flat_map(|region| &region.peers).map(|peer| StoreId(peer.store_id)).collect()
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::recovery::ReplicaSurvey;

    use super::*;

    const FORMER: StoreId = StoreId(5);

    /// Resolves `db2`, where `running` has this many replicas. `is_named` says whether the store
    /// [`FORMER`] is known to have been there, and `is_peer` whether a region still lists it.
    fn resolve(running: u64, replicas: usize, is_named: bool, is_peer: bool) -> Option<usize> {
        let former_address = if is_named { "db2:2381" } else { "" };
        let stores = [(FORMER, former_address), (StoreId(running), "db2:2381")];
        let replicas = vec![ReplicaSurvey::default(); replicas];
        let replacements = Replacements {
            names: &Names::of_stores(stores.into_iter()),
            surveys: &[StoreSurvey { store_id: running, replicas, ..StoreSurvey::default() }],
            peers: is_peer.then_some(FORMER).into_iter().collect(),
            nameless: (!is_named).then_some(FORMER).into_iter().collect(),
        };
        assert_eq!(replacements.predecessors(&format!("s{running}")), Ok(None), "an id is exact");
        let earlier = replacements.predecessors("db2").ok()?.unwrap();
        assert!(!earlier.contains(&StoreId(running)));
        Some(earlier.len())
    }

    #[test]
    fn a_running_store_with_data_passes_only_while_it_replaces_a_lost_one() {
        let after_rebuild = ID_MARGIN + 10;
        assert_eq!(resolve(9, 0, true, false), Some(1), "an empty store");
        assert_eq!(resolve(9, 1, true, true), Some(1), "it has got its first replica");
        assert_eq!(resolve(9, 1, true, false), None, "the repair is over");
        assert_eq!(resolve(2, 1, true, true), None, "the older store is back");
        assert_eq!(resolve(after_rebuild, 1, false, true), Some(0));
        assert_eq!(resolve(after_rebuild, 1, false, false), None, "the recovery is over");
        assert_eq!(resolve(9, 1, false, true), None, "a survivor");
    }
}
