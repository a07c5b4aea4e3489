//! What a process is there for: its state machine and its services.

use std::sync::Arc;

use quorate_consensus::engine::{EngineError, MemoryEngine};
use quorate_consensus::multi_raft::{
    self, ApplyTask, Install, LeaderChange, Merged, NewGroup, OutgoingMessage, Reply, Stranger,
};
use quorate_consensus::node::{ApplyOutcome, Installed, SnapshotSource};
use quorate_consensus::time::Instant;
use quorate_consensus::view::GroupView;
use quorate_placement::core::driver::DriverEvent;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId};

use crate::sim::chance::Concern;
use crate::sim::cx::Cx;
use crate::sim::messages::{PdReply, SimEvent, SimToken};
use crate::sim::placement::{GROUP, MemberRole};
use crate::sim::store::StoreRole;

/// What services may do to the rest of their process and of the world.
pub(crate) struct Host<'a> {
    pub(crate) node: NodeId,
    pub(crate) life: u64,
    /// The clock of the process.
    pub(crate) now: Instant,
    pub(crate) cx: &'a mut Cx,
    pub(crate) disk: &'a MemoryEngine,
    /// For the groups of this process.
    pub(crate) mail: Vec<multi_raft::RaftEvent<SimToken>>,
    /// The process stands still for so long from now on.
    pub(crate) pause: u64,
}

impl Host<'_> {
    /// The process is told that it does not belong to the cluster: it ends for good.
    pub(crate) fn end(&mut self) {
        self.cx.ended.push(self.node);
    }

    /// Goes on with a job of the services in a moment.
    pub(crate) fn job(&mut self, after: u64, job: u64) {
        let (node, life) = (self.node, self.life);
        self.cx.after(after, SimEvent::Job { node, life, job });
    }
}

/// See the module.
pub(crate) enum SimRole {
    Store(Box<StoreRole>),
    Member(Box<MemberRole>),
}

impl SimRole {
    /// What the disk holds, and the groups to host.
    pub(crate) fn start(
        node: NodeId,
        life: u64,
        incarnation: u64,
        disk: &MemoryEngine,
        cx: &mut Cx,
    ) -> Result<(Self, Vec<NewGroup>), EngineError> {
        if cx.is_member(node) {
            let (member, groups) = MemberRole::start(node, life, disk, cx)?;
            return Ok((SimRole::Member(Box::new(member)), groups));
        }
        let (store, groups) = StoreRole::start(node, incarnation, disk, cx)?;
        Ok((SimRole::Store(Box::new(store)), groups))
    }

    pub(crate) fn apply(
        &mut self,
        tasks: Vec<ApplyTask<SimToken>>,
        host: &mut Host<'_>,
    ) -> Result<ApplyOutcome, EngineError> {
        match self {
            SimRole::Store(store) => store.apply(tasks, host),
            SimRole::Member(member) => member.apply(tasks, host),
        }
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

    pub(crate) fn install(
        &mut self,
        install: Install,
        host: &mut Host<'_>,
    ) -> Result<Installed, EngineError> {
        match self {
            SimRole::Store(store) => store.install(install, host),
            SimRole::Member(member) => {
                let members = member.install(install, host)?;
                Ok(Installed { members, merged: Vec::new() })
            }
        }
    }

    /// Somebody says that a group is gone.
    pub(crate) fn merged(&mut self, told: Merged) -> Vec<(RegionId, PeerId)> {
        match self {
            SimRole::Store(store) => store.applier.merged(told).into_iter().collect(),
            SimRole::Member(_) => Vec::new(),
        }
    }

    /// A group is gone from here.
    pub(crate) fn destroy(
        &mut self,
        group: RegionId,
        peer: PeerId,
        host: &mut Host<'_>,
    ) -> Result<(), EngineError> {
        match self {
            SimRole::Store(store) => store.destroy(group, peer, host),
            SimRole::Member(member) => {
                member.happened(DriverEvent::Removed, host);
                Ok(())
            }
        }
    }

    pub(crate) fn admit_snapshot(&mut self, message: &Envelope) -> bool {
        match self {
            SimRole::Store(store) => store.admit_snapshot(message),
            SimRole::Member(_) => true,
        }
    }

    pub(crate) fn reply(&mut self, token: SimToken, reply: Reply, host: &mut Host<'_>) {
        match self {
            SimRole::Store(store) => store.reply(token, reply, host),
            SimRole::Member(member) => member.reply(token, reply, host),
        }
    }

    pub(crate) fn leader_changed(&mut self, change: LeaderChange, host: &mut Host<'_>) {
        match self {
            SimRole::Store(store) => store.leader_changed(change),
            SimRole::Member(member) => member.happened(DriverEvent::LeaderChanged, host),
        }
    }

    pub(crate) fn stranger(
        &mut self,
        stranger: Stranger,
        host: &mut Host<'_>,
    ) -> Option<OutgoingMessage> {
        match self {
            SimRole::Store(store) => store.stranger(stranger, host),
            SimRole::Member(_) => None,
        }
    }

    pub(crate) fn job(&mut self, job: u64, host: &mut Host<'_>) {
        match self {
            SimRole::Store(store) => store.job(job, host),
            SimRole::Member(member) => member.job(job, host),
        }
    }

    pub(crate) fn duty(&mut self, host: &mut Host<'_>) {
        match self {
            SimRole::Store(store) => store.duty(host),
            SimRole::Member(member) => member.duty(host),
        }
    }

    /// What is published of a group that is hosted here.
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

    /// Placement answers, or sends orders of its own accord.
    pub(crate) fn told(
        &mut self,
        call: u64,
        told: PdReply,
        host: &mut Host<'_>,
    ) -> Result<(), EngineError> {
        match self {
            SimRole::Store(store) => store.told(call, told, host),
            SimRole::Member(member) => {
                member.told(call, told, host);
                Ok(())
            }
        }
    }

    pub(crate) fn store_mut(&mut self) -> Option<&mut StoreRole> {
        match self {
            SimRole::Store(store) => Some(store),
            SimRole::Member(_) => None,
        }
    }
}

/// A mutant: the newest pair of data is gone, and nothing says so.
pub(crate) fn lose_data(node: NodeId, disk: &MemoryEngine, cx: &mut Cx) {
    use quorate_consensus::engine::{Cf, Direction, Engine, Reader, WriteBatch};
    let mut keys = Vec::new();
    let visit = &mut |key: &[u8], _: &[u8]| {
        keys.push(bytes::Bytes::copy_from_slice(key));
        std::ops::ControlFlow::Continue(())
    };
    let scanned = disk.scan(Cf::Data, b"", b"", Direction::Forward, visit);
    if scanned.is_ok() && !keys.is_empty() {
        let at = cx.one_of(Concern::Disk(node), keys.len());
        let mut batch = WriteBatch::new();
        batch.delete(Cf::Data, keys[at].clone());
        let _ = disk.write_synced(batch);
    }
}
