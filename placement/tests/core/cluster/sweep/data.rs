//! The data of the sweep's stores: load, deletions, snapshots, splits, and the orders that change
//! regions. Within a region, data is spread evenly over the keys.

use std::ops::Range;

use bytes::Bytes;
use quorate_placement::core::changes::operators::{OperatorStep, Order};
use quorate_placement::core::cluster::policy::FULL_REGION_BYTES;
use quorate_placement::core::cluster::report::OrderRefusal;
use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_proto::wire::placement::{RegionTraffic, TrafficCounts};
use quorate_proto::{PeerId, Region, RegionId, StoreId};
use rand::RngExt as _;

use super::keys::{KEYS, has_versions, key, keys_of, number, overlap, table};
use super::{MIB, Run};
use crate::cluster::ModelRegion;

/// The default of `snapshot.receive_mib_per_sec`.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 32 * MIB;

/// Requests that are spread evenly over some keys.
#[derive(Clone, Debug)]
pub struct Load {
    pub keys: Range<u64>,
    pub access: Access,
    pub per_second: u64,
    pub value_bytes: u64,
    /// The second at which it ends.
    pub until: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Overwrite,
    Insert,
}

impl Load {
    /// Returns the requests per second for these keys.
    pub fn rate_in(&self, keys: &Range<u64>) -> f64 {
        (self.per_second * overlap(&self.keys, keys)) as f64
            / (self.keys.end - self.keys.start) as f64
    }

    /// Returns the CPU time that a request costs a replica.
    pub fn cost_us(&self) -> u64 {
        40 + self.value_bytes / 100
    }
}

impl Run {
    /// Frees the space of deleted tables: at once for raw keys, and otherwise once GC may remove
    /// their versions. Returns whether it has freed any.
    pub fn collect_garbage(&mut self) -> bool {
        let retention = self.cluster.machine.state.settings().gc_retention_ms() / 1_000;
        let is_due = |it: &mut (u64, u64)| !has_versions(it.0) || it.1 + retention <= self.second;
        let due = Vec::from_iter(self.deleted_tables.extract_if(.., is_due));
        for (deleted, _) in &due {
            for (id, hosted) in &mut self.cluster.regions {
                let keys = keys_of(&hosted.region);
                if let freed @ 1.. = overlap(&keys, &table(*deleted)) {
                    hosted.bytes -= hosted.bytes * freed / (keys.end - keys.start);
                    self.changed.insert(*id);
                }
            }
        }
        !due.is_empty()
    }

    /// Sends one second of snapshots, the oldest first, and measures the disks.
    pub fn replicate(&mut self, has_freed_space: bool) {
        // Nothing has changed since the last measurement.
        let is_idle = self.active_at + 2 < self.second && !has_freed_space;
        if is_idle && self.snapshots.is_empty() && self.loads.is_empty() {
            return;
        }
        for host in self.hosts.values_mut() {
            (host.used_bytes, host.replicas, host.snapshots) = (0, 0, 0);
        }
        let (mut waiting, received) = (Vec::new(), std::mem::take(&mut self.snapshots));
        for (id, hosted) in &self.cluster.regions {
            for peer in &hosted.region.peers {
                let host = self.hosts.get_mut(&peer.store.0).unwrap();
                host.replicas += 1;
                if hosted.matched[&peer.id] > 0 {
                    host.used_bytes += hosted.bytes;
                } else {
                    let bytes = received.get(&peer.id).map_or(0, |it| hosted.bytes.min(*it));
                    host.used_bytes += bytes;
                    waiting.push((peer.store.0, peer.id, *id, bytes));
                }
            }
        }
        waiting.sort_unstable();
        for queue in waiting.chunk_by(|one, other| one.0 == other.0) {
            let host = self.hosts.get_mut(&queue[0].0).unwrap();
            let accepts = host.is_reachable() && !host.is_full();
            let mut budget = if accepts { SNAPSHOT_BYTES_PER_SECOND } else { 0 };
            for (_, peer, region, received) in queue {
                let hosted = self.cluster.regions.get_mut(region).unwrap();
                let sent = budget.min(hosted.bytes - received);
                budget -= sent;
                host.used_bytes += sent;
                host.received_bytes += sent;
                self.copied_bytes += sent;
                self.changed.insert(*region);
                if accepts && received + sent == hosted.bytes {
                    hosted.matched.insert(*peer, hosted.last_index);
                } else {
                    host.snapshots += u32::from(sent > 0);
                    self.snapshots.insert(*peer, received + sent);
                }
            }
        }
    }

