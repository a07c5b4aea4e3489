//! What a cluster of nodes survives, and what would improve that.
//!
//! A node's store and its placement member fail together, so they count as one failure.

use std::iter::{once, repeat};

use quorate_advice::{self as advice, Advice};
use quorate_placement::core::cluster::nodes::{MIN_REDUNDANT_NODES, Seat};
use quorate_placement::core::leader::MAX_VOTERS;
use quorate_proto::wire::metapb;

use super::remedies::add;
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

/// Returns how a cluster whose nodes all work would survive more than `survived` failures.
pub(super) fn growth(report: &ClusterReport, survived: u64) -> Vec<Advice> {
    let (status, nodes) = (&report.status, report.nodes());
    let needed = 2 * survived as usize + 3;
    if needed > MAX_VOTERS {
        return Vec::new();
    }
    let separate = status.members.iter().filter(|it| nodes.iter().all(|n| n.member_id != it.id));
    let machines = count_stores(report).min(nodes.len() + separate.count());
    let mut steps = Vec::new();
    if machines < needed {
        steps.push(add(report, &plural(needed - machines, "node")));
    }
    if (status.replicas as usize) < needed {
        steps.push(advice::set_replicas(needed));
    }
    let ruled_voters = report.resilience.fewest_ruled_voters as usize;
    if (1..needed).contains(&ruled_voters) {
        steps.push(advice::raise_rules(needed));
    }
    if steps.is_empty() {
        steps.push(advice::wait_for("replicas and placement members to catch up and vote"));
    }
    let goal = format!("to survive {}", plural(survived + 1, "node failure"));
    let conditions = once(goal).chain(repeat("after that".to_owned()));
    steps.into_iter().zip(conditions).map(|(it, when)| it.when(when)).collect()
}

#[cfg(test)]
#[path = "survival_tests.rs"]
mod tests;
