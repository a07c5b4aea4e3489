//! Final checks: once all faults have ended, the cluster must converge and its regions must become
//! quiescent (send no Raft messages).

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, MemoryEngine, Reader};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::command::{PeerState, RegionState};
use quorate_proto::{KeyRange, NodeId, PeerId, Region, RegionId, Role, StoreId};

use quorate_store::core::format::keys;

use super::World;
use crate::checks::region_hash;
use crate::event_queue::MS;
use crate::messages::ClientOp;
use crate::process::Process;
use crate::store::StoreRole;
use crate::transactor::SINGLE_WRITER_MARKER;

/// The interval between convergence checks.
const CHECK_INTERVAL: u64 = 50 * MS;

impl World {
    /// Waits for the cluster to converge, then checks quiescence and wake-up.
    pub(crate) fn converge(&mut self) {
        let timeout = match (self.cx.settings.moves_replicas(), self.cx.settings.down_ms > 0) {
            // A stuck operator times out after ten minutes.
            (_, true) => 900_000 * MS,
            (true, false) => 60_000 * MS,
            (false, false) => 20_000 * MS,
        };
        self.converge_within(timeout);
    }

    /// Like [`World::converge`], with a given timeout for the replicas to become equal.
    pub(super) fn converge_within(&mut self, timeout: u64) {
        // The check is too expensive to run after every event.
        let last_check = Cell::new(0);
        let has_converged = |world: &World| {
            let due = world.cx.now() >= last_check.get() + CHECK_INTERVAL;
            if due {
                last_check.set(world.cx.now());
            }
            due && world.convergence_problem().is_none()
        };
        if !self.wait(timeout, has_converged) {
            let (ms, problem) = (timeout / MS, self.convergence_problem().unwrap_or_default());
            return self.cx.checks.fail(|| {
                format!(
                    "timed out after {ms} ms waiting for equal replicas of all regions: {problem}"
                )
            });
        }
        if self.cx.settings.raft.sleep_after_ticks == 0 {
            return;
        }
        // Late packets, splits and leader transfers may still wake regions, but eventually all
        // Raft messages must stop.
        let mut sent = 0;
        for _ in 0..6 {
            if !self.wait(20_000 * MS, |world| world.awake_replicas().is_empty()) {
                let awake = self.awake_replicas();
                return self.cx.checks.fail(|| {
                    format!("timed out waiting for all regions to become quiescent: {awake:?}")
                });
            }
            let before = self.cx.envelopes;
            self.run_for(3_000 * MS);
            sent = self.cx.envelopes - before;
            if sent == 0 {
                break;
            }
        }
        if sent > 0 {
            self.cx
                .checks
                .fail(|| format!("{sent} messages were sent while all regions were quiescent"));
        }
        // Quiescent regions must wake on demand.
        let starts: Vec<Bytes> =
            self.cx.checks.regions().map(|region| region.range.start.clone()).collect();
        let is_raw_client_key = |start: &Bytes| {
            start.is_empty() || (start.contains(&b'k') && !start.contains(&SINGLE_WRITER_MARKER))
        };
        // Keys cannot be empty, so use the smallest valid key.
        let non_empty = |key: Bytes| if key.is_empty() { Bytes::from_static(b"\0") } else { key };
        let gets = starts
            .into_iter()
            .filter(is_raw_client_key)
            .map(|key| ClientOp::Get { key: non_empty(key) });
        self.run_scripted_ops(gets);
    }

    /// Returns the replicas that are not quiescent.
    fn awake_replicas(&self) -> Vec<(NodeId, RegionId)> {
        let mut awake = Vec::new();
        for store in self.stores() {
            let locals = store.directory.all();
            let active = locals.iter().filter(|local| !local.view().is_quiescent());
            awake.extend(active.map(|local| (NodeId::from(store.id), local.id())));
        }
        awake
    }

    /// Returns why the cluster has not converged, if it has not.
    fn convergence_problem(&self) -> Option<String> {
        let mut hosts: BTreeMap<RegionId, BTreeMap<StoreId, PeerId>> = BTreeMap::new();
        for process in self.processes.values() {
            let Some(up) = &process.up else { return Some(format!("{} is down", process.id)) };
            let Some(store) = up.role.store() else { continue };
            for local in store.directory.hosted() {
                hosts.entry(local.id()).or_default().insert(store.id, local.peer());
            }
            if store.directory.version() != KNOWN_VERSION {
                return Some(format!(
                    "{} is still at cluster version {}",
                    process.id,
                    store.directory.version()
                ));
            }
            if store.is_damaged(&process.disk) {
                return Some(format!("{} has damaged data", process.id));
            }
            if store.has_queued_writes() {
                return Some(format!("the write queue of {} is not empty", process.id));
            }
            if store.has_blocked_reads() {
                return Some(format!("a read on {} still waits for a transaction", process.id));
            }
            if let Some(why) = stray_data(process, store) {
                return Some(why);
            }
        }
        // A store that was down may have missed a region's merge, and also its own removal from it.
        if let Some((id, host_stores)) =
            hosts.iter().find(|(id, _)| self.cx.checks.newest_region(**id).is_none())
        {
            return Some(format!("{id} no longer exists, but is hosted on {host_stores:?}"));
        }
        self.store_lifecycle_problem()
            .or_else(|| self.membership_problem())
            .or_else(|| self.coverage_problem())
            .or_else(|| {
                self.cx.checks.regions().find_map(|region| {
                    let hosts = hosts.get(&region.id).cloned().unwrap_or_default();
                    self.region_problem(region, &hosts)
                })
            })
    }

