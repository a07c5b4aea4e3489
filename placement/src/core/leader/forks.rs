//! Follows regions whose replicas have lost part of their history, as after the start of an older
//! copy of a data directory (`docs/design/damage.md#generations`).
//!
//! The leader of such a region reports an epoch or a term that the region tree rejects. So does a
//! deposed or lagging leader, and a report cannot tell them apart. The tree therefore never goes
//! back. Instead, a leader whose reports stay stale is ordered to *outrank* its *rivals*, the
//! regions in the tree that have its id or some of its keys:
//!
//! * The term is raised above the lost one, which is always safe in Raft. Replicas of the lost
//!   history then win no election, and detect that their logs differ.
//! * An older epoch is raised by a log entry that applies only at the reported epoch. A deposed
//!   leader cannot commit that entry, and in a lagging leader's log it follows the change that
//!   placement knows of. So it applies only if that change is lost.
//!
//! No order is sent while a rival has a leader: a history that serves clients is never discarded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::text::plural;
use quorate_proto::{Epoch, Peer, Region, RegionId, StoreId, Term};
use quorate_wire::generation;
use quorate_wire::phrase;
use quorate_wire::placement::Condition;
use quorate_wire::reason;
use quorate_wire::version::{Feature, allows};

use super::Leader;
use super::availability::has_majority;
use super::stale_replicas::NO_OPERATOR;
use crate::core::changes::operators::{OperatorStep, Order};
use crate::core::cluster::events::Severity;
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::state::ClusterState;

/// The event, and the condition of a store, for regions that have lost part of their history.
pub const HISTORY_FORKED: &str = "history-forked";
/// Time for which a leader's reports must be stale, and its rivals without a leader, before it is
/// ordered to outrank them. It lets a rival finish an election.
pub const DISPUTE_GRACE: Duration = Duration::from_secs(3);
/// Time for which a new placement leader waits for the first report of a rival's stores.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after its last stale report for which a dispute is shown as a condition.
const SHOWN_FOR: Duration = Duration::from_secs(3);
/// Time after its last stale report at which a dispute is forgotten.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// Maximum number of regions that one scan orders to outrank an unknown history.
const RAISES_PER_SCAN: usize = 1_024;

/// What a leader knows about lost histories, besides the replicated `min_epoch_version`.
#[derive(Debug, Default)]
pub(in crate::core) struct Forks {
    /// Regions whose leader's reports are rejected as stale.
    pub(super) disputes: BTreeMap<RegionId, Dispute>,
    /// Regions whose last reported leader has since reported that it no longer leads, and when.
    pub(super) stepped_down: BTreeMap<RegionId, Instant>,
    /// The highest region or peer id that a store has reported.
    pub(in crate::core) highest_reported_id: u64,
    /// Ids up to this one may be in use, even if the replicated state does not record them.
    pub(in crate::core) id_floor: u64,
    /// Stands in for `min_epoch_version` while the cluster version is too low to replicate that.
    unrecorded_version: u64,
    /// An epoch version that all regions are known to have reached.
    reached_version: u64,
}

/// A region whose leader's reports are rejected as stale.
#[derive(Debug)]
pub(super) struct Dispute {
    /// The store of the last stale report, and the epoch of all of them.
    store: StoreId,
    epoch: Epoch,
    opened_at: Instant,
    reported_at: Instant,
    /// The last report at which a rival may have had a leader, or else `opened_at`.
    opposed_at: Instant,
    /// `None` while the reports may be merely late, or if only their term is stale.
    state: Option<DisputeState>,
    is_announced: bool,
}

/// What a region with an older epoch is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DisputeState {
    /// The region is about to outrank its rivals.
    Raising,
    /// This rival has a leader.
    Opposed(RegionId),
    /// The cluster version is too low to raise an epoch.
    Unsupported,
}

impl Leader {
    /// Returns whether a region has a leader, as far as a responsive store has reported.
    pub(super) fn is_led(&self, info: &RegionStatus, now: Instant) -> bool {
        info.reported_leader().is_some_and(|store| !self.is_silent(store, now))
            && !self.forks.stepped_down.contains_key(&info.region.id)
    }

    /// Returns whether the store of a region's last leader still runs, although it does not report.
    fn is_led_unseen(&self, info: &RegionStatus, now: Instant) -> bool {
        info.reported_leader().is_some_and(|store| self.stores.is_heard(store, now))
            && !self.forks.stepped_down.contains_key(&info.region.id)
    }

    /// Returns whether a region may have a leader on a store that has yet to report.
    fn may_be_led(&self, info: &RegionStatus, now: Instant) -> bool {
        let has_reported =
            |peer: &Peer| self.stores.last(peer.store).is_some_and(|it| it.has_full_report);
        let may_run = |peer: &Peer| {
            !self.is_silent(peer.store, now)
                && self.stores.silence(peer.store, now) < FIRST_REPORT_TIMEOUT
        };
        has_majority(info, may_run)
            && info.region.peers.iter().any(|peer| may_run(peer) && !has_reported(peer))
    }

