//! Tests of slow and stuck operators: timeouts, preemption by repairs, and backoff after failures.

use quorate_placement::core::changes::lifecycle::ConfChange;
use quorate_placement::core::changes::operators::{
    MAX_CHANGE_DURATION, OperatorCandidate, OperatorGoal, OperatorOutcome, OperatorStep, Order,
};
use quorate_proto::{Peer, PeerId, Role, StoreId};

use super::moves::{move_replica, request};
use super::{Cluster, FIRST, ModelStore};
use crate::support::{moves, removes};

impl ModelStore {
    /// Returns true if the order (an operator step sent to a store) has no effect for now: it is
    /// lost, or stays uncommitted in the log.
    pub fn drops(&mut self, order: &Order) -> bool {
        let OperatorStep::Change(change) = &order.step else { return false };
        let held = self.holds_enter_joint
            && self.held_enter_joint.is_none()
            && matches!(change, ConfChange::EnterJoint { .. });
        if held {
            self.held_enter_joint = Some(order.clone());
        }
        held || self.drops_changes
    }

    /// Returns the reason why the store refuses the step, if it does.
    pub fn refusal(&self, step: &OperatorStep) -> Option<String> {
        let changes = matches!(step, OperatorStep::Change(_));
        let may_refuse = changes || matches!(step, OperatorStep::PrepareMerge { .. });
        let is_pending = changes && self.holds_enter_joint && self.held_enter_joint.is_some();
        let pending = is_pending.then(|| "a change is pending".to_owned());
        self.refusal_reason.clone().filter(|_| may_refuse).or(pending)
    }
}

fn ended(cluster: &Cluster, id: u64) -> Option<OperatorOutcome> {
    let mut ended = cluster.leader.operators().ended();
    ended.find(|ended| ended.operator.id == id).map(|ended| ended.outcome.clone())
}

#[test]
fn writes_do_not_extend_the_deadline_of_a_stuck_change() {
    let mut cluster = Cluster::new(5, 1);
    cluster.set("replicas", "5");
    cluster.run_seconds(40);
    assert_eq!(cluster.voters(FIRST).len(), 5);
    cluster.set("replicas", "3");
    let leader = cluster.regions[&FIRST].leader.0;
    cluster.stores.get_mut(&leader).unwrap().drops_changes = true;
    let id = request(&mut cluster, removes(5)).unwrap();
    cluster.run_seconds(590);
    assert_eq!(ended(&cluster, id), None);
    cluster.run_seconds(30);
    assert_eq!(ended(&cluster, id), Some(OperatorOutcome::TimedOut));
}

#[test]
fn a_learner_slower_than_the_writes_does_not_block_its_region_indefinitely() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&4).unwrap().slow = true;
    let id = move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(MAX_CHANGE_DURATION.as_secs() - 60);
    assert_eq!(ended(&cluster, id), None, "the operator ended despite making progress");
    cluster.run_seconds(120);
    assert_eq!(ended(&cluster, id), Some(OperatorOutcome::TimedOut));
    cluster.run_seconds(20);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![]));
}

#[test]
fn a_repair_preempts_a_balance_move() {
    let mut cluster = Cluster::new(5, 1);
    cluster.set("store.down_ms", "60000");
    cluster.run_seconds(2);
    cluster.stores.get_mut(&4).unwrap().slow = true;
    let epoch = cluster.regions[&FIRST].region.epoch;
    let goal = OperatorGoal::Members(moves(2, 4));
    let reason = "s4 has fewer".to_owned();
    let candidate =
        OperatorCandidate { region: FIRST, epoch, goal, proposer: "balance-region", reason };
    let (state, now) = (&cluster.machine.state, cluster.now);
    let id = cluster.leader.start_operator(state, candidate, false, now).unwrap();
    cluster.run_seconds(10);
    assert_eq!(cluster.learners(FIRST), [4]);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(100);
    assert_eq!(ended(&cluster, id), Some(OperatorOutcome::Superseded));
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 5], vec![]));
}

