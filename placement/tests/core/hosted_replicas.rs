//! Tests of regions that only a leaderless replica reports, and of replicas that missed their
//! removal.

use quorate_placement::core::changes::operators::{OperatorStep, Order};
use quorate_placement::core::cluster::report::{BadReport, HostedReplica, ReceivedReport};
use quorate_placement::core::cluster::tree::RegionStatus;
use quorate_placement::core::leader::Leader;
use quorate_placement::core::replicated::command::Command;
use quorate_proto::wire::placement as wire;
use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId, Term};

use crate::support::{TestState, health, region, report, seconds, status_led_by};

fn leaderless(region: &Region) -> RegionStatus {
    RegionStatus { leader: None, leader_reported: false, ..status_led_by(region, 2, 0) }
}

struct Placement {
    machine: TestState,
    leader: Leader,
}

impl Placement {
    fn new() -> Self {
        let machine = TestState::active(3);
        let mut leader = Leader::new(Term(1), &machine.state, seconds(0));
        for (number, store) in (1..).zip(machine.state.stores().values()) {
            leader.handle_report(store, report(number, true, Vec::new()), seconds(0));
        }
        Self { machine, leader }
    }

    /// Returns the first region, with the given start key and version.
    fn first_region(&self, start: &str, version: u64) -> Region {
        let mut region = self.machine.state.initial_regions().unwrap()[0].clone();
        region.range = KeyRange::new(start.as_bytes().to_vec(), region.range.end);
        region.epoch.version = version;
        region
    }

    /// Delivers a report. Returns true if it changed a route.
    fn deliver(&mut self, report: ReceivedReport) -> bool {
        let store = self.machine.state.stores()[&report.store].clone();
        self.leader.handle_report(&store, report, seconds(1)).routes_changed
    }

    fn reports_leaderless(&mut self, store: u64, region: &Region) -> bool {
        self.deliver(ReceivedReport {
            leaderless: vec![leaderless(region)],
            ..report(store, false, Vec::new())
        })
    }

    /// Reports that `store` hosts this replica, and returns the commands (`Order`) that placement
    /// then sends to that store.
    fn report_hosted(
        &mut self,
        store: u64,
        region: RegionId,
        peer: PeerId,
        conf_ver: u64,
    ) -> Vec<Order> {
        let hosted = vec![HostedReplica { region, peer, conf_ver }];
        self.deliver(ReceivedReport { hosted: hosted.clone(), ..report(store, false, Vec::new()) });
        // A repeated report must not duplicate the order.
        self.deliver(ReceivedReport { hosted, ..report(store, false, Vec::new()) });
        self.leader.orders_for(StoreId(store), 10, seconds(1))
    }
}

#[test]
fn a_region_that_lost_its_leader_before_it_was_reported_is_learnt_from_a_replica() {
    let mut placement = Placement::new();
    let child = region(40, "", "m", 2);
    assert!(!placement.reports_leaderless(2, &child), "the parent's route still covers the keys");
    let parent = placement.first_region("m", 2);
    placement.deliver(report(1, false, vec![status_led_by(&parent, 1, 6)]));
    assert!(placement.leader.tree().find(b"a").is_none(), "no region covers the key");

    assert!(placement.reports_leaderless(2, &child), "the route changed");
    let info = placement.leader.tree().find(b"a").unwrap().clone();
    assert_eq!(
        (info.region.clone(), info.leader, info.leader_reported),
        (child.clone(), None, false)
    );
    let counts = health(&placement.leader, &placement.machine.state, seconds(1)).counts;
    assert_eq!(
        (counts.regions, counts.leaderless),
        (3, 2),
        "the counts include the sentinel region"
    );
    let message = "r40 was unknown to placement: s2 has a leaderless replica";
    let decisions: Vec<&str> = placement
        .leader
        .history()
        .of(child.id)
        .map(|decision| decision.description.as_str())
        .collect();
    assert_eq!(decisions, [message]);
    let saved = placement.leader.to_save(10);
    assert!(
        saved.iter().any(|saved| saved.region == child),
        "the route is persisted for the next leader"
    );

    // A report from its leader takes precedence.
    assert!(placement.deliver(report(3, false, vec![status_led_by(&child, 3, 7)])));
    let leader = placement.leader.tree().get(child.id).unwrap().leader.unwrap();
    assert_eq!(leader.store, StoreId(3));
}

#[test]
fn a_leaderless_report_never_replaces_a_known_region() {
    let mut placement = Placement::new();
    let parent = placement.first_region("m", 2);
    placement.deliver(report(
        1,
        false,
        vec![status_led_by(&parent, 1, 6), status_led_by(&region(40, "", "m", 2), 1, 6)],
    ));
    let before = placement.leader.tree().clone();
    for claim in [
        // A newer epoch with a smaller range is accepted only from a leader.
        region(40, "", "c", 9),
        // Another id.
        region(41, "", "m", 9),
        region(41, "a", "c", 9),
        // The region before the split.
        placement.first_region("", 1),
    ] {
        assert!(!placement.reports_leaderless(2, &claim), "{claim:?}");
        assert_eq!(*placement.leader.tree(), before, "{claim:?}");
    }
}

