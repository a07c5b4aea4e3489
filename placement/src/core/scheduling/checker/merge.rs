//! The merge checker: merges small adjacent regions.
//!
//! The smaller region (the source) is merged into the larger one (the target) if it is small in
//! both bytes and keys, and the result stays well below the split size: at most
//! [`MERGED_SIZE_FACTOR`] times the maximum source size, or less if stores report a lower split
//! threshold. A merged region is therefore not split again by size, and the halves of a split are
//! too large to merge. In addition, both ranges must have been stable for a while, their boundary
//! must not come from a recent manual split, the source must have almost no load, and the target
//! must not be hot. The parts of a split by load stay apart for as long as their load lasts. That
//! depends only on measured load, so it also holds under a new placement leader.
//!
//! Of two neighbours, the one whose leader is on the same store is preferred, then the smaller one.
//!
//! **Co-locating replicas.** If the two regions are on different stores, the source moves first,
//! one replica at a time, subject to the same filters as any move, and never from a store with
//! fewer replicas to one with more. The merge then removes one replica from each store of the
//! target. [balance-region](crate::core::scheduling::schedulers::balance_region) may move a replica
//! back in the meantime, but this cannot loop: while a region keeps its range, it makes at most as
//! many such moves as it has replicas. If no suitable move exists, the checker reports that and
//! does nothing.

use quorate_proto::{RegionId, StoreId};

use super::CheckResult;
use crate::core::changes::operators::{MergeError, OperatorCandidate, OperatorGoal};
use crate::core::cluster::policy::MergeSettings;
use crate::core::cluster::rule::fit::role_of;
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::scheduling::filter::{
    filter_balancing_target, filter_isolation, filter_placement, filter_source,
};
use crate::core::scheduling::merge::ages::RegionAges;
use crate::core::scheduling::merge::neighbours;
use crate::core::scheduling::merge::rules;
use crate::core::scheduling::schedulers::load_split::LoadSplit;
use crate::core::scheduling::view::{ClusterView, StoreView};

/// The checker's user-visible name.
pub const NAME: &str = "merge-checker";
/// Maximum size of a merged region, as a multiple of the maximum source size. With the defaults
/// this is 60 MiB and 600,000 keys; regions split at 96 MiB and 960,000 keys.
pub const MERGED_SIZE_FACTOR: u64 = 3;
/// How often each replica of an empty region may be moved to the stores of a merge target.
const ROUNDS_IF_EMPTY: usize = 4;
/// A merged region must also stay below 5/8 of the split threshold that its stores report. The pair
/// is (denominator, numerator).
const SPLIT_MARGIN: (u64, u64) = (8, 5);
/// Maximum read or write load of a source and of a target, in writes per second. A source serves
/// nothing during the merge.
const MAX_SOURCE_LOAD: f64 = 32.0;
const MAX_TARGET_LOAD: f64 = 256.0;

/// The checker's inputs other than the region.
#[derive(Clone, Copy)]
pub struct MergeContext<'a> {
    /// The cluster view.
    pub view: &'a ClusterView,
    /// All regions, used to find neighbours.
    pub tree: &'a RegionTree,
    /// Tracks how long each region has been unchanged.
    pub ages: &'a RegionAges,
    /// The load-split scheduler, which tracks recent splits by load.
    pub load_split: &'a LoadSplit,
    /// Returns whether a region has a replica change in progress.
    pub has_pending_change: &'a dyn Fn(RegionId) -> bool,
    /// The current time in milliseconds, from `Leader::time_ms`. It is monotonic within the
    /// placement leader's term.
    pub now_ms: u64,
}

/// Returns the neighbours into which a region is small enough to be merged.
fn targets<'a>(ctx: MergeContext<'a>, source: &RegionStatus) -> Vec<&'a RegionStatus> {
    let settings = &ctx.view.policy.merge;
    if !settings.enabled
        || source.never_merges()
        || source.merging.is_some()
        || !source.leader_reported
        || !is_small(settings, source)
    {
        return Vec::new();
    }
    let (right, left) = neighbours(ctx.tree, source);
    let others = [right, left].into_iter().flatten().filter(|info| !info.never_merges());
    // The smaller region is merged into the larger one.
    others.filter(|target| rank(source) < rank(target)).collect()
}

/// Returns the placement time before which [`check`] proposes nothing for a region, or `None` if
/// it never will. A change of the region, its neighbours, the stores or the settings voids that.
pub fn earliest_ms(ctx: MergeContext<'_>, source: &RegionStatus) -> Option<u64> {
    let MergeContext { view, ages, now_ms, .. } = ctx;
    let aged_ms = |info: &RegionStatus| {
        let age_ms = ages.age_ms(info.region.id, now_ms);
        now_ms.saturating_add(view.policy.merge.min_age_ms.saturating_sub(age_ms))
    };
    let targets = targets(ctx, source).into_iter();
    let times = targets.filter(|target| check_sizes(view, source, target).is_ok()).map(|target| {
        let protected_ms =
            rules::boundary(source, target).map_or(0, |it| ages.protected_until_ms(it));
        aged_ms(source).max(aged_ms(target)).max(protected_ms)
    });
    times.min()
}