    /// Records that `store` does not lead the region as the tree has it.
    pub(super) fn record_not_leading(&mut self, store: StoreId, region: RegionId, now: Instant) {
        if self.tree.get(region).is_some_and(|info| info.reported_leader() == Some(store)) {
            self.forks.stepped_down.entry(region).or_insert(now);
        }
    }

    /// Returns whether the region lost its keys at this epoch or a later one. Such a report is
    /// stale even if no region holds those keys now, because clients may have cached one that did.
    pub(super) fn is_former(&self, region: &Region) -> bool {
        let former = self.tree.former(region.id);
        allows(self.cluster_version, Feature::RaisedEpochs)
            && former.is_some_and(|former| !former.region.epoch.is_stale_against(region.epoch))
    }

    pub(super) fn on_report_accepted(&mut self, store: StoreId, region: RegionId) {
        self.forks.stepped_down.remove(&region);
        if self.forks.disputes.get(&region).is_some_and(|dispute| dispute.store == store) {
            self.forks.disputes.remove(&region);
        }
    }

    /// Handles a leader's stale report of a region at an epoch. `repeated` is the whole report, if
    /// the region was already disputed.
    pub(super) fn on_report_rejected(
        &mut self,
        store: StoreId,
        (id, epoch): (RegionId, Epoch),
        repeated: Option<&RegionStatus>,
        now: Instant,
    ) {
        self.record_not_leading(store, id, now);
        let known = self.forks.disputes.remove(&id).filter(|dispute| dispute.epoch == epoch);
        let mut dispute = known.unwrap_or(Dispute {
            store,
            epoch,
            opened_at: now,
            reported_at: now,
            opposed_at: now,
            state: None,
            is_announced: false,
        });
        (dispute.store, dispute.reported_at) = (store, now);
        if let Some(info) = repeated {
            self.advance_dispute(&mut dispute, info, now);
        }
        self.forks.disputes.insert(id, dispute);
    }

    fn advance_dispute(&mut self, dispute: &mut Dispute, info: &RegionStatus, now: Instant) {
        let region = &info.region;
        let (known, rivals) = (self.tree.get(region.id).cloned(), self.rivals(region));
        let has_stale_epoch = known.as_ref().is_none_or(|known| known.region.epoch != region.epoch)
            || self.is_former(region);
        let is_serving = |it: &RegionStatus| self.is_led(it, now) || self.is_led_unseen(it, now);
        let opponent = rivals.iter().find(|it| is_serving(it)).map(|it| it.region.id);
        if opponent.is_some() || rivals.iter().any(|it| self.may_be_led(it, now)) {
            dispute.opposed_at = now;
        }
        let is_supported = allows(self.cluster_version, Feature::RaisedEpochs);
        let is_lasting = now.since(dispute.opened_at) >= DISPUTE_GRACE;
        dispute.state = match opponent {
            _ if !has_stale_epoch || info.merging.is_some() => None,
            Some(rival) => is_lasting.then_some(DisputeState::Opposed(rival)),
            None if is_supported => Some(DisputeState::Raising),
            None => is_lasting.then_some(DisputeState::Unsupported),
        };
        if is_lasting {
            self.destroy_if_discarded(dispute.store, region, now);
        }
        if now.since(dispute.opposed_at) < DISPUTE_GRACE {
            return;
        }
        let former = self.tree.former(region.id);
        let lost_term = known.as_ref().or(former).map(|it| it.term).filter(|it| *it >= info.term);
        let step = if let Some(Term(lost)) = lost_term {
            Some(OperatorStep::RaiseTerm { term: Term(lost.saturating_add(1)) })
        } else if let Some(merging) = info.merging {
            // A frozen region changes its epoch only by a rollback. The store checks the proof.
            let target = self.tree.get(merging.target).map(|target| target.region.clone());
            let target = target.filter(|it| it.epoch.version < region.epoch.version);
            let frozen = merging.frozen_index;
            target.map(|target| OperatorStep::RollbackMerge { frozen, target })
        } else {
            self.raise_above(region, rivals.iter().chain(former).map(|it| it.region.epoch))
        };
        let Some(step) = step else { return };
        let reason = format!("{} lacks changes that placement knows of", region.id);
        if dispute.state.is_some() && !std::mem::replace(&mut dispute.is_announced, true) {
            let text = phrase![
                format!("{reason}, and no replica that has them leads; placement follows "),
                dispute.store,
                ", and acknowledged writes may be lost"
            ];
            let now_ms = self.time_ms(now);
            self.history.record(region.id, "report", text.text.clone(), now_ms);
            self.emit(Severity::Critical, HISTORY_FORKED, text, region.id, now_ms);
        }
        self.order_at_epoch(dispute.store, region, step, reason);
    }

    /// Handles a placement member's acceptance of an older copy. Placement may then not know which
    /// regions have lost changes, so all must move to a new generation. Returns the
    /// `min_epoch_version` to replicate, or 0 if the cluster version is too low for that.
    pub fn on_member_copy_accepted(&mut self, state: &ClusterState) -> u64 {
        let versions = self.tree.iter().map(|info| info.region.epoch.version);
        let version = generation::after(versions.max().unwrap_or(0)).unwrap_or(0);
        if state.allows(Feature::RecordedCopies) {
            return version;
        }
        self.forks.unrecorded_version = version;
        0
    }

