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
use quorate_proto::wire::placement::Condition;
use quorate_proto::{Epoch, Peer, Region, RegionId, StoreId, Term, generation, phrase};

use super::stale_replicas::{NO_OPERATOR, StoreOrder, destroy_if_discarded};
use crate::core::changes::operators::{OperatorStep, Order};
use crate::core::cluster::events::Severity;
use crate::core::cluster::stores::StoreContacts;
use crate::core::cluster::tree::RegionStatus;
use crate::core::leader::clock::Moment;
use crate::core::leader::journal::Journal;
use crate::core::leader::quorum::has_majority;
use crate::core::leader::reports::Reports;
use crate::core::replicated::state::ClusterState;

/// The event, and the condition of a store, for regions that have lost part of their history.
pub const HISTORY_FORKED: &str = "history-forked";
/// Time for which a leader's reports must be stale, and its rivals without a leader, before it is
/// ordered to outrank them. It lets a rival finish an election.
pub const CLAIM_GRACE: Duration = Duration::from_secs(3);
/// Time for which a new placement leader waits for the first report of a rival's stores.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after its last stale report for which a claim is shown as a condition.
const SHOWN_FOR: Duration = Duration::from_secs(3);
/// Time after its last stale report at which a claim is forgotten.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// Maximum number of regions that one scan orders to outrank an unknown history.
const RAISES_PER_SCAN: usize = 1_024;

/// What a leader knows about lost histories, besides the replicated `min_epoch_version`.
#[derive(Debug, Default)]
pub(crate) struct Forks {
    /// Regions whose leader's reports are rejected as stale.
    claims: BTreeMap<RegionId, Claim>,
    /// Ids up to this one may be in use, even if the replicated state does not record them.
    id_floor: u64,
    /// An epoch version that all regions are known to have reached.
    reached_version: u64,
}

/// What the decisions about lost histories depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForkInputs<'a> {
    pub(crate) reports: &'a Reports,
    pub(crate) moment: Moment,
}

/// A leader's claim to a region: reports that the region tree rejects as stale.
#[derive(Debug)]
struct Claim {
    /// The store of the last stale report, and the epoch of all of them.
    store: StoreId,
    epoch: Epoch,
    opened_at: Instant,
    reported_at: Instant,
    /// The last report at which a rival may have had a leader, or else `opened_at`.
    opposed_at: Instant,
    /// `None` while the reports may be merely late, or if only their term is stale.
    state: Option<ClaimState>,
    is_announced: bool,
}

/// What a region with an older epoch is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimState {
    /// The region is about to outrank its rivals.
    Raising,
    /// This rival has a leader.
    Opposed(RegionId),
}

impl Forks {
    /// Returns the id up to which ids may be in use, even if the replicated state does not say so.
    pub(crate) fn id_floor(&self) -> u64 {
        self.id_floor
    }

    /// Records that a lost history may have used the ids up to `id`.
    pub(crate) fn raise_id_floor(&mut self, id: u64) {
        self.id_floor = self.id_floor.max(id);
    }

    /// Returns whether a leader's recent report of the region was rejected.
    pub(crate) fn has_claim(&self, region: RegionId) -> bool {
        self.claims.contains_key(&region)
    }

    /// Ends a region's claim if `store` is the one whose reports were stale.
    pub(crate) fn on_report_accepted(&mut self, store: StoreId, region: RegionId) {
        if self.claims.get(&region).is_some_and(|claim| claim.store == store) {
            self.claims.remove(&region);
        }
    }

    /// Handles a leader's stale report of a region at an epoch, and returns the resulting orders.
    /// `repeated` is the whole report, if the region already had a claim.
    pub(crate) fn on_report_rejected(
        &mut self,
        inputs: ForkInputs<'_>,
        store: StoreId,
        id: RegionId,
        epoch: Epoch,
        repeated: Option<&RegionStatus>,
        journal: &mut Journal,
    ) -> Vec<StoreOrder> {
        let now = inputs.moment.now;
        let known = self.claims.remove(&id).filter(|claim| claim.epoch == epoch);
        let mut claim = known.unwrap_or(Claim {
            store,
            epoch,
            opened_at: now,
            reported_at: now,
            opposed_at: now,
            state: None,
            is_announced: false,
        });
        claim.store = store;
        claim.reported_at = now;
        let mut orders = Vec::new();
        if let Some(info) = repeated {
            let rivals = inputs.rivals(&info.region);
            claim.observe(inputs, info, &rivals);
            if now.since(claim.opened_at) >= CLAIM_GRACE {
                orders.extend(destroy_if_discarded(inputs.reports, store, &info.region, now));
            }
            if now.since(claim.opposed_at) >= CLAIM_GRACE {
                orders.extend(claim.outrank_rivals(inputs, info, &rivals, journal));
            }
        }
        self.claims.insert(id, claim);
        orders
    }