    /// Serves one second of load, and splits the regions that have grown too large.
    pub fn serve_load(&mut self) {
        self.loads.retain(|load| self.second <= load.until);
        if self.loads.is_empty() {
            return;
        }
        let mut oversized = Vec::new();
        for (id, hosted) in &mut self.cluster.regions {
            let keys = keys_of(&hosted.region);
            for load in self.loads.iter().filter(|load| overlap(&load.keys, &keys) > 0) {
                let is_full =
                    || hosted.region.peers.iter().any(|it| self.hosts[&it.store.0].is_full());
                if !self.hosts[&hosted.leader.0].is_reachable()
                    || (load.access == Access::Insert && is_full())
                {
                    continue;
                }
                // The count varies about as much as with independent requests.
                let mean = load.rate_in(&keys);
                let count = (mean + mean.sqrt() * self.rng.random_range(-1.7..1.7)).round() as u64;
                let (bytes, mut counts) = (count * load.value_bytes, TrafficCounts::default());
                match load.access {
                    Access::Read => counts.read_keys = count,
                    Access::Overwrite | Access::Insert => {
                        (counts.written_keys, counts.written_bytes) = (count, bytes);
                    }
                }
                for peer in &hosted.region.peers {
                    let host = self.hosts.get_mut(&peer.store.0).unwrap();
                    if peer.store == hosted.leader {
                        let read_bytes = counts.read_keys * load.value_bytes;
                        let traffic =
                            RegionTraffic { region_id: id.0, counts: Some(counts), read_bytes };
                        host.traffic.push((*id, traffic.into()));
                    }
                    if peer.store == hosted.leader || load.access != Access::Read {
                        host.cpu_us += count * load.cost_us();
                    }
                }
                if load.access == Access::Insert {
                    hosted.bytes += bytes;
                    self.changed.insert(*id);
                }
            }
            if hosted.bytes > FULL_REGION_BYTES && hosted.merging.is_none() {
                oversized.push((*id, hosted.leader.0, keys.start.midpoint(keys.end)));
            }
        }
        for (id, leader, middle) in oversized {
            if self.hosts[&leader].is_reachable() {
                let parts = self.split(id, [key(middle)]);
                self.report_now(leader, &parts, Vec::new());
            }
        }
    }

    /// Executes an order and reports the result.
    pub fn execute(&mut self, store: StoreId, order: Order) {
        let id = order.region;
        let Some(hosted) = self.cluster.regions.get(&id) else { return };
        let parts = match (&order.step, hosted.refusal(store, &order)) {
            (OperatorStep::Destroy { .. }, _) => return,
            (_, Some(reason)) => {
                let refusal = OrderRefusal { operator: order.operator, region: id, reason };
                return self.report_now(store.0, &[], vec![refusal]);
            }
            _ if !self.has_quorum(&hosted.region) => return,
            (OperatorStep::TransferLeader { to }, _) if !self.hosts[&to.0].is_reachable() => return,
            (OperatorStep::Split { .. }, _) if self.splits.are_refused => {
                let reason = "too many splits are queued on this store".to_owned();
                let refusal = OrderRefusal { operator: order.operator, region: id, reason };
                return self.report_now(store.0, &[], vec![refusal]);
            }
            (OperatorStep::Split { keys }, _) => self.split(id, keys.clone()),
            // It may have inherited the load of the region that it was split from.
            (OperatorStep::SplitByLoad { parts }, _)
                if overlap(&keys_of(&hosted.region), &KEYS) < *parts as u64 =>
            {
                let reason = "the region has too few keys".to_owned();
                let refusal = OrderRefusal { operator: order.operator, region: id, reason };
                return self.report_now(store.0, &[], vec![refusal]);
            }
            (OperatorStep::SplitByLoad { parts }, _) => {
                let (Range { start, end }, parts) = (keys_of(&hosted.region), *parts as u64);
                self.split(id, (1..parts).map(|part| key(start + (end - start) * part / parts)))
            }
            _ => {
                self.apply_checked(order);
                vec![id]
            }
        };
        self.report_now(self.cluster.regions[&id].leader.0, &parts, Vec::new());
    }

    /// Splits a region at ascending keys, and returns the parts. Each inherits all replicas.
    pub fn split(&mut self, id: RegionId, keys: impl IntoIterator<Item = Bytes>) -> Vec<RegionId> {
        let mut parts = vec![id];
        for bound in keys {
            let parent = self.cluster.regions.get_mut(&id).unwrap();
            let count = 1 + parent.region.peers.len() as u64;
            let ids = self.cluster.machine.apply(Command::AllocateIds { count });
            let CommandOutcome::Ids { first, .. } = ids else { panic!("{ids:?}") };
            let Range { start, end } = keys_of(&parent.region);
            assert!(parent.region.range.can_split_at(&bound), "{bound:?} is not inside {id}");
            parent.region.epoch.version += 1;
            let mut left = Region { id: RegionId(first), ..parent.region.clone() };
            (left.range.end, parent.region.range.start) = (bound.clone(), bound.clone());
            let matched = left.peers.iter_mut().zip(first + 1..).map(|(peer, new)| {
                (PeerId(new), parent.matched[&std::mem::replace(&mut peer.id, PeerId(new))])
            });
            let matched = matched.collect();
            let bytes = parent.bytes * (number(&bound) - start) / (end - start).max(1);
            parent.bytes -= bytes;
            let child = ModelRegion { matched, bytes, ..ModelRegion::new(left, parent.leader) };
            self.trace(format_args!("{id} splits off r{first}"));
            self.cluster.regions.insert(RegionId(first), child);
            parts.push(RegionId(first));
        }
        parts
    }
}