/// Checks a region as the source of a merge.
pub fn check(ctx: MergeContext<'_>, source: &RegionStatus) -> CheckResult {
    let (settings, mut others) = (&ctx.view.policy.merge, targets(ctx, source));
    others.sort_by_key(|target| target_sort_key(source, target));
    let mut why = None;
    for target in others {
        match check_pair(ctx, settings, source, target) {
            Ok(candidate) => return CheckResult::Repair(candidate),
            Err(message) => why = why.or(Some(message)),
        }
    }
    why.map_or(CheckResult::Healthy, CheckResult::Blocked)
}

/// Returns whether `candidate` is this checker's move of a source replica to a store of the target.
pub fn is_colocating_move(candidate: &OperatorCandidate) -> bool {
    candidate.proposer == NAME && candidate.goal.changes_members()
}

/// Returns the sort key of a merge target; lower is better.
pub fn target_sort_key(source: &RegionStatus, target: &RegionStatus) -> (bool, u64, RegionId) {
    let leader_store_of = |info: &RegionStatus| info.leader.map(|leader| leader.store);
    (leader_store_of(source) != leader_store_of(target), target.stats.bytes, target.region.id)
}

fn rank(info: &RegionStatus) -> (u64, u64, RegionId) {
    (info.stats.bytes, info.stats.keys, info.region.id)
}

fn is_small(settings: &MergeSettings, info: &RegionStatus) -> bool {
    info.stats.bytes <= settings.max_bytes && info.stats.keys <= settings.max_keys
}

fn check_sizes(
    view: &ClusterView,
    source: &RegionStatus,
    target: &RegionStatus,
) -> Result<(), String> {
    let (settings, target_id) = (&view.policy.merge, target.region.id);
    if let Some(info) = [source, target].into_iter().find(|info| info.stats.is_unmeasured) {
        return Err(format!("the size of {} has not been measured yet", info.region.id));
    }
    let bytes = source.stats.bytes.saturating_add(target.stats.bytes);
    let keys = source.stats.keys.saturating_add(target.stats.keys);
    if bytes > settings.max_bytes.saturating_mul(MERGED_SIZE_FACTOR)
        || keys > settings.max_keys.saturating_mul(MERGED_SIZE_FACTOR)
    {
        return Err(format!("merging with {target_id} would exceed the size limit"));
    }
    let mut stores = target.region.peers.iter().filter_map(|peer| view.stores.get(&peer.store));
    let is_near =
        |size: u64, split: u64| split > 0 && size / SPLIT_MARGIN.1 >= split / SPLIT_MARGIN.0;
    let is_near_split_size = |store: &StoreView| {
        is_near(bytes, store.stats.split_bytes) || is_near(keys, store.stats.split_keys)
    };
    if stores.any(is_near_split_size) {
        return Err(format!("merging with {target_id} would come too close to the split size"));
    }
    Ok(())
}

fn check_pair(
    ctx: MergeContext<'_>,
    settings: &MergeSettings,
    source: &RegionStatus,
    target: &RegionStatus,
) -> Result<OperatorCandidate, String> {
    let MergeContext { view, ages, has_pending_change, now_ms, .. } = ctx;
    let (id, target_id) = (source.region.id, target.region.id);
    check_sizes(view, source, target)?;
    let checked = rules::check(view, source, target);
    let needs_move = match checked {
        Ok(()) => false,
        Err(MergeError::OtherStores { .. }) => true,
        Err(why) => return Err(why.to_string()),
    };
    if let Some(region) = [id, target_id].into_iter().find(|region| view.busy.contains(region)) {
        return Err(format!("{region} is busy or is backing off after a failure"));
    }
    if let Some(region) = [id, target_id].into_iter().find(|region| has_pending_change(*region)) {
        return Err(MergeError::PendingChange(region).to_string());
    }
    let load = |region| view.loads().of(region).writes().max(view.loads().of(region).reads());
    if load(id) >= MAX_SOURCE_LOAD {
        return Err("the region has too much load".to_owned());
    }
    if load(target_id) >= MAX_TARGET_LOAD {
        return Err(format!("{target_id} is hot"));
    }
    let boundary = rules::boundary(source, target);
    if boundary.is_some_and(|key| now_ms < ages.protected_until_ms(key)) {
        return Err(format!("the region was recently split from {target_id} on request"));
    }
    if let Some(region) = [id, target_id]
        .into_iter()
        .find(|region| ages.age_ms(*region, now_ms) < settings.min_age_ms)
    {
        return Err(format!(
            "{region} has not yet had the same range and leader for {} s",
            settings.min_age_ms / 1_000
        ));
    }
    check_recent_load(ctx, source, target)?;
    if view.merges >= settings.max_concurrent {
        return Err(format!("{} merges are already running", view.merges));
    }
    let (region, epoch) = (id, source.region.epoch);
    if needs_move {
        let (from, to) = find_colocating_move(ctx, source, target)?;
        let reason = format!("merge target {target_id} has a replica on {to} but not on {from}");
        return Ok(OperatorCandidate {
            region,
            epoch,
            goal: OperatorGoal::move_replica(from, to),
            proposer: NAME,
            reason,
        });
    }
    let reason = format!(
        "the region has {} KiB and {} keys, {target_id} has {} KiB",
        source.stats.bytes / 1024,
        source.stats.keys,
        target.stats.bytes / 1024
    );
    let goal =
        OperatorGoal::MergeInto { target: target_id, start: source.region.range.start.clone() };
    Ok(OperatorCandidate { region, epoch, goal, proposer: NAME, reason })
}

