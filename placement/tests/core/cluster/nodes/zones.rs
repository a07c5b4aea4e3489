//! Whether a cluster of nodes survives the loss of a zone.

use quorate_proto::wire::placement::ZoneTolerance;
use quorate_proto::wire::placement::zone_risk::Cause;
use quorate_proto::wire::placement::zone_tolerance::Obstacle;
use quorate_proto::{Role, StoreId};

use super::{Cluster, Nodes};

impl Nodes {
    /// Grows a cluster from a node in zone `a`, with one more in each of `zones`. Returns their stores.
    fn zoned(zones: &[&str]) -> (Self, Vec<u64>) {
        let mut nodes = Self::founded();
        let stores = (2..).zip(zones).map(|(machine, zone)| nodes.add(machine, zone)).collect();
        nodes.run_seconds(120);
        (nodes, stores)
    }

    fn zones(&self) -> ZoneTolerance {
        let Cluster { leader, machine, now, .. } = &self.cluster;
        let risks = self.health().zone_risks;
        leader.zone_tolerance(&risks, &machine.state, &self.progress(), *now).unwrap()
    }

    /// Asserts that all regions and placement have this risk.
    #[track_caller]
    fn assert_risk(&self, cause: Cause, zone: &str) {
        let risks = self.zones().risks;
        let found = Vec::from_iter(
            risks.iter().map(|it| (it.cause(), &*it.zone, it.regions, it.placement)),
        );
        assert_eq!(found, [(cause, zone, self.cluster.regions.len() as u64, true)]);
    }
}

#[test]
fn a_voter_without_a_zone_or_a_failed_one_ends_the_tolerance() {
    let (nodes, stores) = Nodes::zoned(&["b", ""]);
    nodes.assert_risk(Cause::Unlabelled, "");
    assert_eq!(nodes.zones().unlabelled_store_ids, [stores[1]]);

    let (mut nodes, stores) = Nodes::zoned(&["b", "c"]);
    assert_eq!(nodes.zones(), ZoneTolerance::default());
    nodes.lose(stores[1]);
    nodes.run_seconds(15);
    nodes.assert_risk(Cause::Unhealthy, "");
}

#[test]
fn a_node_without_a_zone_is_not_emptied_into_a_majority() {
    for (zones, replicas) in [(&["b", ""][..], "3"), (&["a", "b", "b", ""], "5")] {
        let (mut nodes, _) = Nodes::zoned(zones);
        nodes.cluster.set("replicas", replicas);
        nodes.run_seconds(120);
        nodes.add(7, "a");
        nodes.run_seconds(120);
        nodes.assert_risk(Cause::Unlabelled, "");
        nodes.add(8, "c");
        nodes.run_seconds(120);
        assert_eq!(nodes.zones().risks, []);
    }
}

#[test]
fn a_new_zone_relieves_the_majority_before_a_node_without_a_zone() {
    let (mut nodes, _) = Nodes::zoned(&["a", ""]);
    nodes.add(7, "b");
    nodes.run_seconds(120);
    nodes.assert_risk(Cause::Unlabelled, "");
}

#[test]
fn a_named_replacement_without_a_zone_is_preferred_to_a_majority() {
    let (mut nodes, stores) = Nodes::zoned(&["a", "b", "c", ""]);
    nodes.lose(stores[2]);
    nodes.run_seconds(30);
    let Cluster { leader, machine, now, .. } = &mut nodes.cluster;
    let [old, new] = [stores[2], stores[3]].map(StoreId);
    let replacement = leader.replace_store(&machine.state, old, new, *now).unwrap();
    assert_eq!(replacement.ineligible_regions, []);
    machine.apply(replacement.command);
    nodes.run_seconds(240);
    assert!(nodes.has_left(stores[2]));
    let risks = nodes.zones().risks;
    assert!(risks.iter().all(|it| it.cause() != Cause::Majority || it.regions == 0), "{risks:?}");
}

#[test]
fn the_voters_of_a_removed_node_without_a_zone_go_to_a_third_zone_once_there_is_one() {
    for is_late in [false, true] {
        let (mut nodes, stores) = Nodes::zoned(&["b", ""]);
        nodes.add(7, "a");
        nodes.run_seconds(120);
        nodes.remove(stores[1]).unwrap();
        if is_late {
            nodes.run_seconds(120);
            nodes.assert_risk(Cause::Majority, "a");
        }
        nodes.add(8, "c");
        for _ in 0..120 {
            nodes.run_seconds(1);
            let risks = nodes.zones().risks;
            let has_majority =
                risks.iter().any(|it| it.cause() == Cause::Majority && it.regions > 0);
            assert!(is_late || !has_majority, "{risks:?}");
        }
        assert!(nodes.has_left(stores[1]));
        assert_eq!(nodes.zones(), ZoneTolerance::default());
    }
}

#[test]
fn the_removal_of_a_zones_last_node_is_an_obstacle_before_anything_moves() {
    let (mut nodes, stores) = Nodes::zoned(&["b", "c", "c", "c"]);
    nodes.remove(stores[3]).unwrap();
    assert_eq!(nodes.zones(), ZoneTolerance::default());
    nodes.run_seconds(120);
    nodes.remove(stores[0]).unwrap();
    let zones = nodes.zones();
    assert_eq!((zones.obstacle(), zones.risks.len()), (Obstacle::TooFewZones, 0));
    assert_eq!(zones.full_zones, ["a", "c"]);
    nodes.run_seconds(120);
    nodes.assert_risk(Cause::Majority, "c");
}

#[test]
fn settings_can_be_the_obstacle() {
    for (name, value, obstacle) in [
        ("placement.rules", "2 voters where zone=a; 1 voter", Obstacle::Rules),
        ("placement.rules", "2 voters where zone=a|b; 1 voter where zone=a", Obstacle::Rules),
        ("placement.rules", "2 voters where zone=a|b; 1 voter", Obstacle::None),
        ("placement.rules", "1 voter where zone=a", Obstacle::Rules),
        ("placement.levels", "host", Obstacle::Levels),
        ("replicas", "1", Obstacle::SingleVoter),
        ("replicas", "5", Obstacle::TooFewZones),
    ] {
        let (mut nodes, _) = Nodes::zoned(&["a", "a", "b", "c"]);
        nodes.cluster.set(name, value);
        nodes.run_seconds(2);
        assert_eq!(nodes.zones().obstacle(), obstacle, "{name}={value}");
    }
}

#[test]
fn placement_spreads_the_voters_exactly_if_there_is_no_obstacle() {
    for (layout, replicas) in ["aaab", "aabb", "aabc", "abbc", "abcd", "aabbc"]
        .into_iter()
        .flat_map(|it| [(it, "3"), (it, "5")])
    {
        let names = Vec::from_iter(layout.split_inclusive(|_| true));
        let (mut nodes, stores) = Nodes::zoned(&names);
        nodes.cluster.set("replicas", replicas);
        nodes.run_seconds(180);
        let zone_of =
            |store: &u64| stores.iter().position(|it| it == store).map_or("a", |at| names[at]);
        let regions = nodes.cluster.regions.keys().map(|id| nodes.cluster.voters(*id));
        let survives = regions.chain([nodes.seats(Role::Voter)]).all(|voters| {
            names.iter().all(|lost| {
                voters.iter().filter(|it| zone_of(it) != *lost).count() * 2 > voters.len()
            })
        });
        let zones = nodes.zones();
        let claims = [zones.risks.is_empty(), zones.obstacle() == Obstacle::None];
        assert_eq!(claims, [survives; 2], "{replicas} voters in a{layout}: {zones:?}");
    }
}
