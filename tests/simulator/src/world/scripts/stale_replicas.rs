//! Scripts in which a store misses a split or a removal, and so lacks or keeps a replica.

use quorate_proto::{NodeId, RegionId};

use super::{Outcome, S1, S2, S3, S4};
use crate::messages::PdRequest;
use crate::world::World;

/// A store is down during a split, and then gets a snapshot of the smaller parent. Nothing in its
/// log creates the new region, so it must ask placement about the messages that it gets for it.
pub(super) fn store_missed_split(world: &mut World) -> Outcome {
    let child = world.miss_split()?;
    world.expect_hosts(child, &[S1, S2, S3])
}

/// A new region loses its leader before placement has heard of it, and one of the two remaining
/// stores has missed the split. The other must report the region, so that placement can confirm the
/// missing replica.
pub(super) fn region_unknown_to_placement(world: &mut World) -> Outcome {
    let known: Vec<u64> = world.cx.checks.regions().map(|region| region.id.0).collect();
    let reports = world.hold_reports(move |_, report| {
        let mut regions = report.regions.iter().filter_map(|it| it.region.as_ref());
        regions.any(|region| !known.contains(&region.id))
    });
    let child = world.miss_split()?;
    world.stop(S1);
    world.until("the new region has no leader", |it| it.leader_of(child).is_none())?;
    world.discard(reports);
    world.expect_hosts(child, &[S2, S3])?;
    world.expect_progress()
}

/// A voter misses its removal and the order to destroy it. No leader contacts it again, so its
/// store must ask placement about it.
pub(super) fn voter_missed_its_removal(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    world.miss_removal(region, S3, Some(S4))
}

/// A quiescent learner misses its removal and the order to destroy it. Its former leader's store
/// keeps sending liveness heartbeats for another region, so the learner never misses its leader.
pub(super) fn quiescent_learner_missed_its_removal(world: &mut World) -> Outcome {
    let (region, other) = world.split()?;
    world.sync_learner(region, S4)?;
    world.sync_learner(other, S4)?;
    world.until("the region is quiescent", |it| it.is_quiescent(region))?;
    world.miss_removal(region, S4, None)
}

impl World {
    /// Splits while s3 is down, which then skips the split by a snapshot. Returns the new region.
    fn miss_split(&mut self) -> Outcome<RegionId> {
        let parent = self.region_of(0)?;
        self.stop(S3);
        // A log that is too long loses its older half, if that is a whole batch.
        self.put(0, 2 * self.cx.settings.raft.truncate_entries + 8)?;
        self.request(&PdRequest::Split(self.key(2)), World::has_split)?;
        let child = self.split_off(parent)?;
        self.until("both stores have split", |it| it.hosts(child).len() == 2)?;

        let (installs, epoch) =
            (self.cx.checks.installs, self.cx.checks.newest_region(parent).map(|it| it.epoch));
        self.restart(S3)?;
        self.until("s3 has a snapshot of the smaller parent", |it| {
            let local = it.replica(parent, S3).and_then(|it| it.region());
            it.cx.checks.installs > installs && local.map(|it| it.epoch) == epoch
        })?;
        Ok(child)
    }

    /// Removes a replica that hears nothing of it, neither from its leader nor from placement.
    fn miss_removal(&mut self, region: RegionId, node: NodeId, to: Option<NodeId>) -> Outcome {
        let (messages, order) = (self.starve(region, node), self.hold_destroy_orders());
        self.remove_replica(region, node, to)?;
        self.until_held("placement orders its destruction", order)?;
        self.discard(order);
        self.discard(messages);
        Ok(())
    }
}
