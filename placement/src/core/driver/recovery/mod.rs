//! Unsafe recovery: plans what each surviving store must do after regions have lost their quorum
//! (`docs/design/damage.md#unsafe-recovery`).
//!
//! Regions that can elect a leader are left alone (`inventory`). Every other key goes to a new
//! single-voter region on the store with its newest data: among the replicas of the region that
//! held the key at the highest version, the one with the most recent log. If no replica has the
//! key, the new region is empty.
//!
//! Invariants: the new and the untouched regions cover the key space without overlap. No replica is
//! removed before every range has its new region, unless that region replaces it on the same store.
//!
//! [`rebuild`] rebuilds placement's own state.

mod inventory;
pub mod rebuild;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_proto::limits::SENTINEL_START;
use quorate_proto::wire::recovery::{
    PrepareResponse, RecoveredRange, RecoveryOrder, RecoveryPlan, ReplicaId, StoreSurvey,
};
use quorate_proto::{Epoch, InvalidRegion, Peer, PeerId, Region, RegionId, Role, StoreId};
use thiserror::Error;

use self::inventory::{Inventory, Survivor};

/// Ids used by each recovered range: one for its region and one for its voter.
pub const IDS_PER_RANGE: u64 = 2;
/// New regions get an epoch version this far above every known one, so that they supersede cached
/// routes. Clients may have seen splits and merges that only the lost stores knew of. Each merge
/// adds about 65,536 to the version, so the gap covers 15 successive merges.
const VERSION_GAP: u64 = 1 << 20;

/// The reason why a recovery plan cannot be made or executed.
#[derive(Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum RecoveryRefusal {
    #[error("no store is left: start a new one, on which the lost regions are recreated empty")]
    NoStore,
    #[error(
        "{0} has a majority, and its replica on {1} is still catching up with a split or a merge: \
         try again in a moment"
    )]
    Unsettled(RegionId, StoreId),
    #[error("{0} on {1} has changed since the plan was made: run `quorate recover plan` again")]
    Changed(RegionId, StoreId),
    #[error(
        "the plan depends on {0}, which has left the cluster: run `quorate recover plan` again"
    )]
    Gone(StoreId),
    #[error(transparent)]
    Region(#[from] InvalidRegion),
}

/// Builds a recovery plan from placement's routes and each surviving store's *survey* (its report
/// of the replicas that it holds). New ids count up from `known.first_id`.
///
/// # Errors
/// If no store is left, or a pending split or merge makes it unclear what is lost.
pub fn plan(
    known: &PrepareResponse,
    surveys: &[StoreSurvey],
) -> Result<RecoveryPlan, RecoveryRefusal> {
    let inventory = Inventory::new(known, surveys)?;
    let emptiest = surveys.iter().min_by_key(|survey| (survey.replicas.len(), survey.store_id));
    let emptiest = StoreId(emptiest.ok_or(RecoveryRefusal::NoStore)?.store_id);
    let epoch = Epoch { conf_ver: 1, version: inventory.highest_version() + VERSION_GAP };
    let mut orders = StoreOrders { prepare_response: known, orders: BTreeMap::new() };
    let mut ranges = Vec::new();
    // `replaced`: replicas that a new region replaces on the same store. `stranded`: replicas that
    // hold any key that has lost its quorum.
    let (mut replaced, mut stranded) = (BTreeSet::new(), BTreeSet::new());
    for (number, (span, best)) in (0..).zip(lost_spans(&inventory)?) {
        let best = best.map(|best| &inventory.replicas[best]);
        let store = best.map_or(emptiest, |best| best.store);
        let id = known.first_id + number * IDS_PER_RANGE;
        let peers = vec![Peer { id: PeerId(id + 1), store, role: Role::Voter }];
        let region = Region { id: RegionId(id), range: inventory.keys(&span), epoch, peers };
        for holder in inventory.holders(span.clone()) {
            stranded.insert(holder);
            replaced.extend((inventory.replicas[holder].store == store).then_some(holder));
        }
        orders.of(RecoveryRound::Create, store).create.push((&region).into());
        ranges.push(RecoveredRange {
            region: Some((&region).into()),
            survivor: best.map(|best| best.survey.clone()),
            known: inventory.route(span.start).cloned(),
            outdated: best.is_some_and(|best| inventory.is_outdated(best, span)),
        });
    }

    let mut retired_regions = BTreeSet::new();
    for (number, replica) in inventory.replicas.iter().enumerate() {
        if inventory.is_live(replica.region.id) {
            continue;
        }
        if let Some(target) = inventory.needed_by(replica) {
            if stranded.contains(&number) {
                return Err(RecoveryRefusal::Unsettled(target, replica.store));
            }
            continue;
        }
        let is_replaced =
            replaced.contains(&number) || is_needed_for_merge(&inventory, replica, &replaced);
        let round = if is_replaced { RecoveryRound::Create } else { RecoveryRound::CleanUp };
        orders.of(round, replica.store).retire.push(replica.survey.clone());
        retired_regions.insert(replica.region.id);
    }
    // `bar` lists the replicas that have no data and must never be initialized.
    for ((store, region), peer) in inventory.without_data(&retired_regions) {
        let replica = ReplicaId { region_id: region.0, peer_id: peer.0 };
        orders.of(RecoveryRound::Create, store).bar.push(replica);
    }
    Ok(RecoveryPlan {
        cluster_id: known.cluster_id,
        lost: known.lost.iter().map(|store| store.id).collect(),
        ranges,
        orders: orders.orders.into_values().collect(),
    })
}

