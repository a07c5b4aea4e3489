//! A cluster of nodes grows, shrinks and loses machines. The model adds the nodes' reports and a
//! placement group that commits every entry at once.

mod rules;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use quorate_consensus::time::Instant;
use quorate_placement::core::changes::lifecycle::MemberChange;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::leader::health_scan::{ClusterHealth, HealthScan};
use quorate_placement::core::leader::readiness::PlacementGroup;
use quorate_placement::core::leader::{
    Handover, MemberAction, MemberProgress, PlacementGroupStep, RaftProgress, RemovalOptions,
};
use quorate_placement::core::replicated::command::{
    Command, CommandOutcome, MemberJoinRequest, StoreJoinRequest,
};
use quorate_proto::wire::placement::NodeReport;
use quorate_proto::wire::placement::store_outlook::Removal;
use quorate_proto::{LogIndex, NodeId, RegionId, Role, StoreId};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Cluster, FIRST, ModelStore};
use crate::support::{TestState, initialize, store_join_request};

#[derive(Default)]
struct ModelNode {
    machine: u64,
    member: Option<NodeId>,
    ignores_offers: bool,
}

struct Nodes {
    cluster: Cluster,
    /// The running nodes, by store id.
    running: BTreeMap<u64, ModelNode>,
    /// The member that leads placement.
    me: NodeId,
    dead_members: BTreeMap<NodeId, Instant>,
    last_data_id: u64,
}

fn address(machine: u64) -> String {
    format!("127.0.0.1:237{machine}")
}

fn store_request(machine: u64, zone: &str) -> StoreJoinRequest {
    let labels = [("zone".to_owned(), zone.to_owned())].into();
    StoreJoinRequest { labels, ..store_join_request(machine) }
}

impl Nodes {
    /// Founds a cluster on machine 1 in zone `a`, with s1 and placement-1.
    fn founded() -> Self {
        let (mut machine, mut command) = (TestState::default(), initialize(77, 1));
        if let Command::Initialize { members, .. } = &mut command {
            members.truncate(1);
        }
        machine.apply(command);
        machine.apply(Command::JoinStore(store_request(1, "a")));
        machine.apply(Command::Bootstrap);
        machine.apply(Command::ActivateStore(StoreId(1)));
        let mut cluster = Cluster::from_state(machine, 1, 4);
        for model in cluster.regions.values_mut() {
            model.region.peers.truncate(1);
            model.region.epoch.conf_ver += 1;
            model.leader = StoreId(1);
        }
        cluster.report_all(true);
        let (me, dead_members) = (NodeId(1), BTreeMap::new());
        let running =
            [(1, ModelNode { machine: 1, member: Some(me), ..Default::default() })].into();
        let mut nodes = Self { cluster, running, me, dead_members, last_data_id: 5_000 };
        nodes.run_seconds(1);
        nodes
    }

    /// Grows a cluster one node at a time, all in one zone. Returns their stores.
    fn grown<const N: usize>() -> (Self, [u64; N]) {
        let (mut nodes, mut stores) = (Self::founded(), [1; N]);
        for (machine, store) in (1..).zip(&mut stores).skip(1) {
            *store = nodes.add(machine, "a");
            nodes.run_seconds(20);
        }
        (nodes, stores)
    }

    /// Starts a node with an empty disk.
    fn add(&mut self, machine: u64, zone: &str) -> u64 {
        self.last_data_id += 1;
        let request =
            StoreJoinRequest { data_id: self.last_data_id, ..store_request(machine, zone) };
        let outcome = self.cluster.machine.apply(Command::JoinStore(request));
        let CommandOutcome::Joined(store) = outcome else { panic!("{outcome:?}") };
        self.cluster.machine.apply(Command::ActivateStore(store));
        self.cluster.stores.insert(store.0, ModelStore::default());
        self.cluster.report_led(store.0, true);
        self.running.insert(store.0, ModelNode { machine, ..ModelNode::default() });
        store.0
    }

