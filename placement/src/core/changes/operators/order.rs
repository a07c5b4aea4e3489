//! Orders: the individual operator steps that are sent to stores.

use bytes::Bytes;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::{Epoch, LogIndex, PeerId, Region, RegionId, StoreId, Term};

use crate::core::changes::lifecycle::ConfChange;

/// One step that a store executes. Each applies at exactly one epoch, so it is idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum OperatorStep {
    /// Transfers leadership to the voter on this store.
    TransferLeader { to: StoreId },
    /// Splits the region at these keys, which ascend and lie strictly inside it. Without keys,
    /// splits it in half by size.
    Split { keys: Vec<Bytes> },
    /// Splits the region into up to this many parts of equal load. The store chooses the keys.
    SplitByLoad { parts: usize },
    /// Changes the Raft configuration.
    Change(ConfChange),
    /// Destroys the data of a removed replica. Sent to the store that hosted it.
    Destroy { peer: PeerId },
    /// Sent to a merge's source: freezes it (it stops serving) for a merge into `target` at exactly
    /// `target_epoch`.
    PrepareMerge { target: RegionId, target_epoch: Epoch },
    /// Sent to a merge's target: absorbs the source. `frozen` is the index of the source's
    /// `PrepareMerge` entry.
    CommitMerge { source: Region, frozen: LogIndex },
    /// Sent to a merge's source: undoes the `PrepareMerge` entry at index `frozen`. `target` proves
    /// that the merge can no longer commit: its epoch is newer than the merge expected, and its
    /// version is below the source's.
    RollbackMerge { frozen: LogIndex, target: Region },
    /// Bumps a region's version to invalidate a pending merge step: `CommitMerge` on the target,
    /// or `PrepareMerge` on a source that is not frozen yet.
    RefuseMerge,
    /// Raises the epoch above those of a history that the region's replicas have lost.
    RaiseEpoch { to: Epoch },
    /// Makes a leader whose term is below `term` step down.
    RaiseTerm { term: Term },
}

/// An operator step addressed to a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The id of the operator.
    pub operator: u64,
    /// The region that executes the step.
    pub region: RegionId,
    /// The epoch at which the step applies; for `Destroy`, an epoch without the replica.
    pub epoch: Epoch,
    /// The operator's reason, for display to users.
    pub reason: String,
    /// The step to execute.
    pub step: OperatorStep,
}

impl From<Order> for wire::Order {
    fn from(order: Order) -> Self {
        let (region_id, epoch) = (order.region.0, Some(order.epoch.into()));
        let step = match order.step {
            OperatorStep::TransferLeader { to } => {
                let to_store = to.0;
                Step::TransferLeader(wire::TransferLeaderStep { region_id, epoch, to_store })
            }
            OperatorStep::Split { keys } => {
                Step::Split(wire::SplitStep { region_id, epoch, keys, load_parts: 0 })
            }
            OperatorStep::SplitByLoad { parts } => {
                let (keys, load_parts) = (Vec::new(), parts as u32);
                Step::Split(wire::SplitStep { region_id, epoch, keys, load_parts })
            }
            OperatorStep::Change(change) => {
                let change = Some(change_to_wire(change));
                Step::ChangePeers(wire::ChangePeersStep { region_id, epoch, change })
            }
            OperatorStep::PrepareMerge { target, target_epoch } => {
                let (target_id, target_epoch) = (target.0, Some(target_epoch.into()));
                let step = wire::PrepareMergeStep { region_id, epoch, target_id, target_epoch };
                Step::PrepareMerge(step)
            }
            OperatorStep::CommitMerge { source, frozen } => {
                let (source, frozen_index) = (Some((&source).into()), frozen.0);
                let step = wire::CommitMergeStep { region_id, epoch, source, frozen_index };
                Step::CommitMerge(step)
            }
            OperatorStep::RollbackMerge { frozen, target } => {
                let (target, frozen_index) = (Some((&target).into()), frozen.0);
                let step = wire::RollbackMergeStep { region_id, epoch, frozen_index, target };
                Step::RollbackMerge(step)
            }
            OperatorStep::RefuseMerge => {
                Step::RefuseMerge(wire::RefuseMergeStep { region_id, epoch })
            }
            OperatorStep::RaiseEpoch { to } => {
                Step::RaiseEpoch(wire::RaiseEpochStep { region_id, epoch, to: Some(to.into()) })
            }
            OperatorStep::RaiseTerm { term } => {
                Step::RaiseTerm(wire::RaiseTermStep { region_id, epoch, term: term.0 })
            }
            OperatorStep::Destroy { peer } => {
                Step::DestroyPeer(wire::DestroyPeerStep { region_id, epoch, peer_id: peer.0 })
            }
        };
        wire::Order { operator_id: order.operator, reason: order.reason, step: Some(step) }
    }
}

fn change_to_wire(change: ConfChange) -> Change {
    let numbers = |peers: Vec<PeerId>| peers.into_iter().map(PeerId::get).collect();
    match change {
        ConfChange::AddLearner { node, peer } => {
            Change::AddLearner(wire::AddLearner { store_id: node.0, peer_id: peer.0 })
        }
        ConfChange::EnterJoint { promote, demote } => {
            let (promote, demote) = (numbers(promote), numbers(demote));
            Change::EnterJoint(wire::EnterJoint { promote, demote })
        }
        ConfChange::LeaveJoint => Change::LeaveJoint(wire::LeaveJoint {}),
        ConfChange::RemoveLearner { peer } => {
            Change::RemoveLearner(wire::RemoveLearner { peer_id: peer.0 })
        }
    }
}
