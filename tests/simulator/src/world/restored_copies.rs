//! Accepted older copies (`docs/design/damage.md#generations`): one store is down, and the disk of
//! a second is copied. The second and the third then write, split, merge and elect, and both fail.
//! The copy and the first store must serve all earlier data, in some runs with copies of
//! placement's disks too.
//!
//! The third store then returns with the discarded history. It must lose that history, and placement
//! must not count all replicas as healthy until it has. If it has applied a merge that is undone, it
//! keeps the tombstone of the source and must be replaced, so it must never count as healthy.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorate_consensus::shell::accept_copy;
use quorate_engine::{Cf, Engine as _, MemoryEngine, Reader as _, WriteBatch};
use quorate_placement::core::driver::applied::GROUP;
use quorate_placement::core::leader::health_scan::HealthScan;
use quorate_proto::wire::placement::ForkRequest;
use quorate_proto::{KeyRange, NodeId, generation};

use super::World;
use crate::clock::WALL_MS;
use crate::event_queue::MS;
use crate::messages::{ClientOp, PdRequest, SimEvent};

/// The key that only the discarded history has. No client reads it.
const LOST_KEY: &[u8] = b"\0lost";
/// Time limit of each step.
const TIMEOUT: u64 = 60_000 * MS;
/// A downtime that ends only when the scenario starts the process.
const UNTIL_STARTED: u64 = 100 * TIMEOUT;

impl World {
    /// Runs the scenario on three stores that have converged.
    pub(super) fn check_restored_copies(&mut self) {
        let mut stores = self.store_nodes();
        stores.rotate_left(self.draw((0, 2)) as usize);
        let (lagging, copied, newest) = (stores[0], stores[1], stores[2]);
        let members = if self.draw((0, 1)) == 0 { self.cx.members.clone() } else { Vec::new() };
        // A merge needs all replicas, so it can be lost only if two stores return to a copy.
        let loses_merge = self.draw((0, 2)) == 0;
        let nodes =
            [copied].into_iter().chain(loses_merge.then_some(lagging)).chain(members.clone());
        let merges = self.cx.checks.merges;
        let copies: Vec<_> = nodes.map(|node| (node, copy(&self.processes[&node].disk))).collect();
        if let Some(region) = self.random_region().filter(|_| loses_merge) {
            self.ask_placement(&PdRequest::Merge(region.id));
            self.run_for(3_000 * MS);
        }
        self.kill(lagging, UNTIL_STARTED);
        self.make_history([copied, newest]);

        stores.iter().chain(&members).for_each(|node| self.kill(*node, UNTIL_STARTED));
        self.run_for(20_000 * MS);
        let has_merged = self.cx.checks.merges > merges;
        self.cx.checks.forget_history(&[stores, members.clone()].concat());
        for (node, disk) in copies {
            self.cx.note(format_args!("{node} accepts an older copy"));
            accept_copy(&disk, WALL_MS + self.cx.now() / MS).expect("a new disk accepts writes");
            self.processes.get_mut(&node).expect("no process was removed").disk = disk;
        }
        members.iter().for_each(|node| self.cx.schedule_after(0, SimEvent::Start(*node)));
        for is_member in members.iter().map(|_| true).chain([false]) {
            self.call_placement(|cell| {
                PdRequest::Fork(ForkRequest { cluster_id: 0, is_member }, cell)
            });
        }
        self.kill_placement_leader();
        for node in [lagging, copied] {
            let delay = self.draw((0, 3_000 * MS));
            self.cx.schedule_after(delay, SimEvent::Start(node));
        }
        self.wait_or_fail(TIMEOUT, "placement to follow the copy", |it| {
            it.follows_copy(newest, !members.is_empty())
        });
        self.start_clients(0);
        if self.check_progress() {
            self.return_with_discarded_history(newest, has_merged);
        }
    }