    fn join_member(&mut self, machine: u64) -> NodeId {
        self.last_data_id += 1;
        let (address, data_id) = (address(machine), self.last_data_id);
        let request = MemberJoinRequest { address, data_id, ..MemberJoinRequest::default() };
        let outcome = self.cluster.machine.apply(Command::JoinMember(request));
        let CommandOutcome::MemberJoined(member) = outcome else { panic!("{outcome:?}") };
        member
    }

    fn kill_member(&mut self, store: u64) {
        let member = self.running.get_mut(&store).unwrap().member.take();
        self.dead_members.extend(member.map(|member| (member, self.cluster.now)));
    }

    /// Destroys a node, and returns its machine. The failover closes its store's stream.
    fn lose(&mut self, store: u64) -> u64 {
        self.kill_member(store);
        self.cluster.stores.get_mut(&store).unwrap().dead = true;
        self.failover();
        self.running.remove(&store).unwrap().machine
    }

    fn remove(&mut self, store: u64) -> Result<(), String> {
        self.remove_with(store, RemovalOptions::default())
    }

    fn has_left(&self, store: u64) -> bool {
        self.cluster.machine.state.stores()[&StoreId(store)].persisted_state
            == PersistedStoreState::Left
    }

    fn health(&self) -> ClusterHealth {
        let Cluster { leader, machine, now, .. } = &self.cluster;
        leader.scan_health(&mut HealthScan::default(), &machine.state, *now).unwrap()
    }

    fn outlook(&self) -> Removal {
        self.cluster.leader.outlooks(&self.cluster.machine.state, self.cluster.now)[0].removal()
    }

    fn remove_with(&mut self, store: u64, options: RemovalOptions) -> Result<(), String> {
        let Cluster { leader, machine, now, .. } = &mut self.cluster;
        let approval = leader.approve_removal(&machine.state, StoreId(store), options, *now);
        machine.apply(approval.map_err(|refusal| refusal.to_string())?.0);
        Ok(())
    }

    fn failover(&mut self) {
        let members = self.cluster.machine.state.members().values();
        let live = members.filter(|it| it.votes() && !self.dead_members.contains_key(&it.id));
        self.me = live.map(|it| it.id).min_by_key(|id| *id <= self.me).unwrap();
        self.cluster.failover();
    }

    fn progress(&self) -> RaftProgress {
        let (me, last, now) = (self.me, LogIndex(1_000), self.cluster.now);
        let others = self.cluster.machine.state.members().keys().filter(|id| **id != me);
        let others = others.map(|id| MemberProgress {
            member: *id,
            matched: last,
            applied: Some(last),
            snapshot_progress: None,
            stalled: false,
            poorly_connected: false,
            silent_ms: self.dead_members.get(id).map_or(0, |at| now.since(*at).as_millis() as u64),
        });
        RaftProgress { me, last_index: last, committed: last, others: others.collect() }
    }

    /// Does what a node's process does: reports, and starts or discards its member.
    fn run_node(&mut self, store_id: u64) {
        let (progress, store) = (self.progress(), StoreId(store_id));
        let Cluster { leader, machine, now, .. } = &mut self.cluster;
        let node = self.running.get_mut(&store_id).unwrap();
        node.member
            .take_if(|id| machine.state.candidates().get(id).is_some_and(|it| it.is_removed));
        if machine.state.stores()[&store].persisted_state == PersistedStoreState::Left {
            assert_eq!(machine.state.seat_of(store), None, "{store} has left with its seat");
            self.running.remove(&store_id);
            return;
        }
        let (host, has_member) = (node.machine, node.member.is_some());
        let report = NodeReport { store_id, address: address(host), has_member };
        if let Some(command) = leader.handle_node_report(&machine.state, &progress, &report, *now) {
            machine.apply(command);
        }
        if machine.state.nodes()[&store].is_offered_seat && !has_member && !node.ignores_offers {
            let member = self.join_member(host);
            self.running.get_mut(&store_id).unwrap().member = Some(member);
        }
    }

