//! Scripts in which the removal of a store could complete too early, or never.

use quorate_placement::core::changes::lifecycle::LifecycleLimits;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::scheduling::checker;
use quorate_placement::core::scheduling::schedulers::evict_leader;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{RemoveStoreRequest, SplitStep};
use quorate_proto::{NodeId, RegionId, Role};

use super::steps::{changes_members, replica_change};
use super::{Outcome, S1, S2, S3, S4, SECOND};
use crate::event_queue::MS;
use crate::messages::{Body, PdRequest, SimEvent};
use crate::world::World;
use crate::world::store_removal::remove_store_request;

/// Several reports of each store and rounds of placement, but less than `store.suspect_ms`.
const SEVERAL_REPORTS: u64 = 5 * SECOND;

/// All voters of a region are on leaving stores. One of them must lead while the first is replaced.
pub(super) fn all_voters_on_leaving_stores(world: &mut World) -> Outcome {
    world.pause_scheduling(&[checker::replica::NAME, evict_leader::NAME])?;
    for node in [S1, S2, S3] {
        world.decommission(node)?;
    }
    world.endure(SEVERAL_REPORTS)?;
    world.pause_scheduling(&[])?;
    [S1, S2, S3].into_iter().try_for_each(|node| world.expect_removal(node))
}

/// No region lists a leaving store, but its disk hangs, so it still has a replica. Only the store's
/// own count of replicas shows that.
pub(super) fn leaving_store_hosts_unlisted_replica(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    world.sync_learner(region, S4)?;
    let disk = world.hold(|_, event| matches!(event, SimEvent::DiskJob { node: S4, .. }));
    world.decommission(S4)?;
    world.until("the learner is removed", |it| it.role(region, S4).is_none())?;
    world.endure(SEVERAL_REPORTS)?;
    world.release(disk);
    world.expect_removal(S4)
}

/// A store's last report says that it is empty. It then gets a replica, and misses its removal.
/// Placement must wait for a newer report.
pub(super) fn stale_empty_store_report(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    world.begin_learner(region, S4)?;
    let reports = world.hold_reports(|from, _| from == S4);
    world.until("the learner has its data", |it| {
        it.replica(region, S4).is_some_and(|replica| replica.region().is_some())
    })?;

    let (messages, orders) = (world.starve(region, S4), world.hold_destroy_orders());
    world.decommission(S4)?;
    world.until("the learner is removed", |it| it.role(region, S4).is_none())?;
    world.endure(SEVERAL_REPORTS)?;
    for gate in [reports, messages, orders] {
        world.discard(gate);
    }
    world.expect_removal(S4)
}

/// The entry that adds a learner is in the log of a region without a quorum when the addition is
/// cancelled and the learner's store leaves. The entry can commit however much later.
pub(super) fn uncommitted_learner_on_leaving_store(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    let addition = world.hold_messages(region, |_, _, message| changes_members(message));
    world.begin_learner(region, S4)?;
    world.until_held("the leader has appended the addition", addition)?;
    world.stop(S2);
    world.stop(S3);
    world.cancel_operator(region)?;
    world.decommission(S4)?;
    world.endure(LifecycleLimits::default().join_ms * MS + SEVERAL_REPORTS)?;

    // Of these two, only s1 can be elected.
    world.discard(addition);
    world.restart(S2)?;
    world.until("the addition commits", |it| it.role(region, S4) == Some(Role::Learner))?;
    world.restart(S3)?;
    world.expect_removal(S4)
}

/// Placement fails over while a region still lists a learner that is to be removed from a leaving
/// store. The new leader must wait for that removal, although it does not hear from the region.
pub(super) fn failover_before_a_learner_is_removed(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    world.fail_over_with_listed_learner(region, |it| it.cancel_operator(region))
}

/// Placement fails over after a split, while the new region lists a learner on a leaving store. The
/// region does not report to the new leader, which must not take it to be gone.
pub(super) fn failover_before_a_new_region_reports(world: &mut World) -> Outcome {
    let (_, child) = world.split()?;
    world.fail_over_with_listed_learner(child, |_| Ok(()))
}

/// A region splits while the learner that is to replace a leaving store's voter makes no progress.
/// Both copies of the learner go stale, and placement fails over. The store must still leave.
pub(super) fn split_during_stalled_move(world: &mut World) -> Outcome {
    let parent = world.region_of(0)?;
    let messages = world.hold_packets(|it| it.to == S4 && matches!(it.body, Body::Frame(_)));
    world.decommission(S3)?;
    world.until("the move has begun", |it| it.role(parent, S4) == Some(Role::Learner))?;

    // Placement refuses to split a region that has an operator, but a store splits it by size.
    let split = |it: &mut World| {
        let epoch = it.cx.checks.newest_region(parent).map(|region| region.epoch.into());
        let step = SplitStep { region_id: parent.0, epoch, keys: vec![it.key(2)], load_parts: 0 };
        it.order(S1.into(), Step::Split(step));
    };
    world.repeat("the region has split", split, World::has_split)?;
    let child = world.split_off(parent)?;
    world.until_stale(child)?;
    world.fail_over_placement()?;
    world.discard(messages);
    world.expect_removal(S3)
}

/// The learner that is to replace a voter makes no progress and goes on standby. When the voter is
/// lost later, it must be replaced like any other.
pub(super) fn voter_lost_after_its_replacement_stalled(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    let messages = world.starve(region, S4);
    world.request(&replica_change(region, S3, Some(S4)), |it| it.has_operator(region))?;
    world.until_stale(region)?;
    world.discard(messages);

    world.lose_permanently(S3);
    let dead = RemoveStoreRequest { dead: true, ..remove_store_request(S3.into()) };
    world
        .request(&PdRequest::RemoveStore(dead), |it| it.cx.checks.lifecycle.is_fenced(S3.into()))?;
    world.expect_removal(S3)
}

impl World {
    /// Adds a learner that s4 never hears of, so that s4 reports being empty. After `change`, lets
    /// s4 leave and placement fail over, while the region neither changes nor reports.
    fn fail_over_with_listed_learner(
        &mut self,
        region: RegionId,
        change: impl FnOnce(&mut World) -> Outcome,
    ) -> Outcome {
        let messages = self.starve(region, S4);
        self.begin_learner(region, S4)?;
        self.until("placement has persisted that the learner joined", |it| {
            let records = it.placement_state().and_then(|state| state.lifecycles().get(&region));
            records.is_some_and(|records| records.iter().any(|record| record.first_conf_ver != 0))
        })?;
        let orders = self.hold_orders(|step| matches!(step, Step::ChangePeers(_)));
        change(self)?;
        self.decommission(S4)?;

        let reports = self.hold_reports(|from, _| from != S4);
        self.fail_over_placement()?;
        self.until("s4 has reported", |it| {
            it.placement_sees(|leader| leader.stores().last(S4.into()).is_some())
        })?;
        self.endure(SEVERAL_REPORTS)?;
        for gate in [messages, orders, reports] {
            self.discard(gate);
        }
        self.expect_removal(S4)
    }

    /// Runs until placement has persisted that a learner of the region is stale.
    fn until_stale(&mut self, region: RegionId) -> Outcome {
        self.until("the learner is stale", |it| {
            let records = it.placement_state().and_then(|state| state.lifecycles().get(&region));
            records.is_some_and(|records| records.iter().any(|record| record.stale))
        })
    }

    fn expect_removal(&mut self, node: NodeId) -> Outcome {
        self.expect(|it| {
            let has_left = it.store_state(node) == Some(PersistedStoreState::Left);
            (!has_left).then(|| it.removal_blockers(node.into()))
        })
    }
}
