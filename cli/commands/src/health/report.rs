//! Fetches placement's health report, which the status and the console show.

use quorate_advice::{self as advice, Advice};
use quorate_client::{Error, PlacementClient};
use quorate_placement::core::cluster::nodes::Seat;
use quorate_placement::core::health::conditions::RULE_UNSATISFIABLE;
use quorate_placement::core::leader::SILENT;
use quorate_placement::core::leader::availability::STORE_SILENT;
use quorate_placement::core::replicated::settings::CLUSTER_VERSION_NAME;
use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION};
use quorate_proto::wire::placement::{
    BrokenLink, DataSize, MemberStatus, NodeStatus, QuotaUsage, ResilienceResponse, RuleWarning,
    Settling, StatusResponse, StoreOutlook, StoreStatus,
};
use quorate_proto::{StoreId, reason, store_state};

use crate::names::{Intent, Names};
use crate::output;

/// A snapshot of the cluster's status and fault tolerance.
#[derive(Clone, Debug, Default)]
pub struct ClusterReport {
    /// The status. A store that has stopped responding has the state [`SILENT`] instead of `Up`.
    pub status: StatusResponse,
    /// The fault tolerance, with the fields `status`, `data` and `settling` moved out.
    pub(crate) resilience: ResilienceResponse,
    /// The size of the data.
    pub(crate) data: DataSize,
    /// Whether placement has settled.
    pub(crate) settling: Settling,
    /// The quotas. Only `quorate status` fetches them.
    pub(crate) quotas: Vec<QuotaUsage>,
    names: Names,
}

impl ClusterReport {
    /// Fetches the report from the placement leader.
    ///
    /// # Errors
    /// No placement leader responds, or the leader rejects the request or is too old.
    pub async fn fetch(placement: &PlacementClient) -> Result<Self, Error> {
        check_release(placement).await?;
        let mut resilience = placement.resilience().await?;
        let status = resilience.status.take().unwrap_or_default();
        Ok(Self::new(status, resilience))
    }

    /// Creates a report and marks the silent (unresponsive) stores.
    pub(crate) fn new(mut status: StatusResponse, mut resilience: ResilienceResponse) -> Self {
        for entry in status.stores.iter_mut().filter(|entry| entry.state == store_state::UP) {
            let name = super::store_id(entry).to_string();
            if status.conditions.iter().any(|it| it.process == name && it.kind == STORE_SILENT) {
                SILENT.clone_into(&mut entry.state);
            }
        }
        let names = Names::new(&status, &resilience.nodes, &resilience.former_nodes);
        let data = resilience.data.take().unwrap_or_default();
        let settling = resilience.settling.take().unwrap_or_default();
        Self { status, resilience, data, settling, quotas: Vec::new(), names }
    }

    /// Returns the names of the cluster's processes.
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// Returns the addresses of the nodes and of the placement members.
    pub fn placement_addresses(&self) -> Vec<String> {
        let members = self.status.members.iter().map(|it| &it.address);
        self.nodes().iter().map(|it| &it.address).chain(members).cloned().collect()
    }

    /// Returns a warning if only some stores have `require_encryption`.
    pub(crate) fn encryption_warning(&self) -> Option<String> {
        let ids = Some(&self.resilience.unguarded_store_ids).filter(|it| !it.is_empty())?;
        let names = Vec::from_iter(ids.iter().map(|id| self.names.process_name(&format!("s{id}"))));
        Some(format!(
            "require_encryption is not set on {}, unlike on others, so data may be stored there in \
             plaintext",
            names.join(", ")
        ))
    }

    /// Returns the nodes, oldest first.
    pub(crate) fn nodes(&self) -> &[NodeStatus] {
        &self.resilience.nodes
    }

    /// Returns the node of a store, if that was removed or replaced.
    pub(crate) fn former_node(&self, store: StoreId) -> Option<&NodeStatus> {
        self.resilience.former_nodes.iter().find(|node| node.store_id == store.0)
    }

    /// Returns what can be done about a store that does not respond, if placement has said so.
    pub(crate) fn outlook(&self, store: StoreId) -> Option<&StoreOutlook> {
        self.resilience.outlooks.iter().find(|it| it.store_id == store.0)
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
        &self.resilience.broken_links
    }