    /// Returns the orders by which the serving regions outrank a lost history, before its stores
    /// can return and report it.
    pub(crate) fn outrank_unknown_history(
        &mut self,
        state: &ClusterState,
        inputs: ForkInputs<'_>,
    ) -> Vec<StoreOrder> {
        let version = state.counters().min_epoch_version;
        if version <= self.reached_version {
            return Vec::new();
        }
        let tree = inputs.reports.tree();
        let behind = || tree.iter().filter(|info| info.region.epoch.version < version);
        if tree.is_complete() && behind().next().is_none() {
            self.reached_version = version;
            return Vec::new();
        }
        let lost = Epoch { conf_ver: version - 1, version: version - 1 };
        let exposed = behind().filter(|info| info.merging.is_none() && inputs.is_led(info));
        let reason = "placement has started on an older copy";
        exposed
            .take(RAISES_PER_SCAN)
            .filter_map(|info| inputs.outrank(info, lost, reason))
            .collect()
    }

    /// Forgets the claims whose stores have stopped reporting them.
    pub(crate) fn expire_claims(&mut self, now: Instant) {
        self.claims.retain(|_, claim| now.since(claim.reported_at) < KEPT_FOR);
    }

    /// Describes the stores that keep leading regions at an epoch older than placement's.
    pub(crate) fn conditions(&self, now: Instant) -> Vec<Condition> {
        let mut stores = BTreeMap::<StoreId, (u64, ClaimState)>::new();
        for claim in self.claims.values().filter(|it| now.since(it.reported_at) < SHOWN_FOR) {
            let Some(state) = claim.state else { continue };
            let (count, worst) = stores.entry(claim.store).or_insert((0, state));
            *count += 1;
            *worst = state.max(*worst);
        }
        let condition = |(store, (count, state)): (StoreId, (u64, ClaimState))| {
            let advice = match state {
                ClaimState::Raising => "placement is about to follow it".to_owned(),
                ClaimState::Opposed(rival) => format!(
                    "{rival} serves some of the same keys; to discard {rival}, stop its stores"
                ),
            };
            let text = format!("leads {} with an older history: {advice}", plural(count, "region"));
            Condition { kind: HISTORY_FORKED.to_owned(), text, process: store.to_string() }
        };
        stores.into_iter().map(condition).collect()
    }
}

impl Claim {
    /// Notes whether a rival may have a leader, and what the region is therefore waiting for.
    fn observe(
        &mut self,
        inputs: ForkInputs<'_>,
        info: &RegionStatus,
        rivals: &[Arc<RegionStatus>],
    ) {
        let reports = inputs.reports;
        let now = inputs.moment.now;
        let region = &info.region;
        let known = reports.tree().get(region.id);
        let has_stale_epoch = known.is_none_or(|known| known.region.epoch != region.epoch)
            || reports.is_former(region);
        let is_serving =
            |it: &RegionStatus| reports.is_led(it, now) || reports.is_led_unseen(it, now);
        let opponent = rivals.iter().find(|it| is_serving(it)).map(|it| it.region.id);
        if opponent.is_some() || rivals.iter().any(|it| may_be_led(reports.stores(), it, now)) {
            self.opposed_at = now;
        }
        let is_lasting = now.since(self.opened_at) >= CLAIM_GRACE;
        self.state = match opponent {
            _ if !has_stale_epoch || info.merging.is_some() => None,
            Some(rival) => is_lasting.then_some(ClaimState::Opposed(rival)),
            None => Some(ClaimState::Raising),
        };
    }