#[test]
fn a_second_lost_voter_waits_for_the_replacement_of_the_first() {
    let mut cluster = Cluster::new(7, 1);
    cluster.set("store.down_ms", "60000");
    cluster.set("replicas", "5");
    cluster.run_seconds(40);
    let (voters, leader) = (cluster.voters(FIRST), cluster.regions[&FIRST].leader.0);
    let lost: Vec<u64> = voters.iter().copied().filter(|store| *store != leader).take(2).collect();
    for (store, behaviour) in &mut cluster.stores {
        (behaviour.dead, behaviour.slow) = (lost.contains(store), !voters.contains(store));
    }
    cluster.run_seconds(100);
    assert_eq!(cluster.learners(FIRST).len(), 1);
    cluster.stores.values_mut().for_each(|behaviour| behaviour.slow = false);
    cluster.run_seconds(100);
    let alive: Vec<u64> = (1..=7).filter(|store| !lost.contains(store)).collect();
    assert_eq!(cluster.voters(FIRST), alive);
    let ends: Vec<&OperatorOutcome> =
        cluster.leader.operators().ended().map(|ended| &ended.outcome).collect();
    assert!(!ends.contains(&&OperatorOutcome::Superseded), "{ends:?}");
}

#[test]
fn an_irreplaceable_lost_voter_is_removed_if_it_is_surplus() {
    let mut cluster = Cluster::new(5, 1);
    cluster.set("store.down_ms", "60000");
    cluster.set("replicas", "5");
    cluster.run_seconds(40);
    cluster.stores.get_mut(&5).unwrap().dead = true;
    cluster.run_seconds(100);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3, 4, 5]);
    cluster.set("replicas", "3");
    cluster.run_seconds(40);
    let voters = cluster.voters(FIRST);
    assert!(voters.len() == 3 && !voters.contains(&5), "{voters:?}");
}

#[test]
fn a_requested_move_is_not_preempted() {
    let mut cluster = Cluster::new(5, 1);
    cluster.set("store.down_ms", "60000");
    cluster.run_seconds(2);
    cluster.stores.get_mut(&4).unwrap().slow = true;
    let id = move_replica(&mut cluster, 2, 4);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(100);
    assert_eq!(ended(&cluster, id), None);
}

#[test]
fn refusals_do_not_abort_a_joint_change_that_may_still_commit() {
    let mut cluster = Cluster::new(4, 1);
    let leader = cluster.regions[&FIRST].leader.0;
    cluster.stores.get_mut(&leader).unwrap().holds_enter_joint = true;
    let id = move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(60);
    let held = cluster
        .stores
        .get_mut(&leader)
        .unwrap()
        .held_enter_joint
        .take()
        .expect("an EnterJoint step should be pending");
    // The order was resent and refused every two seconds, far more than the `MAX_REFUSALS` times
    // that normally abort an operator.
    let decisions = cluster.decisions(FIRST);
    assert!(decisions.iter().any(|why| why.ends_with("a change is pending")), "{decisions:?}");
    assert_eq!(ended(&cluster, id), None);
    cluster.stores.get_mut(&leader).unwrap().holds_enter_joint = false;
    cluster.execute(StoreId(leader), held);
    cluster.run_seconds(10);
    assert_eq!(ended(&cluster, id), Some(OperatorOutcome::Done));
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 3, 4], vec![]));
}