    /// Returns whether the link between two named processes is broken in either direction.
    pub(crate) fn is_link_broken(&self, one: &str, other: &str) -> bool {
        let mut ends = self.broken_links().iter().map(|it| (it.from.as_str(), it.to.as_str()));
        ends.any(|ends| ends == (one, other) || ends == (other, one))
    }

    /// Returns the placement rules that do not cover the keys that they name.
    pub(crate) fn rule_warnings(&self) -> &[RuleWarning] {
        &self.resilience.rule_warnings
    }

    /// Returns the advice to correct the rules that miss keys, if any of them can be corrected.
    pub(crate) fn rule_advice(&self) -> Option<Advice> {
        let can_correct = self.rule_warnings().iter().any(|it| !it.moves.is_empty());
        can_correct.then(advice::correct_rules)
    }

    /// Returns the number of regions in which no majority of the voters is known to run.
    pub(crate) fn lost_majorities(&self) -> u64 {
        self.status.without_quorum.saturating_sub(self.resilience.disconnected_regions)
    }
}

/// Returns the step that must precede the start of any process on this release, if the cluster
/// serves below the floor, as one of 0.1.8 can.
pub fn upgrade_advice(status: &StatusResponse) -> Option<Advice> {
    // Version 0 means that the cluster has not been founded yet.
    let is_below_floor = (1..FLOOR_VERSION).contains(&status.cluster_version);
    is_below_floor.then(|| advice::raise_to_floor(status.cluster_version))
}

/// Fails if placement's leader runs a release before [`FLOOR_RELEASE`], whose responses lack fields.
/// Makes no call if a member has reported a version at the floor, which those of 0.1.8 do not.
pub(crate) async fn check_release(placement: &PlacementClient) -> Result<(), Error> {
    if placement.has_reached_floor() || placement.cluster_id() == 0 {
        return Ok(());
    }
    let settings = match placement.settings().await {
        // The command itself may not need the role `monitor`.
        Err(error) if error.is_permission_denied() => return Ok(()),
        result => result?,
    };
    // The default of this setting is the newest version that the leader supports.
    let setting = settings.iter().find(|it| it.name == CLUSTER_VERSION_NAME);
    let newest = setting.and_then(|it| it.default_value.parse::<u32>().ok());
    if newest >= Some(FLOOR_VERSION) {
        return Ok(());
    }
    let found = format!("placement's leader runs a release before {FLOOR_RELEASE}");
    Err(Error::Refused { operation: "connect", reason: reason::cluster_below_floor(&found) })
}

impl Names {
    /// Fetches the names from the placement leader.
    ///
    /// # Errors
    /// As [`ClusterReport::fetch`].
    pub async fn fetch(placement: &PlacementClient) -> Result<Self, Error> {
        Ok(ClusterReport::fetch(placement).await?.names)
    }

    /// Like [`Self::fetch`], but does not ask placement if all `arguments` can only be ids.
    pub(crate) async fn fetch_for(
        placement: &PlacementClient,
        arguments: &[impl AsRef<str>],
        intent: Intent,
    ) -> Result<Self, Error> {
        match arguments.iter().all(|it| crate::names::is_id(it.as_ref(), intent)) {
            true => Ok(Self::default()),
            false => Self::fetch(placement).await,
        }
    }
}

/// Prints a warning for each placement rule that the stores cannot satisfy, and with `checks_keys`
/// also for each that does not cover its keys. The caller's change is already made, so a failure to
/// fetch the status is ignored.
pub(crate) async fn warn_of_rules(placement: &PlacementClient, checks_keys: bool) {
    let Ok(report) = ClusterReport::fetch(placement).await else { return };
    for condition in report.status.conditions.iter().filter(|it| it.kind == RULE_UNSATISFIABLE) {
        output::note(&format!("warning: {} {}", condition.process, condition.text));
    }
    if checks_keys {
        for warning in report.rule_warnings() {
            output::note(&format!("warning: {}", warning.text));
        }
        if let Some(advice) = report.rule_advice() {
            output::note(&advice.to_string());
        }
    }
}