/// Checks that the remaining steps of a plan are still valid.
///
/// # Errors
/// Fails if a store or replica has changed since the plan was made.
pub fn check(
    plan: &RecoveryPlan,
    known: &PrepareResponse,
    surveys: &[StoreSurvey],
) -> Result<(), RecoveryRefusal> {
    let inventory = Inventory::new(known, surveys)?;
    let mut retired = BTreeSet::new();
    for order in &plan.orders {
        let store = StoreId(order.store_id);
        if surveys.iter().all(|survey| survey.store_id != store.0) {
            return Err(RecoveryRefusal::Gone(store));
        }
        if let Some(id) =
            order.bar.iter().map(|it| RegionId(it.region_id)).find(|id| inventory.is_live(*id))
        {
            return Err(RecoveryRefusal::Changed(id, store));
        }
        let is_creation_pending =
            order.create.iter().any(|new| !inventory.has_or_had(RegionId(new.id), store));
        for planned in &order.retire {
            let id = planned.region_id();
            let is_same = match inventory.replica(id, store) {
                Some(now) => now.survey.is_same(planned) && !inventory.is_live(id),
                None => !is_creation_pending,
            };
            if !is_same {
                return Err(RecoveryRefusal::Changed(id, store));
            }
            retired.insert((id, store));
        }
    }
    for range in plan.ranges.iter().filter(|it| !inventory.has_or_had(it.region_id(), it.store())) {
        for holder in inventory.holders(inventory.span(&range.keys())) {
            let Survivor { region, store, .. } = &inventory.replicas[holder];
            if !retired.contains(&(region.id, *store)) {
                return Err(RecoveryRefusal::Changed(region.id, *store));
            }
        }
    }
    Ok(())
}

/// Adjacent segments (key ranges between consecutive known region boundaries) without a quorum, and
/// the replica with their newest data.
type LostSpan = (Range<usize>, Option<usize>);

fn lost_spans(inventory: &Inventory<'_>) -> Result<Vec<LostSpan>, RecoveryRefusal> {
    let mut spans: Vec<LostSpan> = Vec::new();
    for at in 0..inventory.segment_count() {
        if inventory.is_served(at)? {
            continue;
        }
        let best = inventory.best_replica(at);
        // The sentinel (the last region) must stay empty, so a new empty region must not span its
        // start key.
        let is_boundary = best.is_none() && inventory.keys(&(at..at + 1)).start == SENTINEL_START;
        match spans.last_mut() {
            Some((span, last)) if span.end == at && *last == best && !is_boundary => span.end += 1,
            Some(_) | None => spans.push((at..at + 1, best)),
        }
    }
    Ok(spans)
}

/// Returns whether `source` is needed to apply a merge in the log of a replica in `replaced`: one
/// on the same store that a new region replaces.
fn is_needed_for_merge(
    inventory: &Inventory<'_>,
    source: &Survivor<'_>,
    replaced: &BTreeSet<usize>,
) -> bool {
    let mut holders = inventory.holders(inventory.span(&source.region.range));
    holders.any(|it| inventory.replicas[it].store == source.store && replaced.contains(&it))
}

/// The two phases of a plan: create the new regions, then remove the remaining old replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecoveryRound {
    Create,
    CleanUp,
}

/// The commands for each store and phase, in execution order.
struct StoreOrders<'a> {
    prepare_response: &'a PrepareResponse,
    orders: BTreeMap<(RecoveryRound, StoreId), RecoveryOrder>,
}

impl StoreOrders<'_> {
    fn of(&mut self, round: RecoveryRound, store: StoreId) -> &mut RecoveryOrder {
        let &PrepareResponse { cluster_id, time_ms, .. } = self.prepare_response;
        let empty = RecoveryOrder { cluster_id, store_id: store.0, time_ms, ..Default::default() };
        self.orders.entry((round, store)).or_insert(empty)
    }
}