#[test]
fn an_unreported_region_keeps_its_lifecycles_after_a_failover() {
    let mut cluster = Cluster::new(4, 1);
    cluster.saves_routes = false;
    cluster.run_seconds(2);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    let id = move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(5);
    assert_eq!(cluster.learners(FIRST), [4]);
    // Placement never persisted the region's metadata, and the store that leads the region is late
    // with its report.
    cluster.replace_leader();
    assert!(cluster.leader.tree().get(FIRST).is_none());
    let silent_store = cluster.regions[&FIRST].leader.0;
    cluster.stores.get_mut(&silent_store).unwrap().dead = true;
    cluster.report_all(true);
    for _ in 0..8 {
        cluster.tick();
    }
    assert_eq!(cluster.machine.state.lifecycles()[&FIRST].len(), 2);
    assert!(cluster.machine.state.operators().contains_key(&id));
    cluster.stores.get_mut(&silent_store).unwrap().dead = false;
    cluster.stores.get_mut(&4).unwrap().stuck = false;
    cluster.report_all(true);
    cluster.run_seconds(20);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 3, 4], vec![]));
    // The operator survives missing reports, but ends once another region owns its region's keys.
    cluster.stores.get_mut(&2).unwrap().stuck = true;
    let id = move_replica(&mut cluster, 4, 2);
    cluster.run_seconds(5);
    let mut other = cluster.regions.remove(&FIRST).unwrap();
    cluster.failover();
    cluster.run_seconds(1);
    assert!(cluster.machine.state.lifecycles().contains_key(&FIRST));
    other.region.id.0 += 800;
    other.region.epoch.version += 1;
    cluster.regions.insert(other.region.id, other);
    cluster.run_seconds(3);
    assert!(!cluster.machine.state.lifecycles().contains_key(&FIRST));
    assert!(!cluster.machine.state.operators().contains_key(&id));
}

#[test]
fn repeated_failures_back_off_exponentially() {
    let mut cluster = Cluster::new(4, 1);
    cluster.set("store.down_ms", "60000");
    cluster.run_seconds(2);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(1_500);
    let failed_attempts = |cluster: &Cluster| {
        let failed = |end: &OperatorOutcome| matches!(end, OperatorOutcome::Failed(_));
        let operators = cluster.leader.operators();
        operators
            .ended()
            .filter(|ended| ended.operator.region == FIRST && failed(&ended.outcome))
            .count()
    };
    // Each attempt takes a minute, with backoffs of 15 s, 30 s, 60 s… A fixed backoff of 15 s would
    // allow 20 attempts.
    let times = failed_attempts(&cluster);
    assert!((5..=9).contains(&times), "{times}");
    let decisions = cluster.decisions(FIRST);
    let backoff_reason = "s4 failed to add this replica";
    assert!(decisions.iter().any(|why| why.contains(backoff_reason)), "{decisions:?}");
    // The backoff does not apply to another store.
    let fifth = cluster.join(5);
    cluster.run_seconds(120);
    assert_eq!(cluster.voters(FIRST), [1, 2, fifth]);
}

#[test]
fn a_stuck_joint_configuration_raises_one_event() {
    let mut cluster = Cluster::settled(5, 1);
    let hosted = cluster.regions.get_mut(&FIRST).unwrap();
    for (store, peer) in [(4, PeerId(9_994)), (5, PeerId(9_995))] {
        let store = StoreId(store);
        hosted.region.peers.push(Peer { id: peer, store, role: Role::IncomingVoter });
        hosted.matched.insert(peer, hosted.last_index);
    }
    for peer in &mut hosted.region.peers {
        if [2, 3].contains(&peer.store.0) {
            peer.role = Role::DemotingVoter;
        }
    }
    hosted.region.epoch.conf_ver += 3;
    for store in [2, 3] {
        cluster.stores.get_mut(&store).unwrap().dead = true;
    }
    let stuck = "r100 is stuck in a joint configuration: it needs both majorities to leave it";
    let times = |cluster: &Cluster, text: &str| {
        cluster.events().iter().filter(|event| event.as_str() == text).count()
    };
    cluster.run_seconds(25);
    assert_eq!(times(&cluster, stuck), 0);
    // A fully live incoming configuration is not enough for a quorum.
    assert_eq!(times(&cluster, "r100 lost its quorum: 1 of 3 voters are alive"), 1);
    cluster.run_seconds(15);
    assert_eq!(times(&cluster, stuck), 1);
    cluster.run_seconds(900);
    assert_eq!(times(&cluster, stuck), 1, "the event must be recorded only once");
}
