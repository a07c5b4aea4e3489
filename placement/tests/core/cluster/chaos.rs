//! Randomized test of merges under faults. The store model panics if the source region of a merge
//! resumes serving without proof that the merge cannot commit, or is merged at an unexpected epoch.

use quorate_proto::{RegionId, Role, StoreId};

use super::Cluster;

/// A linear congruential generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }

    fn region(&mut self, cluster: &Cluster) -> RegionId {
        let ids: Vec<RegionId> = cluster.regions.keys().copied().collect();
        ids[self.below(ids.len() as u64) as usize]
    }
}

/// Injects random requests and faults.
fn inject(cluster: &mut Cluster, rng: &mut Rng) {
    if rng.one_in(12) {
        let (source, now) = (rng.region(cluster), cluster.now);
        let into = rng.one_in(2).then(|| rng.region(cluster));
        let _ = cluster.leader.merge(&cluster.machine.state, source, into, now);
    }
    if rng.one_in(40) {
        let ids: Vec<u64> = cluster.leader.operators().iter().map(|operator| operator.id).collect();
        if let Some(id) = ids.first() {
            let _ = cluster.leader.cancel(*id, cluster.now);
        }
    }
    if rng.one_in(60) {
        cluster.failover();
    }
    if rng.one_in(50) {
        let dead = cluster.stores.values().filter(|store| store.dead).count();
        let store = cluster.stores.get_mut(&(1 + rng.below(3))).unwrap();
        store.dead = !store.dead && dead == 0;
    }
    if rng.one_in(30) {
        // Simulate a split or a membership change; only the epoch matters.
        let region = rng.region(cluster);
        let hosted = cluster.regions.get_mut(&region).unwrap();
        match (hosted.merging, rng.one_in(2)) {
            (Some(_), _) => {}
            (None, true) => hosted.region.epoch.version += 1 + rng.below(3),
            (None, false) => hosted.region.epoch.conf_ver += 1,
        }
    }
    if rng.one_in(25) {
        let (region, to) = (rng.region(cluster), StoreId(1 + rng.below(3)));
        let alive = !cluster.stores[&to.0].dead;
        let hosted = cluster.regions.get_mut(&region).unwrap();
        let is_voter = hosted.region.peer_on(to).is_some_and(|peer| peer.role == Role::Voter);
        if alive && is_voter {
            hosted.leader = to;
            hosted.term += 1;
        }
    }
    if rng.one_in(30) {
        // Start delaying placement's commands to a store, or deliver the delayed ones.
        let id = 1 + rng.below(3);
        let store = cluster.stores.get_mut(&id).unwrap();
        store.delays_all_orders = true;
        match (store.held_merge_orders.take(), store.dead) {
            (None, _) => store.held_merge_orders = Some(Vec::new()),
            (Some(_), true) => {}
            (Some(late), false) => {
                late.into_iter().for_each(|order| cluster.deliver(StoreId(id), order))
            }
        }
    }
    if rng.one_in(30) {
        cluster.replicates = !cluster.replicates;
    }
}

fn heal(cluster: &mut Cluster) {
    cluster.replicates = true;
    for id in 1..=3 {
        let store = cluster.stores.get_mut(&id).unwrap();
        store.dead = false;
        for order in store.held_merge_orders.take().into_iter().flatten() {
            cluster.deliver(StoreId(id), order);
        }
    }
}

#[test]
fn no_region_stays_frozen_and_no_key_has_two_owners() {
    let (mut merges, mut rolled_back) = (0, 0);
    for seed in 0..150 {
        let mut cluster = Cluster::new(3, 8);
        let mut rng = Rng(seed);
        for _ in 0..400 {
            inject(&mut cluster, &mut rng);
            cluster.tick();
        }
        heal(&mut cluster);
        cluster.run_seconds(90);
        let context = format!("seed {seed}: {:?}", cluster.executed);
        let running: Vec<_> = cluster.leader.operators().running().collect();
        assert!(running.is_empty(), "{context}: {running:?}");
        let mut regions: Vec<_> = cluster.regions.values().collect();
        regions.sort_by(|a, b| a.region.range.start.cmp(&b.region.range.start));
        assert!(regions.iter().all(|hosted| hosted.merging.is_none()), "{context}");
        for pair in regions.windows(2) {
            assert_eq!(pair[0].region.range.end, pair[1].region.range.start, "{context}");
        }
        for hosted in regions {
            let known = cluster.leader.tree().get(hosted.region.id).map(|info| &info.region);
            assert_eq!(known, Some(&hosted.region), "{context}");
        }
        merges += cluster.executed.iter().filter(|step| step.contains("absorbs")).count();
        rolled_back += cluster.executed.iter().filter(|step| step.contains("resumes")).count();
    }
    assert!(merges > 150 && rolled_back > 15, "{merges} merges, {rolled_back} rolled back");
}
