//! What a cluster of nodes survives, and what would improve that.
//!
//! A node's store and its placement member fail together, so they count as one failure.

use quorate_placement::core::cluster::nodes::{MIN_REDUNDANT_NODES, Seat};
use quorate_placement::core::leader::MAX_VOTERS;
use quorate_proto::store_state;
use quorate_proto::wire::metapb;

use super::report::ClusterReport;
use crate::output::plural;

/// Returns how many nodes may fail, given how many stores and placement members may. Returns `None`
/// if the cluster has no nodes.
pub(super) fn node_failures(report: &ClusterReport, stores: u64, members: u64) -> Option<u64> {
    if report.nodes().is_empty() {
        return None;
    }
    // A joint configuration also needs a majority of its former voters.
    if report.count_seats(Seat::Changing) > 0 {
        return Some(0);
    }
    let can_stop_placement = report.count_seats(Seat::Voter) as u64 > members;
    Some(if can_stop_placement { stores.min(members) } else { stores })
}

/// Returns whether the cluster consists of one or two nodes. It then lacks replicas by choice.
pub(super) fn is_small(report: &ClusterReport) -> bool {
    !report.nodes().is_empty() && count_stores(report) < MIN_REDUNDANT_NODES
}

/// Counts the nodes, and the other stores that are neither removed nor without an address.
fn count_stores(report: &ClusterReport) -> usize {
    let stores = report.status.stores.iter().filter_map(|entry| entry.store.as_ref());
    let is_node = |id| report.nodes().iter().any(|node| node.store_id == id);
    stores.filter(|store| is_node(store.id) || store.state() == metapb::StoreState::Up).count()
}

/// Returns the steps that would let a cluster survive more than `survived` node failures.
pub(super) fn advice(report: &ClusterReport, survived: u64) -> Vec<String> {
    let failed = report.nodes().iter().filter(|node| {
        let working = [store_state::JOINING, store_state::UP, store_state::LEAVING];
        !working.contains(&report.node_state(node))
    });
    let repairs = failed.map(|node| {
        let (address, store) = (&node.address, node.store_id);
        let has_successor = report.find_node(address).is_some_and(|it| it.store_id != store);
        match has_successor && report.node_state(node) == store_state::DOWN {
            true => format!("wait for the new node at {address} to take over from s{store}"),
            false => format!(
                "start the node at {address} again; if it is lost for good, make sure that \
                 another can take over, and run `quorate node remove s{store} --dead`"
            ),
        }
    });
    let repairs: Vec<String> = repairs.collect();
    if repairs.is_empty() { growth(report, survived).into_iter().collect() } else { repairs }
}

/// Returns how a cluster whose nodes all work would survive one more failure.
fn growth(report: &ClusterReport, survived: u64) -> Option<String> {
    let (status, nodes) = (&report.status, report.nodes());
    let needed = 2 * survived as usize + 3;
    if needed > MAX_VOTERS {
        return None;
    }
    let separate = status.members.iter().filter(|it| nodes.iter().all(|n| n.member_id != it.id));
    let machines = count_stores(report).min(nodes.len() + separate.count());
    let mut steps = Vec::new();
    if machines < needed {
        let (more, seed) = (plural(needed - machines, "node"), &nodes.first()?.address);
        steps.push(format!("add {more} with `quorate start --advertise HOST --join {seed}`"));
    }
    if (status.replicas as usize) < needed {
        steps.push(format!("run `quorate settings set replicas={needed}`"));
    }
    if steps.is_empty() {
        steps.push("wait for replicas and placement members to catch up and vote".to_owned());
    }
    Some(format!("to survive {}, {}", plural(survived + 1, "node failure"), steps.join(" and ")))
}

#[cfg(test)]
#[path = "survival_tests.rs"]
mod tests;
