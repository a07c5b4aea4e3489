//! Scaling out: stores join a cluster under load. They must get their share of the writes, and then
//! nothing may move any more.

use std::collections::BTreeMap;

use quorate_proto::{Epoch, NodeId, RegionId, StoreId};

use super::World;
use crate::event_queue::MS;

const SECOND: u64 = 1_000 * MS;
const REGIONS: u64 = 12;
const NEW_STORES: u64 = 3;
/// The most writes that a store may keep, relative to the mean. At the clients' few hundred
/// requests a second, placement cannot tell a smaller difference from chance.
const MAX_WRITE_LOAD: f64 = 1.25;
/// The seconds within which the writes must be shared, and those until the last move.
const BALANCE_SECONDS: u64 = 60;
const SETTLE_SECONDS: u64 = 120;
/// The seconds for which nothing may move afterwards.
const STILL_SECONDS: u64 = 60;

impl World {
    pub(super) fn check_scale_out(&mut self) {
        let settings = self.cx.settings.clone();
        for number in 1..REGIONS {
            self.split_after(&settings.key(number * settings.keys / REGIONS - 1));
        }
        for _ in 0..NEW_STORES {
            self.join_a_store();
            self.wait_or_fail(10 * SECOND, "a store to join", |it| it.joining_dir_id.is_none());
        }
        for _ in 0..settings.hot_spot_moves {
            self.run_for(15 * SECOND);
            let next = |(first, last): (u64, u64)| (last + 1, 2 * last + 1 - first);
            self.cx.settings.busy_keys = self.cx.settings.busy_keys.map(next);
        }
        self.run_for(BALANCE_SECONDS * SECOND);
        self.expect_shared_writes();
        self.run_for((SETTLE_SECONDS - BALANCE_SECONDS) * SECOND);
        let settled = self.layout();
        for second in 1..=STILL_SECONDS {
            self.run_for(SECOND);
            if let Some(region) = self.layout().into_iter().find(|it| !settled.contains(it)) {
                let after = SETTLE_SECONDS + second;
                return self.cx.checks.fail(|| format!("{region:?} has changed after {after} s"));
            }
        }
        self.expect_shared_writes();
        if self.check_progress() {
            self.converge();
        }
    }

    /// Returns each region's epoch and leader.
    fn layout(&self) -> Vec<(RegionId, Epoch, Option<NodeId>)> {
        self.cx.checks.regions().map(|it| (it.id, it.epoch, self.leader_of(it.id))).collect()
    }

    /// Checks the stores' shares of the busy keys, each of which gets the same load.
    fn expect_shared_writes(&mut self) {
        let (first, last) = self.cx.settings.busy_keys.unwrap_or_default();
        let mut keys: BTreeMap<StoreId, f64> = self.stores().map(|it| (it.id, 0.0)).collect();
        for number in first..=last {
            let region = self.cx.checks.region_of(&self.cx.settings.key(number));
            for peer in region.iter().flat_map(|region| &region.peers) {
                *keys.entry(peer.store).or_default() += 1.0;
            }
        }
        let mean = keys.values().sum::<f64>() / keys.len() as f64;
        if keys.values().any(|count| *count > mean * MAX_WRITE_LOAD) {
            self.cx.checks.fail(|| format!("the stores share the busy keys unevenly: {keys:?}"));
        }
    }
}