    /// Returns the next order by which the region outranks its rivals, none of which has a leader.
    fn outrank_rivals(
        &mut self,
        inputs: ForkInputs<'_>,
        info: &RegionStatus,
        rivals: &[Arc<RegionStatus>],
        journal: &mut Journal,
    ) -> Option<StoreOrder> {
        let tree = inputs.reports.tree();
        let region = &info.region;
        let former = tree.former(region.id);
        let lost_term =
            tree.get(region.id).or(former).map(|it| it.term).filter(|it| *it >= info.term);
        let step = if let Some(Term(lost)) = lost_term {
            OperatorStep::RaiseTerm { term: Term(lost.saturating_add(1)) }
        } else if let Some(merging) = info.merging {
            // A frozen region changes its epoch only by a rollback. The store checks the proof.
            let target = tree.get(merging.target).map(|target| target.region.clone());
            let target = target.filter(|it| it.epoch.version < region.epoch.version)?;
            OperatorStep::RollbackMerge { frozen: merging.frozen_index, target }
        } else {
            inputs.raise_above(region, rivals.iter().chain(former).map(|it| it.region.epoch))?
        };
        let reason = format!("{} lacks changes that placement knows of", region.id);
        if self.state.is_some() && !self.is_announced {
            self.is_announced = true;
            let text = phrase![
                format!("{reason}, and no replica that has them leads; placement follows "),
                self.store,
                ", and acknowledged writes may be lost"
            ];
            let now_ms = inputs.moment.now_ms;
            journal.record(region.id, "report", text.text.clone(), now_ms);
            journal.emit(Severity::Critical, HISTORY_FORKED, text, region.id, now_ms);
        }
        Some(order_at_epoch(self.store, region, step, reason))
    }
}

impl ForkInputs<'_> {
    /// Returns the orders that follow from a replica without a leader on `store`.
    ///
    /// The replica is destroyed if its history is known to be discarded. The serving regions also
    /// outrank it if it is at least as new as they are: if placement's own history was lost too,
    /// nothing else shows that the replica's was discarded.
    pub(crate) fn orders_for_leaderless(
        &self,
        store: StoreId,
        replica: &Region,
    ) -> Vec<StoreOrder> {
        let mut orders =
            Vec::from_iter(destroy_if_discarded(self.reports, store, replica, self.moment.now));
        let rivals = self.rivals(replica);
        if self.reports.tree().get(replica.id).is_some() || !rivals.iter().all(|it| self.is_led(it))
        {
            return orders;
        }
        let is_outranked = |info: &&Arc<RegionStatus>| {
            info.region.epoch.version <= replica.epoch.version && info.merging.is_none()
        };
        let reason = format!("a replica of {} has some of its keys", replica.id);
        for info in rivals.iter().filter(is_outranked) {
            orders.extend(self.outrank(info, replica.epoch, &reason));
        }
        orders
    }

    fn is_led(&self, info: &RegionStatus) -> bool {
        self.reports.is_led(info, self.moment.now)
    }

    /// Returns the order for the leader of a region in the tree to raise its epoch above `other`.
    fn outrank(&self, info: &RegionStatus, other: Epoch, reason: &str) -> Option<StoreOrder> {
        let step = self.raise_above(&info.region, [other])?;
        Some(order_at_epoch(info.reported_leader()?, &info.region, step, reason.to_owned()))
    }

    /// Returns the regions in the tree that have the id or some of the keys of `region`.
    fn rivals(&self, region: &Region) -> Vec<Arc<RegionStatus>> {
        let tree = self.reports.tree();
        let others = tree.overlapping(&region.range).filter(|it| it.region.id != region.id);
        tree.get(region.id).into_iter().chain(others).cloned().collect()
    }

    /// Returns the step that raises a region's epoch above `others`, if that is possible.
    fn raise_above(
        &self,
        region: &Region,
        others: impl IntoIterator<Item = Epoch>,
    ) -> Option<OperatorStep> {
        let mut highest = region.epoch;
        for other in others {
            highest.conf_ver = highest.conf_ver.max(other.conf_ver);
            highest.version = highest.version.max(other.version);
        }
        let conf_ver = generation::after(highest.conf_ver)?;
        let version = generation::after(highest.version)?;
        Some(OperatorStep::RaiseEpoch { to: Epoch { conf_ver, version } })
    }
}

/// Returns whether a region may have a leader on a store that has yet to report.
fn may_be_led(stores: &StoreContacts, info: &RegionStatus, now: Instant) -> bool {
    let has_reported = |peer: &Peer| stores.last(peer.store).is_some_and(|it| it.has_full_report);
    let may_run = |peer: &Peer| {
        !stores.is_silent(peer.store, now) && stores.silence(peer.store, now) < FIRST_REPORT_TIMEOUT
    };
    has_majority(info, may_run)
        && info.region.peers.iter().any(|peer| may_run(peer) && !has_reported(peer))
}

/// Returns an order that applies only while the region has its present epoch.
fn order_at_epoch(store: StoreId, at: &Region, step: OperatorStep, reason: String) -> StoreOrder {
    let order = Order { operator: NO_OPERATOR, region: at.id, epoch: at.epoch, reason, step };
    StoreOrder { store, order }
}
