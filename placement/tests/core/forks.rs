//! Tests of regions whose replicas have lost part of the history that placement knows.

use quorate_placement::core::changes::operators::OperatorStep;
use quorate_placement::core::cluster::report::{HostedReplica, ReceivedReport};
use quorate_placement::core::cluster::tree::RegionStatus;
use quorate_placement::core::leader::{CLAIM_GRACE, HISTORY_FORKED, Leader};
use quorate_placement::core::replicated::command::Command;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::placement_state::BeginEra;
use quorate_proto::{Epoch, Peer, PeerId, Region, Role, StoreId, Term, generation};

use crate::support::{TestState, health, region, report, seconds, status_led_by};

struct Placement {
    machine: TestState,
    leader: Leader,
    second: u64,
    /// The stores that report every second.
    running: Vec<u64>,
    /// The stores whose heartbeats s2 receives.
    heard: Vec<StoreId>,
}

impl Placement {
    /// Returns a cluster of five stores, in which s1 leads these regions in term 7.
    fn new(regions: &[Region]) -> Self {
        let machine = TestState::at_version(FLOOR_VERSION, 5);
        let leader = Leader::new(Term(1), &machine.state, seconds(0));
        let mut placement =
            Self { machine, leader, second: 0, running: vec![1, 2, 3, 4, 5], heard: Vec::new() };
        (2..=5).for_each(|store| placement.deliver(report(store, true, Vec::new())));
        let led = regions.iter().map(|region| status_led_by(region, 1, 7));
        placement.deliver(report(1, true, led.collect()));
        placement
    }

    fn deliver(&mut self, report: ReceivedReport) {
        let store = self.machine.state.stores()[&report.store].clone();
        self.leader.handle_report(&store, report, seconds(self.second));
    }

    fn stop(&mut self, store: u64) {
        self.running.retain(|it| *it != store);
        self.leader.on_disconnected(StoreId(store));
    }

    fn fail_over(&mut self) {
        self.machine.apply(Command::SaveRegions(self.leader.to_save(100)));
        self.leader = Leader::new(Term(2), &self.machine.reloaded(), seconds(self.second));
    }

    fn orders(&mut self, store: u64) -> Vec<OperatorStep> {
        let orders = self.leader.orders_for(StoreId(store), 10, seconds(self.second));
        orders.into_iter().map(|order| order.step).collect()
    }

    /// Lets s2 report that it leads `region` once a second, until it gets an order that is not a
    /// scheduler's. Gives up after twenty seconds.
    fn insist(&mut self, region: &Region, term: u64) -> Option<OperatorStep> {
        (0..20).find_map(|_| {
            for half in [500, 1_000] {
                let now = seconds(self.second) + std::time::Duration::from_millis(half);
                self.leader.tick(&self.machine.state, now);
            }
            self.second += 1;
            for store in self.running.clone() {
                let is_first = self.leader.stores().last(StoreId(store)).is_none();
                self.deliver(report(store, is_first, Vec::new()));
            }
            let led = report(2, false, vec![status_led_by(region, 2, term)]);
            self.deliver(ReceivedReport { heard: self.heard.clone(), ..led });
            self.orders(2).pop()
        })
    }

    fn conditions(&self) -> Vec<String> {
        let all = self.leader.conditions(seconds(self.second)).into_iter();
        all.filter(|it| it.kind == HISTORY_FORKED).map(|it| it.text).collect()
    }

    fn hosts(&mut self, store: u64, region: &Region) {
        let peer = region.peer_on(StoreId(store)).unwrap().id;
        let hosted =
            vec![HostedReplica { region: region.id, peer, conf_ver: region.epoch.conf_ver }];
        self.deliver(ReceivedReport { hosted, ..report(store, false, Vec::new()) });
    }

    fn hosts_leaderless(&mut self, store: u64, region: &Region) {
        let status = status_led_by(region, store, 0);
        let leaderless = vec![RegionStatus { leader: None, leader_reported: false, ..status }];
        self.deliver(ReceivedReport { leaderless, ..report(store, false, Vec::new()) });
    }

    fn route(&self, key: &str) -> Option<Region> {
        self.leader.tree().find(key.as_bytes()).map(|info| info.region.clone())
    }
}

fn whole() -> Region {
    region(10, "", "z", 1)
}

fn halves() -> [Region; 2] {
    [region(20, "", "m", 2), region(10, "m", "z", 2)]
}

/// Returns [`whole`] after its replica on s3 has moved to s4.
fn moved() -> Region {
    let mut region = whole();
    region.peers[2] = Peer { id: PeerId(999), store: StoreId(4), role: Role::Voter };
    region.epoch.conf_ver = 5;
    region
}

fn raised(region: &Region) -> Region {
    let first = generation::after(0).unwrap();
    Region { epoch: Epoch { conf_ver: first, version: first }, ..region.clone() }
}

fn raise() -> Option<OperatorStep> {
    Some(OperatorStep::RaiseEpoch { to: raised(&whole()).epoch })
}