    /// Repeats a request to placement until it has responded.
    pub(super) fn call_placement<T: Copy>(
        &mut self,
        request: impl FnOnce(Arc<OnceLock<T>>) -> PdRequest,
    ) -> Option<T> {
        let response = Arc::new(OnceLock::new());
        let request = request(Arc::clone(&response));
        let has_responded = self.repeat_until(TIMEOUT, |world| {
            world.ask_placement(&request);
            world.wait(1_000 * MS, |_| response.get().is_some())
        });
        if !has_responded {
            self.cx.checks.fail(|| format!("placement did not respond to {request:?}"));
        }
        response.get().copied()
    }

    /// Makes the changes that will be lost.
    fn make_history(&mut self, stores: [NodeId; 2]) {
        for _ in 0..self.draw((0, 4)) {
            self.run_for(3_000 * MS);
            let (key, store) = (self.random_key(), self.one_of(&stores));
            match self.draw((0, 2)) {
                0 => self.kill(store, 10 * MS),
                _ => _ = self.split_after(&key),
            }
        }
        self.run_for(5_000 * MS);
        self.lossy_ranges.push((KeyRange::with_prefix(LOST_KEY), 0));
        let put = ClientOp::Put { key: Bytes::from_static(LOST_KEY), value: Bytes::from("lost") };
        self.run_scripted_ops([put].into_iter());
        self.run_for(1_000 * MS);
    }

    /// Returns whether placement routes all keys to the regions of the running stores.
    fn follows_copy(&self, stopped: NodeId, needs_new_generation: bool) -> bool {
        self.placement_leader_state().is_some_and(|leader| {
            leader.tree().is_complete()
                && leader.tree().iter().all(|info| {
                    info.reported_leader().is_some_and(|store| NodeId::from(store) != stopped)
                        && info.term.0 >= WALL_MS
                        && self
                            .cx
                            .checks
                            .newest_region(info.region.id)
                            .is_some_and(|it| **it == info.region)
                        && (!needs_new_generation || generation::of(info.region.epoch.version) > 0)
                })
        })
    }

    fn return_with_discarded_history(&mut self, node: NodeId, has_merged: bool) {
        self.cx.checks.has_two_histories = true;
        self.cx.schedule_after(0, SimEvent::Start(node));
        let looked_healthy = self.wait(TIMEOUT / 2, World::looks_healthy);
        let replicas = self.store(node).map(|store| store.directory.all()).unwrap_or_default();
        let is_diverged = replicas.iter().any(|local| local.view().is_diverged())
            || matches!(self.processes[&node].disk.get(Cf::Data, LOST_KEY), Ok(Some(_)));
        self.cx.checks.has_two_histories = false;
        let is_right = if has_merged { !looked_healthy } else { looked_healthy && !is_diverged };
        if !is_right {
            return self.cx.checks.fail(|| {
                format!(
                    "{node} is healthy: {looked_healthy}, diverged: {is_diverged}, \
                     has a lost merge: {has_merged}"
                )
            });
        }
        if has_merged {
            self.cx.checks.forget_history(&[node]);
            self.kill(node, UNTIL_STARTED);
            self.run_for(5_000 * MS);
            return self.read_all_keys();
        }
        self.cx.checks.forget_history(&[]);
        for process in self.processes.values_mut() {
            process.with_store(&mut self.cx, |store, host| store.check_directory(host));
        }
        self.converge();
        self.read_all_keys();
    }

    /// Returns whether placement counts every region as led and fully replicated.
    fn looks_healthy(&self) -> bool {
        let health = || {
            let now = self.processes.get(&self.leader_of(GROUP)?)?.local_time(&self.cx);
            self.placement_leader_state()?.scan_health(
                &mut HealthScan::default(),
                self.placement_state()?,
                now,
            )
        };
        health().is_some_and(|it| {
            it.counts.under_replicated + it.counts.leaderless + it.counts.unreported == 0
        })
    }
}

fn copy(disk: &MemoryEngine) -> MemoryEngine {
    let (copy, mut batch) = (MemoryEngine::new(), WriteBatch::new());
    for cf in Cf::ALL {
        let scanned = disk.scan_uncached(cf, b"", b"", &mut |key, value| {
            batch.put(cf, key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        });
        scanned.expect("a healed disk can be read");
    }
    copy.write_synced(batch).expect("a new disk accepts writes");
    copy
}
