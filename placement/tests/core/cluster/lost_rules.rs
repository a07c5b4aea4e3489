//! Tests of the hold on balancing after a rebuild has lost the placement rules.

use quorate_placement::core::replicated::command::Command;
use quorate_placement::core::replicated::settings::ClusterSettings;

use super::Cluster;
use super::stores::label;

fn replicas_on(cluster: &Cluster, store: u64) -> usize {
    cluster.regions.keys().filter(|region| cluster.voters(**region).contains(&store)).count()
}

/// Returns a cluster with balancing on, whose fourth store is empty and in the zone `zone`.
fn rebuilt(zone: &str) -> Cluster {
    let mut cluster = Cluster::new(4, 8);
    let lost = ClusterSettings::lost().overrides().clone();
    cluster.machine.apply(Command::ChangeSettings(lost.into_iter().collect()));
    for (store, zone) in (1..).zip(["eu", "eu", "eu", zone]) {
        label(&mut cluster, store, &[("zone", zone)]);
    }
    cluster.set("schedule.paused", "");
    cluster
}

#[test]
fn no_replica_moves_and_no_region_merges_until_the_rules_are_confirmed() {
    for zone in ["eu", "us"] {
        let mut cluster = rebuilt(zone);
        cluster.set("merge.min_age_ms", "0");
        cluster.failover();
        cluster.run_seconds(30);
        assert_eq!((replicas_on(&cluster, 4), cluster.regions.len()), (0, 9), "{zone}");
        assert!(cluster.leader.rule_warnings()[0].text.contains("settings reset placement.rules"));

        cluster.set("merge.enabled", "off");
        cluster.set("placement.rules", "");
        cluster.run_seconds(30);
        assert!(replicas_on(&cluster, 4) > 0 && cluster.leader.rule_warnings().is_empty());
    }
}

#[test]
fn a_lost_store_is_replaced_meanwhile() {
    let mut cluster = rebuilt("us");
    cluster.set("store.down_ms", "30000");
    cluster.stores.get_mut(&1).unwrap().dead = true;
    cluster.run_seconds(90);
    cluster.assert_all_on([2, 3, 4]);
}