    fn tick(&mut self) {
        self.cluster.tick();
        if self.cluster.ticks.is_multiple_of(10) {
            let stores: Vec<u64> = self.running.keys().copied().collect();
            stores.into_iter().for_each(|store| self.run_node(store));
        }
        let progress = self.progress();
        let Cluster { leader, machine, now, .. } = &mut self.cluster;
        if let Some(command) = leader.plan_seats(&machine.state, &progress, *now) {
            machine.apply(command);
        }
        match leader.advance_placement_group(&machine.state, &progress, *now) {
            None => {}
            Some(PlacementGroupStep::Transfer { to, .. })
                if self.dead_members.contains_key(&to) => {}
            Some(PlacementGroupStep::Transfer { to, .. }) => {
                self.me = to;
                self.cluster.failover();
            }
            Some(PlacementGroupStep::Change { command, .. }) => {
                assert_eq!(machine.apply(command), CommandOutcome::MembersChanged);
                assert_eq!(machine.reloaded().nodes(), machine.state.nodes());
            }
        }
    }

    fn run_seconds(&mut self, count: u64) {
        (0..count * 10).for_each(|_| self.tick());
    }

    /// Returns the stores whose nodes have a member in this role, and 0 for each separate member.
    fn seats(&self, role: Role) -> Vec<u64> {
        let state = &self.cluster.machine.state;
        let members = state.members().values().filter(|member| member.role == role);
        let mut stores: Vec<u64> =
            members.map(|it| state.node_of(it.id).map_or(0, |node| node.store.0)).collect();
        stores.sort_unstable();
        stores
    }

    #[track_caller]
    fn assert_seats(&self, voters: &[u64], learners: &[u64]) {
        let seats = [Role::Voter, Role::Learner].map(|role| self.seats(role));
        assert_eq!(seats, [voters, learners], "{:#?}", self.placement_events());
    }

    fn placement_events(&self) -> Vec<String> {
        self.cluster.events().into_iter().filter(|text| text.contains("placement")).collect()
    }

    #[track_caller]
    fn assert_event(&self, part: &str) {
        let events = self.placement_events();
        assert!(events.iter().any(|text| text.contains(part)), "{part}: {events:#?}");
    }

    fn unready(&self) -> Vec<u64> {
        let Cluster { leader, machine, now, .. } = &self.cluster;
        let members = machine.state.members().values().collect();
        let group = PlacementGroup { members, progress: self.progress() };
        let check = |it| leader.store_readiness(&it, RegionId(0), &group, &machine.state, *now);
        let stores = self.running.keys().copied();
        stores.filter(|it| check(super::readiness::request(*it)).is_err()).collect()
    }

    fn run_until_all_are_ready(&mut self) {
        for _ in 0..1_200 {
            self.tick();
            if self.unready().is_empty() {
                return;
            }
        }
        panic!("a node never becomes ready: {:#?}", self.placement_events());
    }

    fn unmet_rules(&self) -> usize {
        self.cluster.leader.rule_conditions(&self.cluster.machine.state, self.cluster.now).len()
    }
}

#[test]
fn the_second_node_learns_and_is_promoted_with_the_third() {
    let mut nodes = Nodes::founded();
    nodes.assert_seats(&[1], &[]);
    assert_eq!(nodes.unmet_rules(), 0);
    let b = nodes.add(2, "a");
    // Longer than every timeout of the lifecycle.
    nodes.run_seconds(700);
    nodes.assert_seats(&[1], &[b]);
    assert_eq!((nodes.cluster.learners(FIRST), nodes.unmet_rules()), (vec![b], 0));
    let c = nodes.add(3, "a");
    nodes.run_seconds(15);
    nodes.assert_seats(&[1, b, c], &[]);
    nodes.cluster.assert_all_on([1, b, c]);
    nodes.assert_event(&format!("s{c} is offered a placement seat: 2 of 3 seats are filled"));
}

