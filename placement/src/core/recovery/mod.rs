//! The plan after a lost majority: from what the surviving stores have to what each of them does
//! (`docs/adr/0050`).
//!
//! Regions that can elect a leader are left alone ([`census`]). Every other key goes to a new region with
//! one voter, on the store that has the newest data of it: of the region that had the key at the highest
//! version, the replica whose log ends latest. Where nobody has any, the new region is empty.
//!
//! Invariants: the new regions and those left alone cover the key space without overlap, and no replica is
//! removed before every range has its new region, unless that takes its place on the same store.
//!
//! Placement's own state is rebuilt in [`rebuild`].

mod census;
pub mod rebuild;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_proto::limits::SENTINEL_START;
use quorate_proto::wire::recovery::{
    PrepareResponse, RecoveredRange, RecoveryOrder, RecoveryPlan, ReplicaId, StoreSurvey,
};
use quorate_proto::{Epoch, InvalidRegion, Peer, PeerId, Region, RegionId, Role, StoreId};
use thiserror::Error;

use self::census::{Census, Survivor};

/// Ids that a recovered range takes: its region and its voter.
pub const IDS_PER_RANGE: u64 = 2;
/// New regions are so far above every known version: clients may know of splits and merges that only the
/// lost stores had seen, and each merge leaps by 65,536.
const VERSION_LEAP: u64 = 1 << 20;

/// Why there is no plan, or why one cannot be carried out.
#[derive(Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "each says what it is in its own words")]
pub enum RecoveryRefusal {
    #[error("no store is left: start a new one, which gets the empty regions")]
    NoStore,
    #[error(
        "{0} has a majority, and its replica on {1} is still catching up with a split or a merge: \
         try again in a moment"
    )]
    Unsettled(RegionId, StoreId),
    #[error("{0} on {1} is not as it was when the plan was made: run `quorate recover plan` again")]
    Changed(RegionId, StoreId),
    #[error(
        "the plan counts on {0}, which is out of the cluster: run `quorate recover plan` again"
    )]
    Gone(StoreId),
    #[error(transparent)]
    Region(#[from] InvalidRegion),
}