#[test]
fn a_replica_that_missed_its_removal_is_destroyed() {
    let mut placement = Placement::new();
    let mut region = placement.first_region("", 1);
    let old = region.peer_on(StoreId(3)).unwrap().id;
    region.peers.retain(|peer| peer.store != StoreId(3));
    region.epoch.conf_ver = 5;
    placement.deliver(report(1, false, vec![status_led_by(&region, 1, 6)]));

    let orders = placement.report_hosted(3, region.id, old, 4);
    assert_eq!(orders.len(), 1, "{orders:?}");
    let Order { region: region_id, epoch, step, .. } = &orders[0];
    assert_eq!(
        (*region_id, epoch.conf_ver, step),
        (region.id, 5, &OperatorStep::Destroy { peer: old })
    );
    assert_eq!(
        placement.report_hosted(3, region.id, old, 4).len(),
        1,
        "the order is repeated until the replica is destroyed"
    );

    assert_eq!(
        placement.report_hosted(3, region.id, old, 5),
        [],
        "the replica's configuration is as new as placement's"
    );
    assert_eq!(
        placement.report_hosted(3, region.id, PeerId(999), 6),
        [],
        "the replica was added after placement's configuration"
    );
    let member = region.peers[0].id;
    assert_eq!(
        placement.report_hosted(1, region.id, member, 1),
        [],
        "a lagging member is not destroyed"
    );
    assert_eq!(
        placement.report_hosted(3, RegionId(77), old, 1),
        [],
        "the replica's region is unknown"
    );
}

#[test]
fn stale_replica_is_destroyed_although_its_region_was_merged() {
    let mut placement = Placement::new();
    let rest = placement.first_region("m", 2);
    let mut source = region(40, "", "m", 2);
    placement.deliver(report(
        1,
        false,
        vec![status_led_by(&rest, 1, 6), status_led_by(&source, 1, 6)],
    ));
    let saved = placement.leader.to_save(10);
    placement.machine.apply(Command::SaveRegions(saved));
    // The replica on s3 is removed, and the region is merged before its route is saved.
    let old = source.peer_on(StoreId(3)).unwrap().id;
    source.peers[2] = Peer { id: PeerId(999), store: StoreId(2), role: Role::Voter };
    source.peers.remove(1);
    source.epoch = Epoch { conf_ver: 5, version: 9 };
    placement.deliver(report(1, false, vec![status_led_by(&source, 1, 6)]));
    placement.deliver(report(1, false, vec![status_led_by(&placement.first_region("", 10), 1, 6)]));
    assert!(placement.leader.tree().get(source.id).is_none());

    let assert_destroyed = |placement: &mut Placement| {
        let orders = placement.report_hosted(3, source.id, old, 1);
        assert_eq!(orders.len(), 1, "{orders:?}");
        let Order { region: region_id, epoch, step, .. } = &orders[0];
        assert_eq!(
            (*region_id, epoch.conf_ver, step),
            (source.id, 5, &OperatorStep::Destroy { peer: old })
        );
        // A replica in the last configuration may still be needed.
        assert_eq!(placement.report_hosted(2, source.id, PeerId(999), 1), []);
    };
    assert_destroyed(&mut placement);
    // The last configuration survives a failover and a restart.
    let saved = placement.leader.to_save(10);
    assert_eq!(saved.len(), 2);
    placement.machine.apply(Command::SaveRegions(saved));
    let reloaded = placement.machine.reloaded();
    assert_eq!(reloaded.saved_regions(), placement.machine.state.saved_regions());
    placement.leader = Leader::new(Term(2), &reloaded, seconds(1));
    placement.deliver(report(1, true, vec![status_led_by(&placement.first_region("", 10), 1, 6)]));
    assert_destroyed(&mut placement);
    // The region turns out to still exist.
    let reappeared = Region { epoch: Epoch { conf_ver: 6, version: 11 }, ..source.clone() };
    placement.deliver(report(1, false, vec![status_led_by(&reappeared, 1, 6)]));
    assert!(placement.leader.tree().former(source.id).is_none());
}

#[test]
fn leaderless_reports_are_validated() {
    let deliver = |region: Option<wire::RegionReport>| {
        let report = wire::StoreReport {
            store_id: 2,
            unled: region.into_iter().collect(),
            ..wire::StoreReport::default()
        };
        ReceivedReport::try_from(report)
    };
    let report_of = |region: &Region| wire::RegionReport {
        region: Some(region.into()),
        leader: region.peer_on(StoreId(1)).map(|peer| (*peer).into()),
        term: 9,
        ..wire::RegionReport::default()
    };
    let mut known = region(40, "", "m", 2);
    let parsed = deliver(Some(report_of(&known))).unwrap().leaderless.remove(0);
    assert_eq!((parsed.leader, parsed.term, parsed.leader_reported), (None, Term(0), false));
    known.peers.retain(|peer| peer.store != StoreId(2));
    assert_eq!(deliver(Some(report_of(&known))), Err(BadReport::NotHosted(known.id)));
    assert_eq!(deliver(Some(wire::RegionReport::default())), Err(BadReport::NoRegion));
    assert!(deliver(None).unwrap().leaderless.is_empty());
}