#[test]
fn three_nodes_are_ready_only_once_all_of_them_vote_everywhere() {
    let (mut nodes, [a, b]) = Nodes::grown();
    nodes.run_until_all_are_ready();
    let c = nodes.add(3, "a");
    nodes.run_until_all_are_ready();
    assert_eq!(nodes.seats(Role::Voter), [a, b, c]);
    nodes.cluster.assert_all_on([a, b, c]);

    let machine = nodes.lose(a);
    let new = nodes.add(machine, "a");
    nodes.run_until_all_are_ready();
    assert_eq!(nodes.seats(Role::Voter), [b, c, new]);
    assert!(nodes.cluster.regions.keys().all(|it| nodes.cluster.voters(*it) == [b, c, new]));
}

#[test]
fn a_broken_link_to_a_placement_follower_makes_one_end_unready() {
    let (mut nodes, [_, b, _, d]) = Nodes::grown();
    nodes.run_until_all_are_ready();
    for (machines, unready) in [(vec![2], vec![b]), (vec![2, 3], vec![d]), (vec![], vec![])] {
        let mut report = nodes.cluster.make_report(d, &[], false, Vec::new());
        report.unreachable_members = machines.into_iter().map(address).collect();
        nodes.cluster.deliver_report(report);
        assert_eq!(nodes.unready(), unready);
    }
}

#[test]
fn two_nodes_stay_ready_once_the_third_is_down() {
    let (mut nodes, [_, b, _]) = Nodes::grown();
    nodes.cluster.set("store.down_ms", "60000");
    nodes.lose(b);
    nodes.run_seconds(70);
    assert_eq!(nodes.unready(), [0; 0]);
}

#[test]
fn later_nodes_take_data_and_get_seats_only_with_five_replicas() {
    let (mut nodes, all @ [a, b, c, d, e]) = Nodes::grown();
    nodes.cluster.set("schedule.paused", "");
    nodes.run_seconds(120);
    for store in [d, e] {
        assert!(nodes.cluster.leader.tree().hosted_by(StoreId(store)).count() > 0);
    }
    nodes.assert_seats(&[a, b, c], &[]);
    nodes.cluster.set("replicas", "5");
    nodes.run_seconds(60);
    nodes.assert_seats(&all, &[]);
    assert!(nodes.remove(e).unwrap_err().ends_with("--yes replicas=3`"));
    nodes.cluster.set("replicas", "3");
    nodes.run_seconds(60);
    nodes.remove(e).unwrap();
    nodes.run_seconds(60);
    nodes.assert_seats(&[b, c, d], &[]);
}

#[test]
fn a_cluster_shrinks_below_three_nodes_only_on_request() {
    let (mut nodes, [a, b, c]) = Nodes::grown();
    let refusal = nodes.remove(c).unwrap_err();
    assert!(
        refusal.contains("only 2 of the 3 nodes") && refusal.ends_with("--shrink`"),
        "{refusal}"
    );
    nodes.cluster.set("replicas", "1");
    nodes.run_seconds(30);
    nodes.assert_seats(&[a, b, c], &[]);
    nodes.remove(c).unwrap();
    nodes.run_seconds(60);
    nodes.assert_seats(&[b], &[a]);
    nodes.remove(b).unwrap();
    nodes.run_seconds(60);
    nodes.assert_seats(&[a], &[]);
    assert!(nodes.remove(a).unwrap_err().contains("no other node could run placement"));
}

#[test]
fn the_founder_hands_everything_to_the_second_node() {
    let (mut nodes, [a, b]) = Nodes::grown();
    nodes.remove(a).unwrap();
    nodes.run_seconds(40);
    nodes.assert_seats(&[b], &[]);
    nodes.cluster.assert_all_on([b]);
    assert!(!nodes.running.contains_key(&a));
}

