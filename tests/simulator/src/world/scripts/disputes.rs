//! Scripts in which the only right replica of a disputed region is overwritten or removed.

use quorate_engine::{Cf, Engine as _, Reader as _, WriteBatch};
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_proto::wire::placement::CheckFinding;
use quorate_store::core::format::keys::PLAIN;
use quorate_store::core::replica::saved::{self, SavedReader};

use super::{Outcome, S1, S2, S3, S4, SECOND};
use crate::messages::PdRequest;
use crate::world::World;

/// A key that only s3 has, and that no client reads.
const RIGHT_KEY: &[u8] = b"\0disputed";

/// A store is down while its region outgrows the log and becomes disputed. All stores then restart
/// without placement, and it gets a snapshot.
pub(super) fn disputed_replica_gets_a_snapshot(world: &mut World) -> Outcome {
    world.write_right_key()?;
    world.stop(S3);
    // A log over its limit loses half of its entries, once that is a whole batch.
    world.put(0, 3 * world.cx.settings.raft.truncate_entries)?;
    world.set_disputed(true)?;
    let placement = world.cx.members[0];
    world.stop(placement);
    [S1, S2, S3].into_iter().try_for_each(|node| world.restart(node))?;
    world.expect_right_key_is_saved()?;
    world.fail_over_placement()?;
    world.set_disputed(false)
}

/// An administrator moves a disputed replica while its store is down.
pub(super) fn disputed_replica_is_removed(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    world.write_right_key()?;
    world.set_disputed(true)?;
    world.stop(S3);
    world.remove_replica(region, S3, Some(S4))?;
    world.restart(S3)?;
    world.expect_right_key_is_saved()?;
    world.set_disputed(false)
}

/// A store that has saved a replica is removed. It must outlast a failover and its own outage, and
/// leave once its copy is collected.
pub(super) fn leaving_store_has_a_saved_copy(world: &mut World) -> Outcome {
    disputed_replica_is_removed(world)?;
    world.decommission(S3)?;
    world.endure(5 * SECOND)?;
    world.stop(S3);
    world.fail_over_placement()?;
    world.endure(25 * SECOND)?;
    let has_left = |it: &World| it.store_state(S3) == Some(PersistedStoreState::Left);
    if has_left(world) {
        return world.violate("a store was removed with a saved copy".to_owned());
    }
    world.restart(S3)?;
    let disk = &world.processes[&S3].disk;
    for copy in saved::list(disk).expect("the disk has no faults") {
        saved::discard(disk, &copy).expect("the disk has no faults");
    }
    world.until("the store has left", has_left)
}

impl World {
    fn write_right_key(&mut self) -> Outcome {
        self.cx.consistency.injected = vec![(S3, self.region_of(0)?)];
        let mut put = WriteBatch::new();
        put.put(Cf::Data, RIGHT_KEY, vec![b'x', PLAIN]);
        self.processes[&S3].disk.write_synced(put).expect("the disk has no faults");
        Ok(())
    }

    /// Has placement record a verdict for all keys, and gives the running stores time to report.
    fn set_disputed(&mut self, is_disputed: bool) -> Outcome {
        self.until("placement has a leader", |it| it.placement_leader_state().is_some())?;
        let finding = CheckFinding { is_disputed: Some(is_disputed), ..CheckFinding::default() };
        self.call_placement(|cell| PdRequest::RecordCheck(finding, cell));
        self.endure(3 * SECOND)
    }

    /// Waits until s3 has lost its replica's data, restarts it, and looks for the copy.
    fn expect_right_key_is_saved(&mut self) -> Outcome {
        self.until("the replica on s3 is gone", |it| {
            it.processes[&S3].disk.get(Cf::Data, RIGHT_KEY) == Ok(None)
        })?;
        self.cx.consistency.injected.clear();
        self.restart(S3)?;
        let disk = &self.processes[&S3].disk;
        let copies = saved::list(disk).unwrap_or_default();
        let mut readers = copies.iter().filter_map(|it| SavedReader::open(disk, it).ok().flatten());
        if readers.any(|copy| matches!(copy.get(Cf::Data, RIGHT_KEY), Ok(Some(_)))) {
            return Ok(());
        }
        self.violate("a disputed replica was destroyed without a copy".to_owned())
    }
}
