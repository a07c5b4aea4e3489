//! Reports to placement about replicas that this store does not lead.
//!
//! A quiescent (hibernated) replica relies on liveness heartbeats from its leader's process. If it
//! misses both its removal and the order to destroy it, those heartbeats continue as long as the
//! two processes share any other group, and the replica would never be removed. So the store
//! reports all replicas that it does not lead, a few per report, and placement orders the removal
//! of those that a newer configuration excludes.
//!
//! If placement does not know a region, the region's followers report its metadata. There are two
//! cases. If the region lost its leader right after a split, placement adds it. If the region no
//! longer exists and the replica missed its removal, placement detects that from the last
//! configuration that it recorded.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{HostedReplica, RegionReport};

use super::peers::known_conf_ver;
use crate::core::state::directory::{LocalRegion, RegionDirectory};

/// Time to cycle through all replicas. The first cycle on a new report stream to placement sends
/// `MAX_PER_REPORT` replicas per report.
const CYCLE_DURATION: Duration = Duration::from_secs(45 * 60);
/// Maximum number of replicas per report.
const MAX_PER_REPORT: usize = 256;

/// A cursor that cycles through the replicas in key order.
#[derive(Debug, Default)]
pub(in crate::core) struct ReplicaCycle {
    /// Start key of the last reported replica, or `None` at the start of a cycle.
    after: Option<Bytes>,
    /// Whether the first cycle is complete.
    completed_once: bool,
    /// When the previous report was built.
    last: Option<Instant>,
}

impl ReplicaCycle {
    /// Returns the replicas to report next.
    pub(in crate::core) fn next(
        &mut self,
        directory: &RegionDirectory,
        now: Instant,
    ) -> Vec<HostedReplica> {
        let since = self.last.replace(now).map_or(Duration::ZERO, |last| now.since(last));
        let due_count =
            (directory.len() as u128 * since.as_millis()).div_ceil(CYCLE_DURATION.as_millis());
        let max = if self.completed_once {
            due_count.min(MAX_PER_REPORT as u128) as usize
        } else {
            MAX_PER_REPORT
        };
        let mut replicas = Vec::new();
        directory.walk(&mut self.after, |local| {
            if replicas.len() >= max {
                return ControlFlow::Break(());
            }
            replicas.extend(hosted(local));
            ControlFlow::Continue(())
        });
        self.completed_once |= self.after.is_none();
        replicas
    }
}

/// Returns the report of a replica, or `None` if it is a leader or a tombstone.
pub(super) fn hosted(local: &LocalRegion) -> Option<HostedReplica> {
    let conf_ver = (!local.view().is_leader()).then(|| known_conf_ver(local))??;
    Some(HostedReplica { region_id: local.id().0, peer_id: local.peer().0, conf_ver })
}

/// Returns the report of a replica that has lost contact with its leader, or `None` otherwise.
pub fn leaderless_replica(local: &LocalRegion) -> Option<HostedReplica> {
    local.view().unresponsive_since()?;
    hosted(local)
}

/// Returns the report of a region that placement may not know. Returns `None` if the replica
/// leads, is in contact with its leader, or has no data.
pub fn leaderless_region(local: &LocalRegion) -> Option<RegionReport> {
    local.view().unresponsive_since()?;
    let region = local.region()?;
    let size = local.size().read().size;
    Some(RegionReport {
        region: Some(region.as_ref().into()),
        approximate_bytes: size.bytes,
        approximate_keys: size.keys,
        is_unmeasured: true,
        ..RegionReport::default()
    })
}
