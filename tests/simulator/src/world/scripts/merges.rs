//! Scripts in which a replica is left behind by a merge.

use quorate_proto::{NodeId, RegionId};

use super::{Outcome, S1, S3, S4, SECOND};
use crate::messages::{Body, PdRequest};
use crate::world::World;

/// A replica of the source lacks the entry that froze it, for longer than a merge takes. The merge
/// must not commit meanwhile, since no leader would remain to send that entry.
pub(super) fn merge_with_lagging_source_replica(world: &mut World) -> Outcome {
    let (target, source) = world.split()?;
    let entries = world.hold_messages(source, |_, to, it| to == S3 && !it.entries.is_empty());
    world.freeze(source)?;
    // Otherwise s3 could be the first to apply an early merge, and fail in another way.
    let commit = world.starve(target, S3);
    world.endure(3 * SECOND)?;
    world.discard(entries);
    world.discard(commit);
    world.merge(source)
}

/// A voter of the source waits to be merged into a replica that is moved away instead. It
/// campaigns, and its former peers must respond that the region was merged.
pub(super) fn voter_missed_merge(world: &mut World) -> Outcome {
    let (target, source) = world.split()?;
    world.lose_merge_target(source, target, S3, Some(S4))
}

/// A learner of the source waits to be merged into a replica that is removed instead. The source's
/// last configuration lists it, so placement leaves it alone. A learner does not campaign, so it
/// must probe its former peers.
pub(super) fn learner_missed_merge(world: &mut World) -> Outcome {
    let (target, source) = world.split()?;
    world.sync_learner(source, S4)?;
    world.sync_learner(target, S4)?;
    world.lose_merge_target(source, target, S4, None)
}

/// A learner misses its removal, and its region is merged. No order of placement reaches its store,
/// so it must learn of the merge by probing its former peers.
pub(super) fn removed_learner_of_merged_region(world: &mut World) -> Outcome {
    let (_, source) = world.split()?;
    world.sync_learner(source, S4)?;
    let (messages, orders) = (world.starve(source, S4), world.hold_destroy_orders());
    world.remove_replica(source, S4, None)?;
    world.merge(source)?;
    world.discard(messages);
    world.expect_hosts(source, &[])?;
    world.discard(orders);
    Ok(())
}

/// A learner is removed before its first snapshot, its region is merged, and placement fails over.
/// The empty replica knows no peer to ask, so the new leader must know the last configuration.
pub(super) fn empty_learner_of_merged_region(world: &mut World) -> Outcome {
    let (_, source) = world.split()?;
    let snapshots = world.hold_packets(|it| matches!(it.body, Body::SnapshotPacket(_)));
    world.begin_learner(source, S4)?;
    world.until("the empty replica exists", |it| it.replica(source, S4).is_some())?;

    let orders = world.hold_destroy_orders();
    world.isolate(S4);
    world.cancel_operator(source)?;
    world.until("the learner is removed", |it| it.role(source, S4).is_none())?;
    world.merge(source)?;
    world.until("placement knows of the merge", |it| {
        it.placement_state().is_some_and(|state| state.saved_regions().get(source).is_none())
    })?;
    world.fail_over_placement()?;
    world.discard(orders);
    world.discard(snapshots);
    Ok(())
}

impl World {
    /// Starts a merge, until the source's leader has applied `PrepareMerge`.
    fn freeze(&mut self, source: RegionId) -> Outcome {
        self.request(&PdRequest::Merge(source), |it| {
            it.replica(source, S1).is_some_and(|replica| replica.merging().is_some())
        })
    }

    /// Merges two regions, but takes the target's replica off `node` before it has applied that.
    fn lose_merge_target(
        &mut self,
        source: RegionId,
        target: RegionId,
        node: NodeId,
        replacement: Option<NodeId>,
    ) -> Outcome {
        self.freeze(source)?;
        let messages = self.starve(target, node);
        self.merge(source)?;
        self.remove_replica(target, node, replacement)?;
        self.until("the target's replica is destroyed", |it| it.replica(target, node).is_none())?;
        self.discard(messages);
        self.expect_hosts(source, &[])
    }
}
