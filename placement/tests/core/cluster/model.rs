//! The store model: executes orders (operator steps sent by placement) and builds reports.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_placement::core::changes::lifecycle::ConfChange;
use quorate_placement::core::changes::operators::{OperatorStep, Order};
use quorate_placement::core::cluster::report::OrderRefusal;
use quorate_placement::core::cluster::tree::{
    RegionStats, RegionStatus, ReplicaProgress, ReportedMerge,
};
use quorate_proto::{Epoch, KeyRange, LogIndex, Peer, RegionId, Role, StoreId};

use super::{Cluster, ModelRegion};
use crate::support::status_led_by;

/// The amount by which `PrepareMerge` raises a merge source's version.
const FREEZE_VERSION_GAP: u64 = 65_536;

impl ModelRegion {
    /// Returns why a store without faults refuses an order for this region, if it does.
    pub fn refusal(&self, store: StoreId, order: &Order) -> Option<String> {
        if self.region.epoch != order.epoch {
            Some("epoch mismatch".to_owned())
        } else if self.leader != store {
            Some("not leader".to_owned())
        } else {
            let resumes = matches!(order.step, OperatorStep::RollbackMerge { .. });
            (self.merging.is_some() && !resumes).then(|| "frozen".to_owned())
        }
    }

    fn has_only_live_replicas(&self, dead: &BTreeSet<u64>) -> bool {
        self.region.peers.iter().all(|peer| !dead.contains(&peer.store.0))
    }
}

impl Cluster {
    /// Delivers an order to a store, subject to its injected faults.
    pub fn deliver(&mut self, store: StoreId, order: Order) {
        let behaviour = self.stores.get_mut(&store.0).unwrap();
        if let OperatorStep::Destroy { peer } = order.step {
            behaviour.destroyed.insert(peer);
            self.executed.push(format!("{} {store} destroys {peer}", order.region));
            return;
        }
        let is_delayed =
            behaviour.delays_all_orders || matches!(order.step, OperatorStep::PrepareMerge { .. });
        if let (Some(held), true) = (&mut behaviour.held_merge_orders, is_delayed) {
            held.push(order);
            return;
        }
        if behaviour.drops(&order) {
            return;
        }
        self.execute(store, order);
    }

    /// Executes an order if its epoch and leader match, or reports a refusal.
    pub fn execute(&mut self, store: StoreId, order: Order) {
        let behaviour = &self.stores[&store.0];
        // The region may have been merged since the order was issued.
        let Some(hosted) = self.regions.get(&order.region) else { return };
        let refusal_reason =
            hosted.refusal(store, &order).or_else(|| behaviour.refusal(&order.step));
        if let Some(reason) = refusal_reason {
            let refusal = OrderRefusal { operator: order.operator, region: order.region, reason };
            return self.report(store.0, &[], false, vec![refusal]);
        }
        if let OperatorStep::SplitByLoad { parts } = order.step {
            return self.split_by_load(store, &order, parts);
        }
        // A dead store cannot take over leadership.
        if let OperatorStep::TransferLeader { to } = order.step
            && self.stores[&to.0].dead
        {
            return;
        }
        self.apply_order(order.clone());
        let leader = self.regions[&order.region].leader.0;
        self.report(leader, &[order.region], false, Vec::new());
    }

    /// Applies `PrepareMerge` to `source` for a merge that placement has no operator for.
    pub fn freeze(&mut self, source: RegionId, target: RegionId, target_epoch: Epoch) {
        let (operator, reason) = (0, String::new());
        let epoch = self.regions[&source].region.epoch;
        let step = OperatorStep::PrepareMerge { target, target_epoch };
        self.apply_order(Order { operator, region: source, epoch, reason, step });
        self.executed.clear();
        self.report_all(false);
    }

    pub fn apply_order(&mut self, Order { region, step, .. }: Order) {
        let hosted = self.regions.get_mut(&region).unwrap();
        let epoch = &mut hosted.region.epoch;
        let text = match step {
            OperatorStep::TransferLeader { to } => {
                match hosted.region.peer_on(to).unwrap().role {
                    Role::Voter | Role::IncomingVoter => {}
                    role @ (Role::Learner | Role::DemotingVoter) => panic!("{role:?} cannot lead"),
                }
                hosted.leader = to;
                hosted.term += 1;
                format!("leader {to}")
            }
            OperatorStep::Split { .. }
            | OperatorStep::SplitByLoad { .. }
            | OperatorStep::RaiseEpoch { .. }
            | OperatorStep::RaiseTerm { .. }
            | OperatorStep::Destroy { .. } => {
                panic!("unexpected order")
            }
            OperatorStep::Change(change) => {
                let text = describe(&change);
                apply(hosted, change);
                text
            }
            OperatorStep::PrepareMerge { target, target_epoch } => {
                epoch.version = epoch.version.max(target_epoch.version) + FREEZE_VERSION_GAP;
                epoch.conf_ver += 1;
                let frozen = LogIndex(hosted.last_index);
                hosted.merging = Some(ReportedMerge {
                    target,
                    target_epoch,
                    frozen_index: frozen,
                    replicated_to_all: false,
                });
                format!("freezes for {target}")
            }
            OperatorStep::RefuseMerge => {
                epoch.version += 1;
                "refuses".to_owned()
            }
            OperatorStep::RollbackMerge { frozen, target } => {
                let merging = hosted.merging.take().expect("RollbackMerge without PrepareMerge");
                let current_target_epoch = target.epoch;
                assert!(
                    merging.target_epoch.is_stale_against(current_target_epoch),
                    "the target's epoch has not advanced"
                );
                assert!(
                    !current_target_epoch.is_stale_against(merging.target_epoch),
                    "the target's epoch went backwards"
                );
                assert!(
                    current_target_epoch.version < epoch.version,
                    "the source may have been merged"
                );
                assert_eq!((merging.frozen_index, merging.target), (frozen, target.id));
                epoch.version += 1;
                "resumes".to_owned()
            }
            OperatorStep::CommitMerge { source, frozen } => {
                let absorbed = self.regions.remove(&source.id).unwrap();
                let hosted = self.regions.get_mut(&region).unwrap();
                let merging = absorbed.merging.expect("CommitMerge without PrepareMerge");
                assert_eq!((merging.target, merging.frozen_index), (region, frozen));
                assert_eq!(merging.target_epoch, hosted.region.epoch);
                assert_eq!(absorbed.region, source);
                let (a, b) = (&hosted.region.range, &source.range);
                hosted.region.range = match a.end == b.start {
                    true => KeyRange::new(a.start.clone(), b.end.clone()),
                    false => KeyRange::new(b.start.clone(), a.end.clone()),
                };
                let epoch = &mut hosted.region.epoch;
                epoch.version = epoch.version.max(source.epoch.version) + 1;
                hosted.bytes += absorbed.bytes;
                format!("absorbs {}", source.id)
            }
        };
        self.executed.push(format!("{region} {text}"));
    }
}

