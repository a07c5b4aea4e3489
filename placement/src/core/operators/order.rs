//! Orders: the primitive steps, as stores get them.

use bytes::Bytes;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::{Epoch, LogIndex, PeerId, Region, RegionId, StoreId};

use crate::core::lifecycle::ConfChange;

/// One step that a store carries out. Each is done at exactly one epoch, so a repeated one does no
/// harm.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "a variant says what its fields are")]
pub enum OperatorStep {
    /// Leadership goes to the voter on that store.
    TransferLeader { to: StoreId },
    /// The region is split at these keys, ascending and each strictly inside it; or in half by size
    /// where there are none.
    Split { keys: Vec<Bytes> },
    /// The configuration changes.
    Change(ConfChange),
    /// What is left of a removed replica goes. To the store that hosted it.
    Destroy { peer: PeerId },
    /// To the source of a merge: it stops, for the neighbour to be merged into at exactly that epoch.
    PrepareMerge { target: RegionId, target_epoch: Epoch },
    /// To the target of a merge: the source is merged into it, as that is since the entry that stopped it.
    CommitMerge { source: Region, frozen: LogIndex },
    /// To the source of a merge: it goes on from the entry that stopped it. The target is as reported: at
    /// a newer epoch than the one it was to be merged at, with a version below the source's.
    RollbackMerge { frozen: LogIndex, target: Region },
    /// To the target of a merge: it raises its version, so that the source can go on.
    RefuseMerge,
}

/// A step on its way to a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// Of which operator.
    pub operator: u64,
    /// Of which region.
    pub region: RegionId,
    /// At which epoch; for a destroyed replica that of the region without it.
    pub epoch: Epoch,
    /// Why, in words.
    pub reason: String,
    /// What.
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
            OperatorStep::Split { keys } => Step::Split(wire::SplitStep { region_id, epoch, keys }),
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
