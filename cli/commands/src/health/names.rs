//! The names and states by which people know a cluster's processes.
//!
//! Placement names a process by the id of its store or its member. A node is both, so text for
//! people uses the node's name instead.

use std::collections::BTreeMap;

use quorate_placement::core::leader::availability::{SILENT, STORE_SILENT};
use quorate_proto::wire::placement::StoreStatus;
use quorate_proto::{StoreId, store_state};
use quorate_wire::advice::node_name;
use quorate_wire::placement::NodeStatus;

use super::report::ClusterReport;
use super::store_id;

/// The label that groups nodes.
const ZONE_LABEL: &str = "zone";

impl ClusterReport {
    /// Returns a node's name. A node whose address another has taken is the former one of that name.
    pub(crate) fn node_name(&self, node: &NodeStatus) -> String {
        let is_newer = |it: &NodeStatus| it.address == node.address && it.store_id > node.store_id;
        let former = if self.nodes().iter().any(is_newer) { "former " } else { "" };
        format!("{former}{}", node_name(&node.address))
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
        self.node_of(process).map_or_else(|| process.to_owned(), |node| self.node_name(node))
    }

    /// Replaces the stores and members in placement's text by their nodes, except in commands.
    pub fn with_node_names(&self, text: &str) -> String {
        // A colon or a dot can also be part of an address.
        let is_in_word = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.' | '/' | ':');
        let (mut named, mut is_command) = (String::new(), false);
        for piece in text.split_inclusive(|c| !is_in_word(c)) {
            let word = piece.trim_end_matches(|c| !is_in_word(c)).trim_end_matches(['.', ':']);
            match self.node_of(word).filter(|_| !is_command) {
                None => named += word,
                Some(node) => {
                    let name = self.node_name(node);
                    // Placement writes `placement-1 on s1`, which needs the name only once.
                    let repeated = format!("placement on {name} on ");
                    if word != StoreId(node.store_id).to_string() {
                        named += "placement on ";
                    } else if named.ends_with(&repeated) {
                        named.truncate(named.len() - format!("{name} on ").len());
                    }
                    named += &name;
                }
            }
            named += &piece[word.len()..];
            is_command ^= piece.ends_with('`');
        }
        named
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