#[test]
fn a_removal_waits_for_the_seat_and_an_ignored_offer_goes_to_another_node() {
    let (mut nodes, [a, b, c, d, e]) = Nodes::grown();
    nodes.running.get_mut(&d).unwrap().ignores_offers = true;
    nodes.remove(a).unwrap();
    nodes.run_seconds(25);
    let Cluster { leader, machine, now, .. } = &nodes.cluster;
    let blocker =
        leader.removal_blocker(&machine.state, &machine.state.stores()[&StoreId(a)], *now);
    assert!(blocker.as_ref().is_some_and(|it| it.contains("placement seat")), "{blocker:?}");
    nodes.run_seconds(30);
    nodes.assert_seats(&[b, c, e], &[]);
    nodes.assert_event("takes over from placement-1 on s1: it is being removed");
    assert!(!nodes.running.contains_key(&a));
}

#[test]
fn the_removal_of_a_dead_node_does_not_wait_for_its_learners_to_catch_up() {
    let mut nodes = Nodes::founded();
    let b = nodes.add(2, "a");
    nodes.cluster.stores.get_mut(&b).unwrap().stuck = true;
    nodes.run_seconds(5);
    assert_eq!(nodes.cluster.learners(FIRST), [b]);
    nodes.lose(b);
    let persisted_state = PersistedStoreState::Leaving { dead: true, to: None };
    nodes.cluster.machine.apply(Command::ChangeStore { store: StoreId(b), persisted_state });
    nodes.run_seconds(20);
    let store = &nodes.cluster.machine.state.stores()[&StoreId(b)];
    assert_eq!(store.persisted_state, PersistedStoreState::Left, "{:#?}", nodes.cluster.events());
}

#[test]
fn a_silent_node_keeps_its_seat_until_it_is_down() {
    let (mut nodes, [a, b, c, d]) = Nodes::grown();
    nodes.cluster.set("store.down_ms", "60000");
    nodes.lose(b);
    nodes.run_seconds(55);
    nodes.assert_seats(&[a, b, c], &[]);
    nodes.run_seconds(20);
    nodes.assert_seats(&[a, c, d], &[]);
    nodes.assert_event(&format!("on s{b}: the member is lost"));
}

#[test]
fn a_node_with_an_empty_disk_replaces_its_former_self() {
    let (mut nodes, [a, b, c]) = Nodes::grown();
    let machine = nodes.lose(a);
    let new = nodes.add(machine, "a");
    nodes.run_seconds(30);
    nodes.assert_seats(&[b, c, new], &[]);
    nodes.cluster.assert_all_on([b, c, new]);
    assert_eq!(nodes.cluster.leader.node_statuses(&nodes.cluster.machine.state).len(), 3);
    let Cluster { leader, machine, now, .. } = &nodes.cluster;
    assert_eq!(leader.store_state_names(&machine.state, *now), ["Left", "Up", "Up", "Up"]);
    // Only the member's directory is lost.
    nodes.kill_member(new);
    nodes.run_seconds(30);
    nodes.assert_seats(&[b, c, new], &[]);
    let seat = nodes.cluster.machine.state.seat_of(StoreId(new)).unwrap();
    assert_eq!(nodes.running[&new].member, Some(seat.id));
}

#[test]
fn separate_members_count_as_seats_and_keep_them() {
    let mut nodes = Nodes::founded();
    nodes.join_member(8);
    let (b, _) = (nodes.add(2, "a"), nodes.add(3, "a"));
    nodes.run_seconds(30);
    nodes.assert_seats(&[0, 1, b], &[]);
    nodes.join_member(9);
    nodes.run_seconds(30);
    nodes.assert_seats(&[0, 1, b], &[0]);
    nodes.join_member(10);
    nodes.run_seconds(30);
    nodes.assert_seats(&[0, 0, 0, 1, b], &[]);
}