/// Checks that the merged region would stay well below the threshold for a split by load.
fn check_recent_load(
    MergeContext { view, load_split, .. }: MergeContext<'_>,
    source: &RegionStatus,
    target: &RegionStatus,
) -> Result<(), String> {
    let (hot, target_id) = (&view.policy.hot, target.region.id);
    if hot.split_load == 0.0 {
        return Ok(());
    }
    let is_measured = |info: &RegionStatus| {
        info.leader.and_then(|it| view.stores.get(&it.store)).is_some_and(|it| it.is_measured)
    };
    if !is_measured(source) || !is_measured(target) {
        return Err("its load has not been measured yet".to_owned());
    }
    let work = |info: &RegionStatus| view.loads().of(info.region.id).work_on(info.voter_count());
    if work(source) + work(target) >= hot.minor_load() {
        return Err(format!("together with {target_id} it has too much load"));
    }
    if rules::boundary(source, target).is_some_and(|key| load_split.is_recent_boundary(key)) {
        return Err(format!("the region was recently split from {target_id} by load"));
    }
    Ok(())
}

/// Finds a move of one source replica to a store of the target that keeps the stores balanced.
fn find_colocating_move(
    MergeContext { view, ages, .. }: MergeContext<'_>,
    source: &RegionStatus,
    target: &RegionStatus,
) -> Result<(StoreId, StoreId), String> {
    let target_id = target.region.id;
    let (source_stores, target_stores) = (rules::stores(source), rules::stores(target));
    // Balancing may move the target meanwhile. Following it again costs an empty region no copying.
    let rounds = if source.stats.bytes == 0 { ROUNDS_IF_EMPTY } else { 1 };
    if ages.moves(source) >= rounds * source_stores.len() {
        return Err(format!(
            "{target_id} is on other stores, and the limit on replica moves for a merge is reached"
        ));
    }
    let role_on = |info: &RegionStatus, store: &StoreId| info.region.peer_on(*store).map(role_of);
    let replicas = |store: &StoreId| view.expected_counts.of(*store).replicas;
    let mut from: Vec<StoreId> = source_stores
        .difference(&target_stores)
        .copied()
        .filter(|store| !view.pinned_learners.contains(&(source.region.id, *store)))
        .collect();
    from.sort_by_key(|store| (std::cmp::Reverse(replicas(store)), *store));
    let mut to: Vec<StoreId> = target_stores.difference(&source_stores).copied().collect();
    to.sort_by_key(|store| (replicas(store), *store));
    for from in &from {
        for to in &to {
            let (from_counts, to_counts) =
                (view.expected_counts.of(*from), view.expected_counts.of(*to));
            let (Some(from_store), Some(to_store)) = (view.stores.get(from), view.stores.get(to))
            else {
                continue;
            };
            // Stay well within balance-region's byte tolerance.
            let slack = view.policy.balance.bytes_floor / 2;
            let scaled = |held: u64| {
                (held as f64 * to_store.disk.weight / from_store.disk.weight).round() as u64
            };
            let Some(role) = role_on(source, from).filter(|it| role_on(target, to) == Some(*it))
            else {
                continue;
            };
            let keeps_balance = to_counts.in_role(role).0 as u64
                <= scaled(from_counts.in_role(role).0 as u64)
                && to_counts.bytes <= scaled(from_counts.bytes).saturating_add(slack);
            let (stores, counts) = ([from_store, to_store], &view.expected_counts);
            let obstacle = filter_placement(view, source, *to, role, Some(*from))
                .or_else(|| filter_isolation(view, source, *from, *to, role))
                .or_else(|| filter_balancing_target(view, stores, counts, source.stats.bytes))
                .or_else(|| filter_source(view, from_store, &from_counts));
            if keeps_balance && obstacle.is_none() {
                return Ok((*from, *to));
            }
        }
    }
    Err(format!(
        "{target_id} is on other stores, and store balance, placement rules, replica isolation, \
         store limits or a store's state prevent every move there"
    ))
}
