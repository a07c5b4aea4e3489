//! Placement's implementations of the Raft node's traits: the replicated state machine, the
//! completion callbacks and the address resolver.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use quorate_consensus::engine::{Engine, EngineError};
use quorate_consensus::multi_raft::{ApplyTask, Install, LeaderChange, Reply};
use quorate_consensus::node::security::Security;
use quorate_consensus::node::{
    Addresses, ApplyOutcome, Installed, Machine, Replies, SnapshotSource,
};
use quorate_consensus::view::GroupView;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::{NodeId, PeerId, RegionId};
use tokio::sync::oneshot;

use super::cluster::{DriverEvents, ServiceContext};
use crate::core::driver::applied::{AppliedStatus, Changes, GROUP};
use crate::core::driver::{DriverEvent, PlacementDriver, RaftOutcome};
use crate::core::state::ClusterState;

/// Identifies the waiter of a Raft request. Dropping the token means that the outcome is unknown.
#[derive(Debug)]
pub(crate) enum ProposalToken {
    /// An RPC handler.
    Call(oneshot::Sender<RaftOutcome>),
    /// The driver, with its proposal number.
    Own(u64, DriverEvents),
}

impl ProposalToken {
    /// Delivers the outcome to the waiter.
    pub(crate) fn end(self, ended: RaftOutcome) {
        // The waiter may have timed out.
        match self {
            ProposalToken::Call(sender) => _ = sender.send(ended),
            ProposalToken::Own(number, events) => {
                _ = events.send(DriverEvent::Ended(number, ended))
            }
        }
    }
}

/// Applies committed entries and snapshots to the `ClusterState`.
pub(crate) struct StateMachine {
    engine: Arc<dyn Engine>,
    state: Arc<RwLock<ClusterState>>,
    /// The cluster's version after the last entries that this process applied.
    version: u32,
    applied: AppliedStatus,
    events: DriverEvents,
    security: Arc<Security>,
    view: Arc<GroupView>,
}

impl StateMachine {
    /// Creates the state machine from the loaded data directory. `state` is shared with its readers.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        state: Arc<RwLock<ClusterState>>,
        applied: AppliedStatus,
        cluster: &ServiceContext,
    ) -> Self {
        let (events, security) = (cluster.events.clone(), Arc::clone(&cluster.security));
        let view = Arc::clone(&cluster.local.view);
        Self { engine, state, version: 0, applied, events, security, view }
    }

    fn enforce_roles(&self) {
        if let Some(rules) = self.state.read().roles() {
            self.security.enforce(rules);
        }
    }
}

impl Machine for StateMachine {
    type Token = ProposalToken;

    fn apply(&mut self, tasks: Vec<ApplyTask<ProposalToken>>) -> Result<ApplyOutcome, EngineError> {
        let mut changes = self.applied.apply(&mut self.state.write(), tasks)?;
        let version = self.state.read().cluster().map_or(0, |cluster| cluster.version);
        if std::mem::replace(&mut self.version, version) != version {
            super::disk::require_version(self.engine.as_ref(), &mut changes.batch, version)?;
        }
        self.enforce_roles();
        changes.write(self.engine.as_ref())?;
        let Changes { answers, outcome, .. } = changes;
        for (token, answer) in answers {
            token.end(RaftOutcome::Applied(answer));
        }
        Ok(outcome)
    }

    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        let snapshot = || self.applied.snapshot(&self.state.read(), self.engine.as_ref());
        Ok((group == GROUP).then(snapshot))
    }

    fn install(&mut self, install: Install) -> Result<Installed, EngineError> {
        let loaded = self.applied.install(self.engine.as_ref(), install)?;
        self.state.write().replace(loaded);
        self.view.set_quarantined(false);
        self.enforce_roles();
        Ok(Installed { members: self.applied.raft(), merged: Vec::new() })
    }

    fn destroy(&mut self, _group: RegionId, _peer: PeerId) -> Result<(), EngineError> {
        // The process exits. The data directory is kept, and the next start reports the removal.
        let _ = self.events.send(DriverEvent::Removed);
        Ok(())
    }
}

/// Delivers outcomes that have no applied entry, and leadership changes.
pub(crate) struct DriverReplies(pub(crate) DriverEvents);

impl Replies<ProposalToken> for DriverReplies {
    fn reply(&self, token: ProposalToken, reply: Reply) {
        token.end(reply.into());
    }

    fn leader_changed(&self, _change: LeaderChange) {
        // The receiver is gone during shutdown.
        let _ = self.0.send(DriverEvent::LeaderChanged);
    }
}

/// Resolves member addresses through the driver. Weak, because the context owns the Raft node.
pub(crate) struct AppliedMembers(pub(crate) Weak<ServiceContext>);

impl Addresses for AppliedMembers {
    fn address(&self, node: NodeId) -> Option<String> {
        let address = |driver: &mut PlacementDriver, state: &ClusterState, _| {
            driver.address(node, state).map(ToOwned::to_owned)
        };
        self.0.upgrade()?.with_driver(address)
    }

    fn dialer(&self) -> Dialer {
        self.0.upgrade().map(|cluster| cluster.security.dialer()).unwrap_or_default()
    }

    fn own(&self) -> Option<Whereabouts> {
        self.0.upgrade()?.with_driver(|driver, _, _| driver.whereabouts())
    }

    fn learn(&self, node: NodeId, at: Whereabouts) {
        if let Some(cluster) = self.0.upgrade() {
            // The receiver is gone during shutdown.
            let _ = cluster.events.send(DriverEvent::Heard(node, at));
        }
    }
}