/// Returns two nodes, a separate store, and a machine that has just restarted as a node. Its member
/// has not responded to the leader since. Also returns the second node and the converted one.
fn just_converted(keeps_member_data: bool) -> (Nodes, [u64; 2]) {
    let (mut nodes, [_, b]) = Nodes::grown();
    let member = nodes.join_member(3);
    let stores = [3, 4].map(|machine| nodes.add(machine, "a"));
    nodes.running.retain(|store, _| !stores.contains(store));
    nodes.run_seconds(30);
    nodes.assert_seats(&[0, 1, b], &[]);
    nodes.dead_members.insert(member, nodes.cluster.now);
    let member = keeps_member_data.then_some(member);
    nodes.running.insert(stores[0], ModelNode { machine: 3, member, ..ModelNode::default() });
    nodes.run_seconds(2);
    (nodes, [b, stores[0]])
}

#[test]
fn a_converted_node_has_its_seat_before_its_member_responds() {
    let (mut nodes, [b, converted]) = just_converted(true);
    nodes.assert_seats(&[1, b, converted], &[]);
    let refusal = nodes.remove(b).unwrap_err();
    assert!(refusal.contains("only 2 of the 3 nodes"), "{refusal}");
}

#[test]
fn a_node_converted_without_its_members_data_counts_as_one_possible_voter() {
    let (mut nodes, stores) = just_converted(false);
    for store in stores {
        let refusal = nodes.remove(store).unwrap_err();
        assert!(refusal.contains("only 2 of the 3 nodes"), "{refusal}");
    }
}

#[test]
fn a_converted_nodes_former_member_is_no_possible_voter_once_that_node_leaves() {
    let (mut nodes, [b, converted]) = just_converted(false);
    nodes.add(5, "a");
    nodes.run_seconds(2);
    nodes.assert_seats(&[0, 1, b], &[]);
    nodes.remove(converted).unwrap();
    let refusal = nodes.remove(b).unwrap_err();
    assert!(refusal.contains("only 2 of the 3 nodes"), "{refusal}");
}

#[test]
fn three_well_spread_seats_remain_after_random_changes_and_failovers() {
    for seed in 0..4 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut nodes, [_, _, _]) = Nodes::grown();
        nodes.cluster.set("store.down_ms", "25000");
        for round in 1..=5 {
            for change in 0..3 {
                let stores: Vec<u64> = nodes.running.keys().copied().collect();
                let store = stores[rng.random_range(0..stores.len())];
                let zone = ["a", "b", "c"][rng.random_range(0..3)];
                let mut machine = 10 * round + change;
                // Only a settled cluster is sure to survive a loss.
                let is_loss = change == 0 && rng.random_bool(0.5);
                if is_loss {
                    machine = [machine, nodes.lose(store)][rng.random_range(0..2)];
                }
                if is_loss || stores.len() < 5 || nodes.remove(store).is_err() {
                    nodes.add(machine, zone);
                }
                (0..rng.random_range(0..60)).for_each(|_| nodes.tick());
                nodes.failover();
            }
            nodes.run_seconds(120);
            let (state, voters) = (&nodes.cluster.machine.state, nodes.seats(Role::Voter));
            let store = |id: &u64| &state.stores()[&StoreId(*id)];
            let zone = |id: &u64| store(id).labels["zone"].clone();
            let context = format!("seed {seed}, round {round}: {:#?}", nodes.placement_events());
            assert_eq!((voters.len(), state.members().len()), (3, 3), "{context}");
            assert!(voters.iter().all(|id| nodes.running.contains_key(id)), "{context}");
            let zones: BTreeSet<String> = nodes.running.keys().map(zone).collect();
            assert_eq!(voters.iter().map(zone).collect::<BTreeSet<_>>(), zones, "{context}");
            for id in nodes.running.keys() {
                assert_eq!(store(id).persisted_state, PersistedStoreState::Active, "{context}");
            }
        }
    }
}

const DEAD: RemovalOptions = RemovalOptions { cancel: false, dead: true, shrink: false };