    /// Describes a gap or overlap between regions, if there is one.
    fn coverage_problem(&self) -> Option<String> {
        let mut end = Some(Bytes::new());
        for region in self.cx.checks.regions_by_key() {
            if end.as_ref() != Some(&region.range.start) {
                return Some(format!("{} does not begin where the one before ends", region.id));
            }
            end = (!region.range.end.is_empty()).then(|| region.range.end.clone());
        }
        end.map(|end| format!("no region covers the keys from {end:?} on"))
    }

    /// Returns why a region has not converged: its replicas are misplaced or differ.
    fn region_problem(&self, region: &Region, hosts: &BTreeMap<StoreId, PeerId>) -> Option<String> {
        let id = region.id;
        let wanted: BTreeMap<StoreId, PeerId> =
            region.peers.iter().map(|peer| (peer.store, peer.id)).collect();
        if wanted != *hosts {
            return Some(format!("{id} has the peers {wanted:?}, but is hosted on {hosts:?}"));
        }
        if region.peers.iter().any(|peer| !matches!(peer.role, Role::Voter | Role::Learner)) {
            return Some(format!("{id} is in a joint configuration"));
        }
        if let Some(why) = self.rule_problem(region) {
            return Some(why);
        }
        let mut first = None;
        for store in wanted.keys() {
            let process = self.processes.get(&NodeId::from(*store))?;
            let replica = process.store()?.directory.get(id)?;
            let Some(replica) = replica.region() else {
                return Some(format!("{id} is uninitialized on {store}"));
            };
            if replica.is_sentinel()
                && count_in(&process.disk, Cf::user_data_ranges(&replica.range.start, b"")) > 0
            {
                return Some(format!("last region {id} must be empty, but has keys on {store}"));
            }
            match region_hash(&process.disk, &replica) {
                Ok(hash) if *first.get_or_insert(hash) == hash => {}
                Ok(_) => return Some(format!("{id} on {store} differs from another replica")),
                Err(error) => return Some(format!("{store}: {error}")),
            }
        }
        None
    }
}

/// Describes any data on a store's disk that belongs to none of its regions.
fn stray_data(process: &Process, store: &StoreRole) -> Option<String> {
    let node = process.id;
    let locals = store.directory.all();
    let regions = locals.iter().filter_map(|local| local.region());
    let keys: u64 = regions.map(|region| count_keys(&process.disk, &region.range)).sum();
    let all = count_keys(&process.disk, &KeyRange::default());
    if keys != all {
        return Some(format!("{node} has {} keys outside of its regions", all - keys));
    }
    let states = match keys::region_states(&process.disk) {
        Ok(states) => states,
        Err(error) => return Some(format!("{node}: {error}")),
    };
    let is_tombstone = |state: &RegionState| state.state() == PeerState::Tombstone;
    let tombstones: BTreeSet<u64> =
        states.iter().filter(|(_, state)| is_tombstone(state)).map(|(id, _)| id.0).collect();
    let hosted: BTreeSet<u64> = store.directory.hosted().iter().map(|local| local.id().0).collect();
    let mut stray = None;
    let scanned = process.disk.scan(Cf::Raft, b"", b"", Direction::Forward, &mut |key, _| {
        // Raft keys start with the group id. Only log entries count: an uninitialized replica's
        // vote remains if its store was never notified of the removal.
        let group = key.get(..8).and_then(|group| group.try_into().ok()).map(u64::from_be_bytes);
        let is_entry = key.len() > 9;
        stray = group.filter(|it| is_entry && tombstones.contains(it) && !hosted.contains(it));
        if stray.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    assert!(scanned.is_ok(), "cannot scan the disk of a running process");
    stray.map(|group| format!("{node} still has Raft log entries of its removed r{group} replica"))
}

fn count_keys(disk: &MemoryEngine, range: &KeyRange) -> u64 {
    count_in(disk, Cf::region(&range.start, &range.end))
}

fn count_in(disk: &MemoryEngine, parts: Vec<(Cf, KeyRange)>) -> u64 {
    let mut count = 0;
    for (cf, range) in parts {
        let scanned = disk.scan(cf, &range.start, &range.end, Direction::Forward, &mut |_, _| {
            count += 1;
            ControlFlow::Continue(())
        });
        assert!(scanned.is_ok(), "cannot scan the disk of a running process");
    }
    count
}
