//! Placement's implementations of the Raft node's traits: the replicated state machine, the
//! completion callbacks and the address resolver.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use quorate_consensus::api::{ApplyTask, LeaderChange, Reply, SnapshotInstall};
use quorate_consensus::shell::{AddressResolver, RaftCallbacks};
use quorate_consensus::snapshot::SnapshotSource;
use quorate_consensus::view::GroupView;
use quorate_consensus::worker::{ApplyOutcome, InstallOutcome, StateMachine};
use quorate_engine::{Engine, EngineError};
use quorate_proto::tls::Dialer;
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::{NodeId, PeerId, RegionId};
use quorate_server::security::Security;
use tokio::sync::{oneshot, watch};

use super::context::{DriverEvents, ServiceContext};
use crate::core::driver::applied::{AppliedChanges, AppliedStatus, GROUP};
use crate::core::driver::{DriverEvent, PlacementDriver, RaftOutcome};
use crate::core::replicated::state::ClusterState;

/// Identifies the waiter of a Raft request. Dropping the token means that the outcome is unknown.
#[derive(Debug)]
pub(crate) enum ProposalToken {
    /// An RPC handler.
    Call(oneshot::Sender<RaftOutcome>),
    /// The `PlacementDriver`, with its proposal number.
    Driver(u64, DriverEvents),
}

impl ProposalToken {
    /// Delivers the outcome to the waiter.
    pub(crate) fn complete(self, outcome: RaftOutcome) {
        // The waiter may have timed out.
        match self {
            ProposalToken::Call(sender) => _ = sender.send(outcome),
            ProposalToken::Driver(number, events) => {
                _ = events.send(DriverEvent::ProposalResult(number, outcome))
            }
        }
    }
}

/// Returns the members' addresses, separated by commas.
pub(super) fn member_list(state: &ClusterState) -> String {
    state.members().values().map(|member| member.address.as_str()).collect::<Vec<_>>().join(",")
}

/// Applies committed entries and snapshots to the `ClusterState`.
pub(crate) struct PlacementStateMachine {
    engine: Arc<dyn Engine>,
    state: Arc<RwLock<ClusterState>>,
    /// The cluster's version after the last entries that this process applied.
    version: u32,
    applied: AppliedStatus,
    events: DriverEvents,
    security: Arc<Security>,
    view: Arc<GroupView>,
    member_list: watch::Sender<String>,
}

impl PlacementStateMachine {
    /// Creates the state machine from the loaded data directory. `state` is shared with its
    /// readers.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        state: Arc<RwLock<ClusterState>>,
        applied: AppliedStatus,
        context: &ServiceContext,
    ) -> Self {
        let (events, security) = (context.events.clone(), Arc::clone(&context.security));
        let view = Arc::clone(&context.local.view);
        let member_list = context.member_list.clone();
        let machine =
            Self { engine, state, version: 0, applied, events, security, view, member_list };
        machine.publish_members();
        machine
    }

    fn publish_members(&self) {
        let list = member_list(&self.state.read());
        if *self.member_list.borrow() != list {
            self.member_list.send_replace(list);
        }
    }

    fn enforce_roles(&self) {
        if let Some(rules) = self.state.read().roles() {
            self.security.enforce(rules);
        }
    }
}

impl StateMachine for PlacementStateMachine {
    type Token = ProposalToken;

    fn apply(&mut self, tasks: Vec<ApplyTask<ProposalToken>>) -> Result<ApplyOutcome, EngineError> {
        let mut changes = self.applied.apply(&mut self.state.write(), tasks)?;
        let version = self.state.read().cluster().map_or(0, |cluster| cluster.version);
        if std::mem::replace(&mut self.version, version) != version {
            super::disk::require_version(self.engine.as_ref(), &mut changes.batch, version)?;
        }
        self.enforce_roles();
        self.publish_members();
        changes.write(self.engine.as_ref())?;
        let AppliedChanges { responses, outcome, .. } = changes;
        for (token, response) in responses {
            token.complete(RaftOutcome::Applied(response));
        }
        Ok(outcome)
    }

    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        let snapshot = || self.applied.snapshot(&self.state.read(), self.engine.as_ref());
        Ok((group == GROUP).then(snapshot))
    }

    fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError> {
        let loaded = self.applied.install(self.engine.as_ref(), install)?;
        self.state.write().replace(loaded);
        self.view.set_quarantined(false);
        self.enforce_roles();
        self.publish_members();
        Ok(InstallOutcome { members: self.applied.raft_members(), merged: Vec::new() })
    }

    fn destroy(&mut self, _group: RegionId, _peer: PeerId) -> Result<(), EngineError> {
        // The process exits. The data directory is kept, and the next start reports the removal.
        let _ = self.events.send(DriverEvent::Removed);
        Ok(())
    }
}

/// Delivers outcomes that have no applied entry, and leadership changes.
pub(crate) struct DriverReplies(pub(crate) DriverEvents);

impl RaftCallbacks<ProposalToken> for DriverReplies {
    fn reply(&self, token: ProposalToken, reply: Reply) {
        token.complete(reply.into());
    }

    fn leader_changed(&self, _change: LeaderChange) {
        // The receiver is gone during shutdown.
        let _ = self.0.send(DriverEvent::LeaderChanged);
    }
}

/// Resolves member addresses through the `PlacementDriver`. The reference is weak to avoid a cycle:
/// the context owns the Raft node.
pub(crate) struct MemberAddresses(pub(crate) Weak<ServiceContext>);

impl AddressResolver for MemberAddresses {
    fn address(&self, node: NodeId) -> Option<String> {
        let address = |driver: &mut PlacementDriver, state: &ClusterState, _| {
            driver.address(node, state).map(ToOwned::to_owned)
        };
        self.0.upgrade()?.with_driver(address)
    }

    fn dialer(&self) -> Dialer {
        self.0.upgrade().map(|context| context.security.dialer()).unwrap_or_default()
    }

    fn own_address(&self) -> Option<Whereabouts> {
        self.0.upgrade()?.with_driver(|driver, _, _| driver.announced_address())
    }

    fn learn_address(&self, node: NodeId, at: Whereabouts) {
        if let Some(context) = self.0.upgrade() {
            // The receiver is gone during shutdown.
            let _ = context.events.send(DriverEvent::AddressAnnounced(node, at));
        }
    }
}
