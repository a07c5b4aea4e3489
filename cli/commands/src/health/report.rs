//! Fetches placement's health report, from a leader of this release or an older one.

use quorate_client::{Error, PlacementClient};
use quorate_placement::core::cluster::nodes::Seat;
use quorate_placement::core::cluster::stores::SILENT_AFTER;
use quorate_placement::core::health::conditions::RULE_UNSATISFIABLE;
use quorate_placement::core::leader::availability::{SILENT, STORE_SILENT};
use quorate_proto::wire::placement::{MemberStatus, StatusResponse, StoreStatus};
use quorate_proto::{StoreId, store_state};
use quorate_wire::advice::node_name;
use quorate_wire::placement::{BrokenLink, NodeStatus, ResilienceResponse, StoreOutlook};

use crate::id;
use crate::output;

/// A snapshot of the cluster's status and fault tolerance.
#[derive(Clone, Debug, Default)]
pub struct ClusterReport {
    /// The status. A store that has stopped responding has the state [`SILENT`] instead of `Up`.
    pub status: StatusResponse,
    /// The fault tolerance, with its `status` field moved out. `None` if the leader runs an older
    /// release.
    pub(crate) resilience: Option<ResilienceResponse>,
}

impl ClusterReport {
    /// Fetches the report from the placement leader.
    ///
    /// # Errors
    /// No placement leader responds, or the leader rejects the request.
    pub async fn fetch(placement: &PlacementClient) -> Result<Self, Error> {
        match placement.full_resilience().await {
            Ok(mut resilience) => {
                let status = quorate_wire::transcode(&resilience.status.take().unwrap_or_default())
                    .map_err(|error| Error::Refused {
                        operation: "status",
                        reason: error.to_string(),
                    })?;
                Ok(Self::new(status, Some(resilience)))
            }
            // An older leader lacks this RPC. Any other rejection recurs in the fallback call.
            Err(Error::Refused { .. }) => Ok(Self::new(placement.status().await?, None)),
            Err(error) => Err(error),
        }
    }

    /// Creates a report and marks the silent (unresponsive) stores. An older leader does not list
    /// them, so they are then identified by the age of their last heartbeat.
    pub(crate) fn new(mut status: StatusResponse, resilience: Option<ResilienceResponse>) -> Self {
        for entry in status.stores.iter_mut().filter(|entry| entry.state == store_state::UP) {
            let name = format!("s{}", entry.store.as_ref().map_or(0, |store| store.id));
            let is_silent = match resilience {
                Some(_) => {
                    status.conditions.iter().any(|it| it.process == name && it.kind == STORE_SILENT)
                }
                None => u128::from(entry.silent_ms) >= SILENT_AFTER.as_millis(),
            };
            if is_silent {
                SILENT.clone_into(&mut entry.state);
            }
        }
        Self { status, resilience }
    }

    /// Returns the nodes, oldest first.
    pub(crate) fn nodes(&self) -> &[NodeStatus] {
        self.resilience.as_ref().map_or(&[], |it| &it.nodes)
    }

    /// Finds a node by its store (`s2`), its address, or its host if that has only one node. The
    /// name may start with `node/`. An address names the newest node that has it.
    pub(crate) fn find_node(&self, name: &str) -> Option<&NodeStatus> {
        find_named(self.nodes(), name)
    }

    /// Like [`Self::find_node`], among the nodes that were removed or replaced.
    pub(crate) fn find_former_node(&self, name: &str) -> Option<&NodeStatus> {
        find_named(&self.resilience.as_ref()?.former_nodes, name)
    }

    /// Returns what can be done about a store that does not respond, if placement has said so.
    pub(crate) fn outlook(&self, store: StoreId) -> Option<&StoreOutlook> {
        self.resilience.as_ref()?.outlooks.iter().find(|it| it.store_id == store.0)
    }

    /// Returns the entry of a node's store.
    pub(crate) fn node_store(&self, node: &NodeStatus) -> Option<&StoreStatus> {
        self.status.stores.iter().find(|entry| super::store_id(entry).0 == node.store_id)
    }

    /// Returns the state of a node's store.
    pub(crate) fn node_state(&self, node: &NodeStatus) -> &str {
        self.node_store(node).map_or("", |entry| &entry.state)
    }

    /// Returns a node's placement member.
    pub(crate) fn node_member(&self, node: &NodeStatus) -> Option<&MemberStatus> {
        self.status.members.iter().find(|member| member.id == node.member_id)
    }

    /// Counts the nodes with this kind of seat.
    pub(crate) fn count_seats(&self, seat: Seat) -> usize {
        self.nodes().iter().filter(|node| node.seat == seat.name()).count()
    }

    /// Returns the broken links between running processes.
    pub(crate) fn broken_links(&self) -> &[BrokenLink] {
        self.resilience.as_ref().map_or(&[], |it| &it.broken_links)
    }

    /// Returns whether the link between two named processes is broken in either direction.
    pub(crate) fn is_link_broken(&self, one: &str, other: &str) -> bool {
        let mut ends = self.broken_links().iter().map(|it| (it.from.as_str(), it.to.as_str()));
        ends.any(|ends| ends == (one, other) || ends == (other, one))
    }

    /// Returns the number of regions in which no majority of the voters is known to run.
    pub(crate) fn lost_majorities(&self) -> u64 {
        let disconnected = self.resilience.as_ref().map_or(0, |it| it.disconnected_regions);
        self.status.without_quorum.saturating_sub(disconnected)
    }
}

fn find_named<'a>(nodes: &'a [NodeStatus], name: &str) -> Option<&'a NodeStatus> {
    let name = name.strip_prefix("node/").unwrap_or(name);
    let by_name = |node: &&NodeStatus| node.address == name || node_name(&node.address) == name;
    let mut named = nodes.iter().filter(|node| {
        node.address.rsplit_once(':').is_some_and(|(host, _)| host == name)
            || id::store_id(name) == Ok(StoreId(node.store_id))
    });
    nodes.iter().rfind(by_name).or_else(|| {
        let newest = named.next_back()?;
        named.all(|node| node.address == newest.address).then_some(newest)
    })
}

/// Prints a warning for each placement rule that the stores cannot satisfy. The caller's change is
/// already made, so a failure to fetch the status is ignored.
pub(crate) async fn warn_of_unsatisfiable_rules(placement: &PlacementClient) {
    let conditions = placement.status().await.map(|status| status.conditions).unwrap_or_default();
    for condition in conditions.iter().filter(|it| it.kind == RULE_UNSATISFIABLE) {
        output::note(&format!("warning: {} {}", condition.process, condition.text));
    }
}