/// Plans from what placement knows and the surveys of all stores that are not lost. New ids count up from
/// `known.first_id`.
///
/// # Errors
/// No store is left, or it cannot be told yet what is lost.
pub fn plan(
    known: &PrepareResponse,
    surveys: &[StoreSurvey],
) -> Result<RecoveryPlan, RecoveryRefusal> {
    let census = Census::new(known, surveys)?;
    let emptiest = surveys.iter().min_by_key(|survey| (survey.replicas.len(), survey.store_id));
    let emptiest = StoreId(emptiest.ok_or(RecoveryRefusal::NoStore)?.store_id);
    let epoch = Epoch { conf_ver: 1, version: census.highest_version() + VERSION_LEAP };
    let mut orders = StoreOrderBook { known, orders: BTreeMap::new() };
    let mut ranges = Vec::new();
    // Replicas whose place a new region takes, and those with any key that has no majority.
    let (mut replaced, mut stranded) = (BTreeSet::new(), BTreeSet::new());
    for (number, (span, best)) in (0..).zip(lost_spans(&census)?) {
        let best = best.map(|best| &census.replicas[best]);
        let store = best.map_or(emptiest, |best| best.store);
        let id = known.first_id + number * IDS_PER_RANGE;
        let peers = vec![Peer { id: PeerId(id + 1), store, role: Role::Voter }];
        let region = Region { id: RegionId(id), range: census.keys(&span), epoch, peers };
        for holder in census.holders(span.clone()) {
            stranded.insert(holder);
            replaced.extend((census.replicas[holder].store == store).then_some(holder));
        }
        orders.of(RecoveryRound::Create, store).create.push((&region).into());
        ranges.push(RecoveredRange {
            region: Some((&region).into()),
            survivor: best.map(|best| best.survey.clone()),
            known: census.route(span.start).cloned(),
            outdated: best.is_some_and(|best| census.is_outdated(best, span)),
        });
    }

    let mut ended = BTreeSet::new();
    for (number, replica) in census.replicas.iter().enumerate() {
        if census.is_live(replica.region.id) {
            continue;
        }
        if let Some(target) = census.needed_by(replica) {
            if stranded.contains(&number) {
                return Err(RecoveryRefusal::Unsettled(target, replica.store));
            }
            continue;
        }
        let is_replaced = replaced.contains(&number) || feeds(&census, replica, &replaced);
        let round = if is_replaced { RecoveryRound::Create } else { RecoveryRound::CleanUp };
        orders.of(round, replica.store).retire.push(replica.survey.clone());
        ended.insert(replica.region.id);
    }
    for ((store, region), peer) in census.without_data(&ended) {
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

/// Whether what is left to do of a plan is still right.
///
/// # Errors
/// The first thing that is not as it was.
pub fn check(
    plan: &RecoveryPlan,
    known: &PrepareResponse,
    surveys: &[StoreSurvey],
) -> Result<(), RecoveryRefusal> {
    let census = Census::new(known, surveys)?;
    let mut retired = BTreeSet::new();
    for order in &plan.orders {
        let store = StoreId(order.store_id);
        if surveys.iter().all(|survey| survey.store_id != store.0) {
            return Err(RecoveryRefusal::Gone(store));
        }
        if let Some(id) =
            order.bar.iter().map(|it| RegionId(it.region_id)).find(|id| census.is_live(*id))
        {
            return Err(RecoveryRefusal::Changed(id, store));
        }
        let is_due = order.create.iter().any(|new| !census.has_begun(RegionId(new.id), store));
        for planned in &order.retire {
            let id = planned.region_id();
            let is_same = match census.replica(id, store) {
                Some(now) => now.survey.is_same(planned) && !census.is_live(id),
                None => !is_due,
            };
            if !is_same {
                return Err(RecoveryRefusal::Changed(id, store));
            }
            retired.insert((id, store));
        }
    }
    for range in plan.ranges.iter().filter(|it| !census.has_begun(it.region_id(), it.store())) {
        for holder in census.holders(census.span(&range.keys())) {
            let Survivor { region, store, .. } = &census.replicas[holder];
            if !retired.contains(&(region.id, *store)) {
                return Err(RecoveryRefusal::Changed(region.id, *store));
            }
        }
    }
    Ok(())
}

/// Neighbouring segments without a majority, and the replica that has the newest data of them.
type LostSpan = (Range<usize>, Option<usize>);

fn lost_spans(census: &Census<'_>) -> Result<Vec<LostSpan>, RecoveryRefusal> {
    let mut spans: Vec<LostSpan> = Vec::new();
    for at in 0..census.segments() {
        if census.is_served(at)? {
            continue;
        }
        let best = census.best(at);
        // Nobody's keys stay in the last region, so an empty one does not reach across its border.
        let is_border = best.is_none() && census.keys(&(at..at + 1)).start == SENTINEL_START;
        match spans.last_mut() {
            Some((span, last)) if span.end == at && *last == best && !is_border => span.end += 1,
            Some(_) | None => spans.push((at..at + 1, best)),
        }
    }
    Ok(spans)
}

/// True for the source of a merge that lies in the log of a replaced replica: it cannot be applied without.
fn feeds(census: &Census<'_>, source: &Survivor<'_>, replaced: &BTreeSet<usize>) -> bool {
    let mut holders = census.holders(census.span(&source.region.range));
    holders.any(|it| census.replicas[it].store == source.store && replaced.contains(&it))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecoveryRound {
    Create,
    CleanUp,
}

/// Orders, as they follow each other.
struct StoreOrderBook<'a> {
    known: &'a PrepareResponse,
    orders: BTreeMap<(RecoveryRound, StoreId), RecoveryOrder>,
}

impl StoreOrderBook<'_> {
    fn of(&mut self, round: RecoveryRound, store: StoreId) -> &mut RecoveryOrder {
        let &PrepareResponse { cluster_id, time_ms, .. } = self.known;
        let empty = RecoveryOrder { cluster_id, store_id: store.0, time_ms, ..Default::default() };
        self.orders.entry((round, store)).or_insert(empty)
    }
}
