//! The role of a simulated process: the state machine and services of a store or placement member.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::api::{self, NewGroup};
use quorate_consensus::liveness::StoreLiveness;
use quorate_consensus::snapshot::SnapshotSource;
use quorate_consensus::time::Instant;
use quorate_consensus::view::GroupView;
use quorate_engine::{EngineError, MemoryEngine};
use quorate_proto::{NodeId, RegionId};

use super::device::Device;
use super::monitor::SimMonitor;
use crate::cx::SimContext;
use crate::messages::{SimEvent, SimToken};
use crate::placement::{GROUP, MemberRole};
use crate::random::StreamId;
use crate::store::StoreRole;

/// The services' interface to their process and to the simulator.
pub(crate) struct Host<'a> {
    pub(crate) node: NodeId,
    pub(crate) run_number: u64,
    /// The current time on the process's own clock.
    pub(crate) now: Instant,
    pub(crate) cx: &'a mut SimContext,
    pub(crate) disk: &'a MemoryEngine,
    pub(crate) device: &'a Device,
    pub(crate) monitor: &'a SimMonitor,
    pub(crate) liveness: &'a StoreLiveness,
    /// Events to post to this process's Raft groups.
    pub(crate) raft_events: Vec<api::RaftEvent<SimToken>>,
    /// If nonzero, the process is paused for this many nanoseconds.
    pub(crate) pause: u64,
}

impl Host<'_> {
    /// Stops the process permanently, because it was removed from the cluster.
    pub(crate) fn end(&mut self) {
        self.cx.pending_stops.push(self.node);
    }

    /// Posts a proposal to its group.
    pub(crate) fn propose(
        &mut self,
        group: RegionId,
        command: Bytes,
        token: SimToken,
        suspends_lease: bool,
    ) {
        self.raft_events.push(api::RaftEvent::Propose { group, command, token, suspends_lease });
    }

    /// Schedules a service job after `after` nanoseconds.
    pub(crate) fn schedule_job(&mut self, after: u64, job: u64) {
        let (node, run_number) = (self.node, self.run_number);
        self.cx.schedule_after(after, SimEvent::Job { node, run_number, job });
    }
}

/// A store or a placement member.
pub(crate) enum SimRole {
    Store(Box<StoreRole>),
    Member(Box<MemberRole>),
}

impl SimRole {
    /// Recovers the role from disk, and returns it with the Raft groups to host.
    pub(crate) fn start(
        node: NodeId,
        run_number: u64,
        incarnation: u64,
        disk: &MemoryEngine,
        cx: &mut SimContext,
    ) -> Result<(Self, Vec<NewGroup>), EngineError> {
        if cx.is_member(node) {
            let (member, groups) = MemberRole::start(node, run_number, disk, cx)?;
            return Ok((SimRole::Member(Box::new(member)), groups));
        }
        let (store, groups) = StoreRole::start(node, incarnation, disk, cx)?;
        Ok((SimRole::Store(Box::new(store)), groups))
    }

    pub(crate) fn snapshot(
        &mut self,
        group: RegionId,
    ) -> Result<Option<SnapshotSource>, EngineError> {
        match self {
            SimRole::Store(store) => store.applier.snapshot(group),
            SimRole::Member(member) => Ok(member.snapshot()),
        }
    }

    /// Returns the state (such as leader and lease) that a local Raft group shares with request
    /// handlers.
    pub(crate) fn view(&self, group: RegionId) -> Option<Arc<GroupView>> {
        match self {
            SimRole::Store(store) => Some(Arc::clone(store.directory.get(group)?.view())),
            SimRole::Member(member) => (group == GROUP).then(|| Arc::clone(&member.view)),
        }
    }

    pub(crate) fn store(&self) -> Option<&StoreRole> {
        match self {
            SimRole::Store(store) => Some(store),
            SimRole::Member(_) => None,
        }
    }

    pub(crate) fn member(&self) -> Option<&MemberRole> {
        match self {
            SimRole::Store(_) => None,
            SimRole::Member(member) => Some(member),
        }
    }
}

/// Silently deletes a random raw key, for the injected bug `Mutant::AppliedWithoutData`.
pub(crate) fn lose_data(node: NodeId, disk: &MemoryEngine, cx: &mut SimContext) {
    use quorate_engine::{Cf, Direction, Engine, Reader, WriteBatch};
    let mut keys = Vec::new();
    let visit = &mut |key: &[u8], _: &[u8]| {
        keys.push(Bytes::copy_from_slice(key));
        std::ops::ControlFlow::Continue(())
    };
    let scanned = disk.scan(Cf::Data, b"", b"", Direction::Forward, visit);
    if scanned.is_ok() && !keys.is_empty() {
        let at = cx.random_index(StreamId::Disk(node), keys.len());
        let mut batch = WriteBatch::new();
        batch.delete(Cf::Data, keys[at].clone());
        let _ = disk.write_synced(batch);
    }
}