fn describe(change: &ConfChange) -> String {
    match change {
        ConfChange::AddLearner { node, .. } => format!("add s{}", node.0),
        ConfChange::EnterJoint { promote, demote } => {
            format!("enter +{} -{}", promote.len(), demote.len())
        }
        ConfChange::LeaveJoint => "leave".to_owned(),
        ConfChange::RemoveLearner { .. } => "remove".to_owned(),
    }
}

fn apply(hosted: &mut ModelRegion, change: ConfChange) {
    let peers = &mut hosted.region.peers;
    let has_one_voter = peers.iter().filter(|peer| peer.role == Role::Voter).count() == 1;
    match change {
        ConfChange::AddLearner { node, peer } => {
            let store = StoreId::from(node);
            let known = hosted.matched.contains_key(&peer);
            assert!(!known && peers.iter().all(|other| other.store != store));
            peers.push(Peer { id: peer, store, role: Role::Learner });
            hosted.matched.insert(peer, 0);
        }
        ConfChange::EnterJoint { promote, demote } => {
            for peer in peers.iter_mut() {
                if promote.contains(&peer.id) {
                    assert_eq!(peer.role, Role::Learner);
                    peer.role = Role::IncomingVoter;
                } else if demote.contains(&peer.id) {
                    assert_eq!(peer.role, Role::Voter);
                    assert!(has_one_voter || peer.store != hosted.leader, "the leader is demoted");
                    peer.role = Role::DemotingVoter;
                }
            }
        }
        ConfChange::LeaveJoint => {
            for peer in peers.iter_mut() {
                let is_leader = peer.store == hosted.leader;
                assert!(
                    !is_leader || peer.role != Role::DemotingVoter,
                    "LeaveJoint would turn the leader into a learner"
                );
                match peer.role {
                    Role::IncomingVoter => peer.role = Role::Voter,
                    Role::DemotingVoter => peer.role = Role::Learner,
                    Role::Voter | Role::Learner => {}
                }
            }
        }
        ConfChange::RemoveLearner { peer } => {
            let at = peers.iter().position(|other| other.id == peer).unwrap();
            assert_eq!(peers.remove(at).role, Role::Learner);
        }
    }
    let count_roles =
        |wanted: [Role; 2]| peers.iter().filter(|peer| wanted.contains(&peer.role)).count();
    let voter_counts = (
        count_roles([Role::Voter, Role::IncomingVoter]),
        count_roles([Role::Voter, Role::DemotingVoter]),
    );
    assert_eq!(
        (voter_counts.0 % 2, voter_counts.1 % 2),
        (1, 1),
        "an even number of voters: {voter_counts:?}"
    );
    hosted.region.epoch.conf_ver += 1;
}

/// Returns the status that the region's leader reports while the stores in `dead` are down.
pub fn region_status(hosted: &ModelRegion, dead: &BTreeSet<u64>) -> RegionStatus {
    let none = BTreeSet::new();
    let dead = if hosted.is_quiescent { &none } else { dead };
    let progress = hosted.region.peers.iter().filter(|peer| peer.store != hosted.leader);
    let progress = progress.map(|peer| ReplicaProgress {
        peer: peer.id,
        matched: LogIndex(hosted.matched[&peer.id]),
        applied: Some(LogIndex(hosted.matched[&peer.id])),
        snapshot_progress: None,
        queue_progress: 0,
        poorly_connected: false,
        silent_for: Duration::from_millis(if dead.contains(&peer.store.0) { 60_000 } else { 50 }),
    });
    let down = hosted.region.peers.iter().filter(|peer| dead.contains(&peer.store.0));
    RegionStatus {
        down: down.map(|peer| peer.id).collect(),
        pending: hosted.pending.clone(),
        progress: progress.collect(),
        last_index: LogIndex(hosted.last_index),
        merging: hosted.merging.map(|merging| ReportedMerge {
            replicated_to_all: hosted.has_only_live_replicas(dead),
            ..merging
        }),
        stats: RegionStats {
            bytes: hosted.bytes,
            keys: hosted.bytes / 100,
            ..RegionStats::default()
        },
        ..status_led_by(&hosted.region, hosted.leader.0, hosted.term)
    }
}