#[test]
fn three_nodes_shrink_to_a_voter_and_a_learner_and_grow_again() {
    for (leaving, dead) in [(0, false), (1, false), (2, false), (0, true), (2, true)] {
        let (mut nodes, all) = Nodes::grown::<3>();
        if dead {
            nodes.lose(all[leaving]);
            nodes.run_seconds(10);
        }
        nodes
            .remove_with(all[leaving], RemovalOptions { dead, shrink: true, cancel: false })
            .unwrap();
        nodes.run_seconds(90);
        assert!(nodes.has_left(all[leaving]), "{:#?}", nodes.cluster.decisions(FIRST));
        let (voter, learner) = (nodes.seats(Role::Voter), nodes.seats(Role::Learner));
        assert_eq!((voter.len(), learner.len()), (1, 1));
        for region in nodes.cluster.regions.keys() {
            assert_eq!(nodes.cluster.voters(*region), voter);
            assert_eq!(nodes.cluster.learners(*region), learner);
        }
        let mut three = [voter[0], learner[0], nodes.add(4, "a")];
        three.sort_unstable();
        nodes.run_seconds(60);
        nodes.assert_seats(&three, &[]);
        nodes.cluster.assert_all_on(three);
    }
}

#[test]
fn three_nodes_do_not_shrink_onto_a_full_disk_and_are_never_advised_to_keep_one_copy() {
    let (mut nodes, [a, _, c]) = Nodes::grown();
    nodes.cluster.stores.get_mut(&a).unwrap().uses_reserve = true;
    nodes.run_seconds(5);
    let shrink = RemovalOptions { shrink: true, ..RemovalOptions::default() };
    let refusal = nodes.remove_with(c, shrink).unwrap_err();
    assert!(refusal.ends_with("`quorate status`") && !refusal.contains("replicas="), "{refusal}");
}

#[test]
fn three_nodes_do_not_shrink_onto_one_that_has_just_stopped() {
    let (mut nodes, [a, _, c]) = Nodes::grown();
    nodes.lose(a);
    nodes.run_seconds(5);
    let shrink = RemovalOptions { shrink: true, ..RemovalOptions::default() };
    assert!(!nodes.remove_with(c, shrink).unwrap_err().contains("--shrink"));
}

#[test]
fn three_nodes_may_shrink_as_soon_as_a_replaced_disk_is_repaired() {
    let (mut nodes, [a, b, c]) = Nodes::grown();
    let machine = nodes.lose(a);
    let new = nodes.add(machine, "a");
    nodes.run_seconds(17);
    nodes.assert_seats(&[b, c, new], &[]);
    assert!(!nodes.has_left(a));
    assert!(nodes.remove(c).unwrap_err().ends_with("--shrink`"));
}

#[test]
fn a_node_whose_store_is_not_accepted_keeps_its_address() {
    let (mut nodes, [_, b, _]) = Nodes::grown();
    nodes.lose(b);
    nodes.run_seconds(1);
    let progress = nodes.progress();
    let Cluster { leader, machine, now, .. } = &mut nodes.cluster;
    let report = NodeReport { store_id: b, address: address(1), has_member: true };
    assert_eq!(leader.handle_node_report(&machine.state, &progress, &report, *now), None);
}

#[test]
fn a_disk_that_is_replaced_again_during_the_repair_does_not_delay_it() {
    let (mut nodes, [a, b, c]) = Nodes::grown();
    let machine = nodes.lose(a);
    let second = nodes.add(machine, "a");
    nodes.cluster.stores.get_mut(&second).unwrap().slow = true;
    nodes.run_seconds(10);
    assert_eq!(nodes.cluster.learners(FIRST), [second]);
    nodes.lose(second);
    let third = nodes.add(machine, "a");
    nodes.run_seconds(25);
    assert_eq!(nodes.cluster.voters(FIRST), [b, c, third]);
}

#[test]
fn a_rule_learner_takes_over_from_a_lost_voter() {
    let (mut nodes, all) = Nodes::grown::<4>();
    nodes.cluster.set("placement.rules", "1 learner");
    nodes.run_seconds(60);
    assert_eq!(nodes.cluster.learners(FIRST).len(), 1);
    let lost = nodes.cluster.voters(FIRST)[0];
    nodes.lose(lost);
    nodes.run_seconds(25);
    assert_eq!(nodes.outlook(), Removal::Accepted);
    nodes.remove_with(lost, DEAD).unwrap();
    nodes.run_seconds(60);
    let rest: Vec<u64> = all.into_iter().filter(|it| *it != lost).collect();
    assert!(nodes.cluster.regions.keys().all(|it| nodes.cluster.voters(*it) == rest));
    assert!(nodes.has_left(lost));
}