#[test]
fn the_replicas_that_are_left_outrank_a_lost_split_and_term() {
    for fails_over in [false, true] {
        let mut placement = Placement::new(&halves());
        placement.stop(1);
        if fails_over {
            placement.fail_over();
        }
        for term in [6, 7] {
            let step = placement.insist(&whole(), term);
            assert_eq!(step, Some(OperatorStep::RaiseTerm { term: Term(8) }));
        }
        assert!(placement.second > CLAIM_GRACE.as_secs());
        assert_eq!(placement.insist(&whole(), 9), raise());
        assert_eq!(
            placement.route("a"),
            Some(halves()[0].clone()),
            "no report rolls the tree back"
        );
        assert!(placement.conditions()[0].ends_with("placement is about to follow it"));

        placement.deliver(report(2, false, vec![status_led_by(&raised(&whole()), 2, 9)]));
        assert_eq!(placement.conditions(), [""; 0]);
        placement.fail_over();
        assert_eq!(
            [placement.route("a"), placement.route("n")],
            [0; 2].map(|_| Some(raised(&whole())))
        );
    }
}

#[test]
fn both_regions_of_a_lost_merge_raise_their_epochs() {
    let mut placement = Placement::new(&halves());
    placement.deliver(report(1, false, vec![status_led_by(&region(10, "", "z", 70_000), 1, 7)]));
    placement.stop(1);
    let [source, target] = halves();
    for region in [target, source] {
        assert_eq!(placement.insist(&region, 9), raise(), "{region:?}");
        placement.deliver(report(2, false, vec![status_led_by(&raised(&region), 2, 9)]));
    }
    assert_eq!([placement.route("a"), placement.route("n")], halves().map(|it| Some(raised(&it))));
}

#[test]
fn a_region_with_a_leader_is_never_outranked() {
    for (known, term) in [(halves().to_vec(), 7), (vec![moved()], 9), (vec![whole()], 6)] {
        let mut placement = Placement::new(&known);
        let step = placement.insist(&whole(), term);
        let is_raise = |it: &OperatorStep| {
            matches!(it, OperatorStep::RaiseEpoch { .. } | OperatorStep::RaiseTerm { .. })
        };
        assert_eq!(step.filter(is_raise), None, "{known:?}");
        assert_eq!(placement.route("a").as_ref(), known.first());
        assert_eq!(placement.conditions().len(), usize::from(known != [whole()]));
        // Its store keeps running, but the leader has lost its quorum.
        known.iter().for_each(|region| placement.hosts(1, region));
        assert!(placement.insist(&whole(), term).as_ref().is_some_and(is_raise), "{known:?}");
    }
}

#[test]
fn a_leader_that_is_only_cut_off_from_placement_is_not_outranked() {
    let mut placement = Placement::new(&halves());
    placement.stop(1);
    placement.heard = vec![StoreId(1)];
    assert_eq!(placement.insist(&whole(), 9), None);
    placement.heard.clear();
    assert_eq!(placement.insist(&whole(), 9), raise());
}

#[test]
fn a_copy_of_placement_raises_all_regions_before_the_lost_history_returns() {
    let mut copy = Placement::new(&[]);
    assert_ne!(copy.insist(&whole(), 9), raise());
    let min_epoch_version = copy.leader.version_above_lost_history();
    copy.machine.apply(Command::BeginEra(BeginEra { min_epoch_version, ..BeginEra::default() }));
    copy.fail_over();
    assert_eq!(copy.insist(&whole(), 9), raise());
    copy.deliver(report(2, false, vec![status_led_by(&raised(&whole()), 2, 9)]));
    copy.deliver(report(1, false, vec![status_led_by(&halves()[0], 1, 7)]));
    assert_eq!(copy.route("a"), Some(raised(&whole())));
}

#[test]
fn a_removed_replica_is_kept_while_its_region_has_no_leader() {
    let destroy = |peer| [OperatorStep::Destroy { peer: PeerId(peer) }];
    for is_undone in [false, true] {
        let mut placement = Placement::new(&[moved()]);
        placement.stop(1);
        placement.hosts(3, &whole());
        assert_eq!(placement.orders(3), []);
        if is_undone {
            placement.deliver(report(2, false, vec![status_led_by(&raised(&whole()), 2, 9)]));
            assert_eq!(placement.orders(3), []);
            placement.hosts(4, &moved());
            assert_eq!(placement.orders(4), destroy(999));
        } else {
            placement.deliver(report(2, false, vec![status_led_by(&moved(), 2, 8)]));
            assert_eq!(placement.orders(3), destroy(103));
        }
    }
}

#[test]
fn a_replica_from_a_split_that_placement_never_saw_is_outranked_and_then_destroyed() {
    let (mut placement, [child, _]) = (Placement::new(&[whole()]), halves());
    placement.hosts_leaderless(3, &child);
    assert_eq!((placement.orders(3), placement.orders(1).pop()), (vec![], raise()));
    placement.deliver(report(1, false, vec![status_led_by(&raised(&whole()), 1, 7)]));
    placement.hosts_leaderless(3, &child);
    assert_eq!(placement.orders(3), [OperatorStep::Destroy { peer: PeerId(203) }]);
    assert_eq!(placement.orders(1), []);
}

#[test]
fn a_region_is_leaderless_if_nobody_succeeds_a_leader_that_stepped_down() {
    let mut placement = Placement::new(&[whole()]);
    let next_second = |placement: &mut Placement| {
        placement.second += 1;
        (1..=5).for_each(|store| placement.deliver(report(store, false, Vec::new())));
        health(&placement.leader, &placement.machine.state, seconds(placement.second))
            .counts
            .leaderless
    };
    placement.hosts(1, &whole());
    assert_eq!([(); 3].map(|()| next_second(&mut placement)), [0, 0, 1]);
    placement.deliver(report(2, false, vec![status_led_by(&whole(), 2, 8)]));
    assert_eq!(next_second(&mut placement), 0);
}
