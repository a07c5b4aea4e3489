//! Replaces a lost voter of a region that has keys with different rules and cannot split, if no
//! store suits all of those rules.
//!
//! Some keys then get a replica on a store that their rule forbids. That is the lesser harm: the
//! replica moves on once the region has split, whereas a second lost voter could lose all keys.

use std::cmp::Reverse;

use quorate_proto::{NodeId, Role, StoreId};

use super::replica::ReplicaContext;
use crate::core::changes::lifecycle::{MemberIntent, MemberRecord, SPARE};
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{filter_target, isolation_on, select_target};
use crate::core::scheduling::view::StoreView;

/// The proposer of such a repair. It is stored with the operator, so that the next placement leader
/// grants the same exception, and must not change.
pub const NAME: &str = "voter-rescue";

/// Proposes to move the lost voter on `from` to the store that the most rules allow. Proposes
/// nothing while a store that suits all of them is only busy.
pub(super) fn propose(
    ctx: ReplicaContext<'_>,
    info: &RegionStatus,
    from: StoreId,
) -> Option<OperatorCandidate> {
    let view = ctx.view;
    let obstacles = select_target(view, info, Some(from)).err()?;
    if obstacles.iter().any(|(_, why)| why.is_worth_waiting()) {
        return None;
    }
    let rules = view.region_rules(info);
    let allowing =
        |store: &StoreView| rules.segments_allowing(RuleRole::Voters, &store.store.labels);
    let candidates =
        view.stores.values().filter(|store| allowing(store) > 0 && can_take_over(ctx, info, store));
    let best = candidates.min_by_key(|store| {
        let id = store.store.id;
        let is_permanent_learner =
            record(ctx, id).is_some_and(|it| it.intent == MemberIntent::Learn);
        let isolation = isolation_on(view, info, id, RuleRole::Voters, Some(from));
        let replicas = view.replicas_for_disk(id);
        (
            is_permanent_learner,
            Reverse(allowing(store)),
            Reverse(isolation),
            store.is_avoided(),
            replicas,
        )
    })?;
    Some(OperatorCandidate {
        region: info.region.id,
        epoch: info.region.epoch,
        goal: OperatorGoal::move_replica(from, best.store.id),
        proposer: NAME,
        reason: format!(
            "a voter is on {from}, which is lost; the region cannot split at the bounds of its \
             rules, and no store suits all of them"
        ),
    })
}

/// Returns whether a store can receive a replica now, or has a learner that can be promoted.
fn can_take_over(ctx: ReplicaContext<'_>, info: &RegionStatus, store: &StoreView) -> bool {
    let view = ctx.view;
    let id = store.store.id;
    let Some(peer) = info.region.peer_on(id) else {
        return !view.add_backoffs.contains_key(&(info.region.id, id))
            && filter_target(view, store, &view.expected_counts, info.stats.bytes).is_none();
    };
    let is_idle = |record: &MemberRecord| {
        [SPARE, MemberIntent::Learn].contains(&record.intent) && !record.held && !record.stale
    };
    peer.role == Role::Learner
        && store.is_eligible()
        && !store.stats.disk_full
        && record(ctx, id).is_some_and(is_idle)
}

fn record(ctx: ReplicaContext<'_>, store: StoreId) -> Option<&MemberRecord> {
    ctx.records.iter().find(|record| record.node == NodeId::from(store))
}
