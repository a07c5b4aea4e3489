//! Tests that repairing a lost voter preempts its region's other changes and reuses the learners
//! that already have its data.

use quorate_placement::core::changes::lifecycle::{MemberChange, ReplicaRole};
use quorate_placement::core::changes::operators::{OperatorCandidate, OperatorGoal};
use quorate_proto::NodeId;

use super::moves::request;
use super::{Cluster, FIRST};
use crate::support::{adds, moves};

fn cluster(stores: u64) -> Cluster {
    let mut cluster = Cluster::settled(stores, 1);
    cluster.set("store.down_ms", "60000");
    cluster
}

fn set_slow_catch_up(cluster: &mut Cluster, store: u64, slow: bool) {
    cluster.stores.get_mut(&store).unwrap().slow = slow;
}

fn lose_store_3(cluster: &mut Cluster) {
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(100);
}

/// Returns the stores of the voters and the stores of the learners.
fn replicas(cluster: &Cluster) -> (Vec<u64>, Vec<u64>) {
    (cluster.voters(FIRST), cluster.learners(FIRST))
}

pub fn balance(cluster: &mut Cluster, from: u64, to: u64) {
    let (epoch, goal) =
        (cluster.regions[&FIRST].region.epoch, OperatorGoal::Members(moves(from, to)));
    let candidate = OperatorCandidate {
        region: FIRST,
        epoch,
        goal,
        proposer: "balance-region",
        reason: String::new(),
    };
    cluster.leader.start_operator(&cluster.machine.state, candidate, false, cluster.now).unwrap();
}

#[test]
fn a_lost_voter_does_not_wait_for_a_slow_learner_that_is_being_added() {
    for role in [ReplicaRole::Standard, ReplicaRole::PermanentLearner] {
        let mut cluster = cluster(5);
        set_slow_catch_up(&mut cluster, 4, true);
        request(&mut cluster, MemberChange::Add { to: NodeId(4), role }).unwrap();
        lose_store_3(&mut cluster);
        assert_eq!(replicas(&cluster), (vec![1, 2, 5], vec![4]), "{role:?}");
    }
}

#[test]
fn a_learner_that_is_being_added_replaces_the_lost_voter_if_no_other_store_can() {
    let mut cluster = cluster(4);
    set_slow_catch_up(&mut cluster, 4, true);
    request(&mut cluster, adds(4)).unwrap();
    lose_store_3(&mut cluster);
    set_slow_catch_up(&mut cluster, 4, false);
    cluster.run_seconds(30);
    assert_eq!(replicas(&cluster), (vec![1, 2, 4], vec![]));
}

#[test]
fn a_preempted_move_of_a_standby_keeps_the_source_replica() {
    let mut cluster = cluster(6);
    request(&mut cluster, adds(4)).unwrap();
    cluster.run_seconds(400);
    set_slow_catch_up(&mut cluster, 5, true);
    balance(&mut cluster, 4, 5);
    lose_store_3(&mut cluster);
    assert_eq!(replicas(&cluster), (vec![1, 2, 4], vec![]), "{:?}", cluster.executed);
}

#[test]
fn a_cancelled_move_of_a_learner_keeps_the_source_replica() {
    let mut cluster = cluster(5);
    let add = MemberChange::Add { to: NodeId(4), role: ReplicaRole::PermanentLearner };
    request(&mut cluster, add).unwrap();
    cluster.run_seconds(20);
    set_slow_catch_up(&mut cluster, 5, true);
    let id = request(&mut cluster, moves(4, 5)).unwrap();
    cluster.run_seconds(10);
    cluster.leader.cancel(id, cluster.now).unwrap();
    cluster.run_seconds(20);
    assert_eq!(replicas(&cluster), (vec![1, 2, 3], vec![4]));
}