    /// Has the serving regions outrank a lost history before its stores can return and report it.
    pub(super) fn outrank_unknown_history(&mut self, state: &ClusterState, now: Instant) {
        let version = state.counters().min_epoch_version.max(self.forks.unrecorded_version);
        if version <= self.forks.reached_version {
            return;
        }
        let behind = || self.tree.iter().filter(|info| info.region.epoch.version < version);
        if self.tree.is_complete() && behind().next().is_none() {
            self.forks.reached_version = version;
            return;
        }
        let lost = Epoch { conf_ver: version - 1, version: version - 1 };
        let exposed = behind().filter(|info| info.merging.is_none() && self.is_led(info, now));
        let exposed = exposed.take(RAISES_PER_SCAN);
        for info in exposed.cloned().collect::<Vec<_>>() {
            self.outrank(&info, lost, "placement has started on an older copy".to_owned());
        }
    }

    /// Has the serving regions outrank a leaderless replica that is at least as new as they are. If
    /// placement's own history was lost too, nothing else shows that the replica's was discarded.
    pub(super) fn outrank_leaderless(&mut self, replica: &Region, now: Instant) {
        let rivals = self.rivals(replica);
        if self.tree.get(replica.id).is_some() || !rivals.iter().all(|it| self.is_led(it, now)) {
            return;
        }
        let is_outranked = |info: &&Arc<RegionStatus>| {
            info.region.epoch.version <= replica.epoch.version && info.merging.is_none()
        };
        for info in rivals.iter().filter(is_outranked) {
            let reason = format!("a replica of {} has some of its keys", replica.id);
            self.outrank(info, replica.epoch, reason);
        }
    }

    /// Orders the leader of a region in the tree to raise its epoch above `other`.
    fn outrank(&mut self, info: &RegionStatus, other: Epoch, reason: String) {
        let step = self.raise_above(&info.region, [other]);
        if let Some((store, step)) = info.reported_leader().zip(step) {
            self.order_at_epoch(store, &info.region, step, reason);
        }
    }

    /// Returns the regions in the tree that have the id or some of the keys of `region`.
    fn rivals(&self, region: &Region) -> Vec<Arc<RegionStatus>> {
        let others = self.tree.overlapping(&region.range).filter(|it| it.region.id != region.id);
        self.tree.get(region.id).into_iter().chain(others).cloned().collect()
    }

    /// Returns the step that raises a region's epoch above `others`, if that is possible.
    fn raise_above(
        &self,
        region: &Region,
        others: impl IntoIterator<Item = Epoch>,
    ) -> Option<OperatorStep> {
        let Epoch { mut conf_ver, mut version } = region.epoch;
        for other in others {
            (conf_ver, version) = (conf_ver.max(other.conf_ver), version.max(other.version));
        }
        let (conf_ver, version) = (generation::after(conf_ver)?, generation::after(version)?);
        let step = OperatorStep::RaiseEpoch { to: Epoch { conf_ver, version } };
        allows(self.cluster_version, Feature::RaisedEpochs).then_some(step)
    }

    fn order_at_epoch(&mut self, store: StoreId, at: &Region, step: OperatorStep, reason: String) {
        let (region, epoch) = (at.id, at.epoch);
        self.queue_order(store, Order { operator: NO_OPERATOR, region, epoch, reason, step });
    }

    pub(super) fn expire_disputes(&mut self, now: Instant) {
        self.forks.disputes.retain(|_, dispute| now.since(dispute.reported_at) < KEPT_FOR);
    }

    /// Describes the stores that keep leading regions at an epoch older than placement's.
    pub(super) fn fork_conditions(&self, now: Instant) -> Vec<Condition> {
        let mut stores = BTreeMap::<StoreId, (u64, DisputeState)>::new();
        for dispute in
            self.forks.disputes.values().filter(|it| now.since(it.reported_at) < SHOWN_FOR)
        {
            let Some(state) = dispute.state else { continue };
            let (count, worst) = stores.entry(dispute.store).or_insert((0, state));
            (*count, *worst) = (*count + 1, state.max(*worst));
        }
        let condition = |(store, (count, state)): (StoreId, (u64, DisputeState))| {
            let advice = match state {
                DisputeState::Raising => "placement is about to follow it".to_owned(),
                DisputeState::Opposed(rival) => format!(
                    "{rival} serves some of the same keys; to discard {rival}, stop its stores"
                ),
                DisputeState::Unsupported => {
                    format!("to follow it, run {}", reason::raise_to(Feature::RaisedEpochs))
                }
            };
            let text = format!("leads {} with an older history: {advice}", plural(count, "region"));
            Condition { kind: HISTORY_FORKED.to_owned(), text, process: store.to_string() }
        };
        stores.into_iter().map(condition).collect()
    }
}
