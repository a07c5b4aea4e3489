//! Finds the node, the state and the zone of a process in a report.

use std::collections::BTreeMap;

use quorate_placement::core::cluster::labels::ZONE_LABEL;
use quorate_placement::core::leader::SILENT;
use quorate_placement::core::leader::availability::STORE_SILENT;
use quorate_proto::wire::placement::{MemberStatus, NodeStatus, StoreStatus};
use quorate_proto::{StoreId, store_state};

use super::report::ClusterReport;
use super::store_id;

impl ClusterReport {
    /// Returns a node's name. A node whose address another has taken is the former one of that name.
    pub(crate) fn node_name(&self, node: &NodeStatus) -> String {
        self.names().name(StoreId(node.store_id))
    }

    /// Returns the node of a store (`s2`) or of a placement member (by its name).
    pub(crate) fn node_of(&self, process: &str) -> Option<&NodeStatus> {
        self.nodes().iter().find(|node| {
            StoreId(node.store_id).to_string() == process
                || self.node_member(node).is_some_and(|member| member.name == process)
        })
    }

    /// Returns the name of a process's node, or else of the process.
    pub(crate) fn name_of(&self, process: &str) -> String {
        self.names().process_name(process)
    }

    /// Returns whether a store that belongs to the cluster does not respond.
    pub(crate) fn has_failed(&self, entry: &StoreStatus) -> bool {
        let name = store_id(entry).to_string();
        let is_silent = || {
            self.status.conditions.iter().any(|it| it.process == name && it.kind == STORE_SILENT)
        };
        !self.is_link_broken(&name, "placement")
            && match entry.state.as_str() {
                SILENT | store_state::SUSPECT | store_state::DOWN => true,
                store_state::LEAVING => is_silent(),
                _ => false,
            }
    }

    /// Returns a node's state in one word: joining, up, silent, down or leaving.
    pub(crate) fn node_condition(&self, node: &NodeStatus) -> String {
        match self.node_state(node) {
            store_state::SUSPECT => SILENT.to_lowercase(),
            state => state.to_lowercase(),
        }
    }

    /// Returns a node's state for people. A node whose placement member does not keep up may just
    /// have stopped, so it is shown with the age of its last report instead of as up.
    pub(crate) fn node_condition_text(&self, node: &NodeStatus) -> String {
        let is_behind =
            |it: &MemberStatus| !it.healthy || (!it.learner && super::is_lagging(self, it));
        let is_in_doubt = self.node_member(node).is_some_and(is_behind);
        match self.node_store(node).filter(|it| is_in_doubt && it.state == store_state::UP) {
            Some(entry) => format!("heard {:.1} s ago", entry.silent_ms as f64 / 1e3),
            None => self.node_condition(node),
        }
    }

    /// Returns the zones in which no store responds, unless that is so everywhere.
    pub(crate) fn failed_zones(&self) -> Vec<&str> {
        let mut zones: BTreeMap<Option<&str>, bool> = BTreeMap::new();
        for entry in self.status.stores.iter().filter(|it| it.state != store_state::LEFT) {
            *zones.entry(zone(entry)).or_insert(true) &= self.has_failed(entry);
        }
        let has_survivors = zones.values().any(|has_failed| !has_failed);
        zones.into_iter().filter(|it| it.1 && has_survivors).filter_map(|it| it.0).collect()
    }
}

/// Returns a store's zone, if it has one.
pub(crate) fn zone(entry: &StoreStatus) -> Option<&str> {
    let mut labels = entry.store.as_ref()?.labels.iter();
    labels.find(|label| label.key == ZONE_LABEL).map(|label| label.value.as_str())
}