#[test]
fn a_rule_learner_completes_the_voters_if_no_other_node_is_left() {
    let (mut nodes, all) = Nodes::grown::<5>();
    nodes.cluster.set("placement.rules", "1 learner");
    nodes.run_seconds(60);
    nodes.cluster.set("replicas", "5");
    nodes.run_seconds(120);
    assert!(nodes.cluster.regions.keys().all(|it| nodes.cluster.voters(*it) == all));
}

#[test]
fn the_outlook_of_a_lost_node_says_whether_its_removal_is_accepted() {
    let (mut nodes, [a, ..]) = Nodes::grown::<3>();
    nodes.lose(a);
    assert!(nodes.remove_with(a, DEAD).unwrap_err().contains("new leader"));
    nodes.run_seconds(25);
    assert_eq!(nodes.outlook(), Removal::NeedsStore);
    assert!(nodes.remove_with(a, DEAD).is_err());
    nodes.add(4, "a");
    nodes.run_seconds(2);
    assert_eq!(nodes.outlook(), Removal::Accepted);
    nodes.remove_with(a, DEAD).unwrap();
    assert_eq!(nodes.outlook(), Removal::Running);
}

#[test]
fn a_node_that_dies_during_its_removal_is_reported_and_removed() {
    let (mut nodes, [a, ..]) = Nodes::grown::<4>();
    nodes.remove(a).unwrap();
    nodes.lose(a);
    nodes.run_seconds(25);
    assert!(nodes.has_left(a) || !nodes.health().store_conditions.is_empty());
    nodes.run_seconds(20);
    assert!(nodes.has_left(a));
}

#[test]
fn a_replaced_disk_leaves_no_store_behind() {
    let (mut nodes, [a, ..]) = Nodes::grown::<3>();
    let machine = nodes.lose(a);
    nodes.add(machine, "a");
    nodes.run_seconds(45);
    assert!(nodes.has_left(a));
    nodes.remove_with(a, DEAD).unwrap();
}

#[test]
fn a_full_disk_counts_as_a_failure_and_its_replicas_move_once_there_is_room() {
    let (mut nodes, [a, b, c]) = Nodes::grown();
    let fill = |nodes: &mut Nodes, store, is_full| {
        nodes.cluster.stores.get_mut(&store).unwrap().uses_reserve = is_full;
        nodes.run_seconds(5);
        let health = nodes.health();
        (health.counts.tolerated_failures, health.full_regions > 0, nodes.unready())
    };
    assert_eq!(fill(&mut nodes, a, true), (0, false, vec![a]));
    assert_eq!(fill(&mut nodes, b, true), (1, true, vec![a, b]));
    fill(&mut nodes, b, false);
    let d = nodes.add(4, "a");
    nodes.run_seconds(60);
    nodes.cluster.assert_all_on([b, c, d]);
}

#[test]
fn a_voter_that_is_removed_hands_its_seat_to_a_free_node() {
    let (mut nodes, [a, b, c, d]) = Nodes::grown();
    nodes.assert_seats(&[a, b, c], &[]);
    let (member, progress) = (NodeId(1), nodes.progress());
    let action = MemberAction::Change(MemberChange::Remove { from: member });
    let Cluster { leader, machine, now, .. } = &mut nodes.cluster;
    let handover = leader.plan_handover(&machine.state, &progress, (member, &action), *now);
    let Some(Handover::Mark(command)) = handover else { panic!("{handover:?}") };
    machine.apply(command);
    nodes.failover();
    nodes.run_seconds(60);
    nodes.assert_seats(&[b, c, d], &[]);
}
