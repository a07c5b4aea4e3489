//! Safety invariants, checked throughout a run.

mod clock;
pub(crate) mod disks;
mod lifecycle;
mod members;
mod refusals;
mod votes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use quorate_consensus::api::{ApplyTask, LeaderChange};
use quorate_engine::{Cf, Direction, EngineError, MemoryEngine, Reader};
use quorate_proto::{Epoch, KeyRange, NodeId, Peer, PeerId, Region, RegionId, Term};
use quorate_store::core::format::keys;
use quorate_store::core::{RegionDirectory, ReplicaState};
use quorate_tests::snapshot_isolation::Version;

use self::clock::ClockReadings;
use self::disks::Acknowledged;
use self::lifecycle::Lifecycle;
use self::refusals::AppendedProposals;
use self::votes::LeaderResponses;
use super::messages::SimToken;
use super::trace::checksum;
use super::txn_guarantees::TxnGuarantees;

/// The term and data hash of an applied entry.
type AppliedEntry = (Term, u64);

/// The global state that invariants are checked against, and the run's statistics.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    /// The first invariant violation.
    pub(crate) violation: Option<String>,
    /// Whether a store runs with a discarded history, which contradicts the invariants of the other.
    pub(crate) has_two_histories: bool,
    leaders: BTreeMap<(RegionId, Term), PeerId>,
    entries: BTreeMap<(RegionId, u64), AppliedEntry>,
    /// The state hash at each applied index, and the first process that reached it.
    states: BTreeMap<(RegionId, u64), (u64, NodeId)>,
    /// Keyed by region id, `version` and `conf_ver`.
    regions: BTreeMap<(RegionId, u64, u64), (KeyRange, Vec<Peer>)>,
    /// Removed peers, with the first `conf_ver` that lacks them. They must never reappear.
    removed: BTreeMap<(RegionId, PeerId), u64>,
    /// Replicas that were destroyed.
    destroyed: BTreeSet<(RegionId, PeerId)>,
    /// Regions that were merged away, each with its final epoch version.
    merged_away: BTreeMap<RegionId, u64>,
    /// The newest descriptor of each region that any replica has applied.
    newest_regions: BTreeMap<RegionId, Arc<Region>>,
    /// The contents of snapshots, by snapshot id.
    snapshots: BTreeMap<String, SnapshotContent>,
    /// Every issued timestamp, with the node id of the placement member that issued it.
    timestamps: BTreeMap<u64, u64>,
    highest_timestamp: u64,
    /// Entries applied over all replicas.
    pub(crate) applied: u64,
    /// Number of regions created by splits.
    pub(crate) splits: u64,
    /// Number of completed merges.
    pub(crate) merges: u64,
    /// Whether each prepared merge was rolled back, by source region and its version.
    pub(crate) merge_freezes: BTreeMap<(RegionId, u64), bool>,
    /// Faults aimed at a specific step of an operation.
    pub(crate) targeted_faults: u64,
    /// Faults that hit a leader at the moment of its election.
    pub(crate) election_faults: u64,
    /// Partitions into two groups.
    pub(crate) partitions: u64,
    /// Steps of the wall clock of placement's leader.
    pub(crate) clock_steps: u64,
    /// Applied changes of the placement rules.
    pub(crate) rule_changes: u64,
    /// The ids of the operators that scatter requests started.
    pub(crate) scatter_operators: BTreeSet<u64>,
    /// Requests redirected by a store with a stalled disk.
    pub(crate) redirected: u64,
    /// Transactional reads that a follower served.
    pub(crate) follower_reads: u64,
    /// Snapshots installed.
    pub(crate) installs: u64,
    /// Snapshot transfer counters.
    pub(crate) transfers: Transfers,
    /// Changes of leadership.
    pub(crate) elections: u64,
    /// Number of distinct region configurations.
    pub(crate) configurations: u64,
    pub(crate) lifecycle: Lifecycle,
    /// All committed MVCC versions, including those removed by GC.
    pub(crate) versions: BTreeSet<Version>,
    /// What stores have guaranteed about rollbacks and GC.
    pub(crate) txn_guarantees: TxnGuarantees,
    pub(crate) clock: ClockReadings,
    pub(crate) clock_peaks: super::placement::clocks::ClockPeaks,
    pub(crate) proposals: AppendedProposals,
    acknowledged: Acknowledged,
    vote_responses: LeaderResponses,
    /// The highest applied index of each replica.
    applied_index: BTreeMap<(RegionId, NodeId), u64>,
}

/// Identifies the contents of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotContent {
    pub(crate) group: RegionId,
    pub(crate) index: u64,
    pub(crate) range: KeyRange,
    /// A hash of all data in the range.
    pub(crate) hash: u64,
}

/// Counters of snapshot transfers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Transfers {
    /// Chunks that were staged.
    pub chunks: u64,
    /// Transfers resumed from where an earlier attempt stopped.
    pub resumed: u64,
    /// Transfers resumed across a restart of the receiver.
    pub restored: u64,
    /// Chunks corrupted in transit.
    pub damaged: u64,
    /// Transfers that the receiver deferred.
    pub postponed: u64,
    /// Transfers cancelled because the snapshot was no longer needed.
    pub stopped: u64,
    /// Partial snapshots that were never resumed.
    pub abandoned: u64,
}

impl Checks {
    /// Records an invariant violation. Only the first is kept.
    pub(crate) fn fail(&mut self, message: impl FnOnce() -> String) {
        if self.violation.is_none() && !self.has_two_histories {
            self.violation = Some(message());
        }
    }

    /// Forgets the logs, regions and acknowledgements so far, because `nodes` have discarded some.
    pub(crate) fn forget_history(&mut self, nodes: &[NodeId]) {
        self.applied_index.retain(|(_, node), _| !nodes.contains(node));
        (self.entries, self.states) = Default::default();
        (self.regions, self.newest_regions, self.removed, self.destroyed) = Default::default();
        (self.merged_away, self.merge_freezes) = Default::default();
        (self.proposals, self.acknowledged) = Default::default();
    }

    /// Checks that each group has at most one leader per term.
    pub(crate) fn leader(&mut self, change: &LeaderChange) {
        let (group, term) = (change.group, change.term);
        let Some(leader) = change.leader else { return };
        if change.is_local {
            self.elections += 1;
        }
        let known = *self.leaders.entry((group, term)).or_insert(leader);
        if self.destroyed.contains(&(group, leader)) && change.is_local {
            self.fail(|| format!("{leader} leads {group} in {term}, though it was destroyed"));
        }
        if known != leader {
            self.fail(|| format!("{group} has two leaders in {term}: {known} and {leader}"));
        }
    }

    /// Checks that all replicas apply the same entry at each index, also on replay.
    pub(crate) fn check_entries(&mut self, node: NodeId, task: &ApplyTask<SimToken>) {
        if let Some(last) = task.entries.last() {
            let applied_index = self.applied_index.entry((task.group, node)).or_default();
            *applied_index = last.index.0.max(*applied_index);
        }
        let mut before = None;
        for entry in &task.entries {
            let (group, index) = (task.group, entry.index);
            if before.is_some_and(|before: u64| before + 1 != index.0) {
                self.fail(|| format!("{node} skipped entries of {group} before applying {index}"));
            }
            before = Some(index.0);
            self.applied += 1;
            self.check_not_refused(node, group, entry);
            let observed = (entry.term, checksum(0, &entry.data));
            let known = *self.entries.entry((group, index.0)).or_insert(observed);
            if known != observed {
                self.fail(|| {
                    format!(
                        "{node} applied a different entry of {group} at {index}: {observed:?}, not {known:?}"
                    )
                });
            }
        }
    }

    /// Checks that no replica has applied more than the one serving a lease read.
    pub(crate) fn read_under_lease(&mut self, node: NodeId, group: RegionId) {
        let all = (group, NodeId(0))..=(group, NodeId(u64::MAX));
        let ahead = self.applied_index.range(all).max_by_key(|(_, applied_index)| **applied_index);
        let Some((&(_, other), &ahead)) = ahead else { return };
        let reader_applied = self.applied_index.get(&(group, node)).copied().unwrap_or_default();
        if reader_applied < ahead {
            self.fail(|| {
                format!(
                    "{node} served a lease read of {group} at applied index {reader_applied}, but \
                     {other} has applied {ahead}"
                )
            });
        }
    }

    /// Checks that replicas have equal state at equal applied indexes.
    pub(crate) fn state(&mut self, node: NodeId, group: RegionId, index: u64, hash: u64) {
        let (known, first) = *self.states.entry((group, index)).or_insert((hash, node));
        if known != hash {
            self.fail(|| format!("{group} differs on {first} and {node} at applied index {index}"));
        }
    }

    /// Checks a store's regions: ranges are disjoint, epochs only grow, each epoch has one
    /// descriptor, and destroyed peers do not reappear.
    pub(crate) fn check_directory(
        &mut self,
        node: NodeId,
        directory: &RegionDirectory,
        seen: &mut BTreeMap<RegionId, Epoch>,
    ) {
        for local in directory.hosted() {
            let (id, peer) = (local.id(), local.peer());
            if self.destroyed.contains(&(id, peer)) {
                self.fail(|| format!("destroyed {peer} of {id} reappeared on {node}"));
            }
        }
        let mut end = Some(bytes::Bytes::new());
        for local in directory.all() {
            let state = local.state();
            let Some(region) = state.region() else { continue };
            let start = &region.range.start;
            if end.as_ref().is_none_or(|end| start < end) {
                self.fail(|| format!("{node} has overlapping regions at key {start:?}"));
            }
            end = (!region.range.end.is_empty()).then(|| region.range.end.clone());
            let final_version = self.merged_away.get(&region.id).copied();
            if final_version.is_some_and(|version| region.epoch.version >= version)
                && matches!(&*state, ReplicaState::Serving(_))
            {
                self.fail(|| format!("{} was merged away but still serves on {node}", region.id));
            }
            match &*state {
                ReplicaState::Merging(region, merging) => {
                    self.record_freeze(region.id, merging.frozen_index);
                    self.merge_freezes.entry((region.id, region.epoch.version)).or_default();
                }
                ReplicaState::Serving(region) if !self.merge_freezes.is_empty() => {
                    let (id, version) = (region.id, region.epoch.version);
                    let mut before = self.merge_freezes.range_mut((id, 0)..(id, version));
                    before.next_back().into_iter().for_each(|(_, rolled_back)| *rolled_back = true);
                }
                ReplicaState::Serving(_)
                | ReplicaState::Uninitialized { .. }
                | ReplicaState::Installing(_)
                | ReplicaState::Removing(_)
                | ReplicaState::Tombstone => {}
            }
            let epoch = region.epoch;
            let last = seen.insert(region.id, epoch).unwrap_or_default();
            if epoch.is_stale_against(last) {
                self.fail(|| format!("{}'s epoch regressed to {epoch:?} on {node}", region.id));
            }
            self.region(node, region);
        }
    }

    /// Records the contents of a generated snapshot.
    pub(crate) fn snapshot_taken(&mut self, id: &str, snapshot: SnapshotContent) {
        self.snapshots.insert(id.to_owned(), snapshot);
    }

    /// Returns the recorded contents of a snapshot.
    pub(crate) fn snapshot(&self, id: &str) -> Option<&SnapshotContent> {
        self.snapshots.get(id)
    }

    /// Checks that an installed snapshot matches the generated one.
    pub(crate) fn check_installed_snapshot(
        &mut self,
        node: NodeId,
        id: &str,
        found: &SnapshotContent,
    ) {
        self.installs += 1;
        let known = self.snapshots.get(id);
        if known != Some(found) {
            let known = known.cloned();
            self.fail(|| {
                format!("{node} installed {found:?} from {id}, which was generated as {known:?}")
            });
        }
    }

    /// Records that a region was merged into its neighbour.
    pub(crate) fn record_merge(&mut self, region: &Arc<Region>) {
        self.newest_regions.remove(&region.id);
        if self.merged_away.insert(region.id, region.epoch.version).is_none() {
            self.merges += 1;
            self.record_merged_region(region);
        }
    }

    /// Returns whether any replica has applied the merge of this region into a neighbour.
    pub(crate) fn is_merged_away(&self, region: RegionId) -> bool {
        self.merged_away.contains_key(&region)
    }

    /// Records a destroyed replica and checks that it was no longer a member.
    pub(crate) fn record_destroyed(&mut self, node: NodeId, group: RegionId, peer: PeerId) {
        if let Some(region) =
            self.newest_regions.get(&group).filter(|region| region.peer(peer).is_some())
        {
            let epoch = region.epoch;
            self.fail(|| format!("{node} destroyed {peer}, still a peer of {group} at {epoch:?}"));
        }
        self.destroyed.insert((group, peer));
        self.record_tombstone(node, group, peer);
    }

    fn region(&mut self, node: NodeId, region: &Arc<Region>) {
        let (id, epoch) = (region.id, region.epoch);
        let observed = || (region.range.clone(), region.peers.clone());
        let key = (id, epoch.version, epoch.conf_ver);
        match self.regions.get(&key) {
            Some((range, peers)) if *range == region.range && *peers == region.peers => return,
            Some(known) => {
                let (known, observed) = (known.clone(), observed());
                self.fail(|| {
                    format!("{id} at {epoch:?} differs on {node}: {observed:?}, not {known:?}")
                });
            }
            None => {
                self.regions.insert(key, observed());
                self.check_configuration(region);
            }
        }
        if self.merged_away.contains_key(&id) {
            // This store has not applied the merge yet.
            return;
        }
        let Some(newest) = self.newest_regions.get(&id) else {
            self.splits += 1;
            self.newest_regions.insert(id, Arc::clone(region));
            return;
        };
        if newest.epoch.is_stale_against(epoch) {
            let removed_peers = newest.peers.iter().filter(|peer| region.peer(peer.id).is_none());
            self.removed.extend(removed_peers.map(|peer| ((id, peer.id), epoch.conf_ver)));
            self.newest_regions.insert(id, Arc::clone(region));
        }
    }

    /// Checks that the old and new voter sets each have an odd size and a live quorum, and that no
    /// removed peer is reused.
    fn check_configuration(&mut self, region: &Region) {
        self.configurations += 1;
        let (id, epoch) = (region.id, region.epoch);
        let (outgoing, incoming) = region.voters();
        if incoming % 2 == 0 || outgoing % 2 == 0 {
            self.fail(|| {
                format!("{id} at {epoch:?} has an even voter count: {incoming} new, {outgoing} old")
            });
        }
        self.check_live_configuration(region);
        for peer in &region.peers {
            let removed = self.removed.get(&(id, peer.id));
            if removed.is_some_and(|removed| *removed <= epoch.conf_ver) {
                self.fail(|| format!("removed peer {} of {id} reappeared at {epoch:?}", peer.id));
            }
        }
    }

    /// Returns the newest descriptor of the region that contains `key`.
    pub(crate) fn region_of(&self, key: &[u8]) -> Option<Arc<Region>> {
        let holding = self.newest_regions.values().filter(|region| region.range.contains(key));
        holding.max_by_key(|region| (region.epoch.version, region.epoch.conf_ver)).cloned()
    }

    /// Returns the newest descriptor of every region.
    pub(crate) fn regions(&self) -> impl Iterator<Item = &Arc<Region>> {
        self.newest_regions.values()
    }

    /// Returns the newest descriptor of every region, in key order.
    pub(crate) fn regions_by_key(&self) -> Vec<Arc<Region>> {
        let mut regions: Vec<Arc<Region>> = self.regions().cloned().collect();
        regions.sort_by_key(|region| region.range.start.clone());
        regions
    }

    /// Returns the newest descriptor of a region.
    pub(crate) fn newest_region(&self, id: RegionId) -> Option<&Arc<Region>> {
        self.newest_regions.get(&id)
    }

    /// Returns the highest timestamp issued so far. Later requests must get a higher one.
    pub(crate) fn timestamp_floor(&self) -> u64 {
        self.highest_timestamp
    }

    /// Checks that a timestamp is unique and above `floor`, the highest one at request time.
    pub(crate) fn check_timestamp(&mut self, member: NodeId, floor: u64, timestamp: u64) {
        if timestamp <= floor {
            self.fail(|| {
                format!("{member} issued the timestamp {timestamp} after {floor} had been seen")
            });
        }
        if let Some(other) = self.timestamps.insert(timestamp, member.0) {
            self.fail(|| format!("n{other} and {member} both issued the timestamp {timestamp}"));
        }
        self.highest_timestamp = self.highest_timestamp.max(timestamp);
    }
}

/// Converts an error caused by injected data corruption into `Ok(None)`.
pub(crate) fn ignore_damage<T>(read: Result<T, EngineError>) -> Result<Option<T>, EngineError> {
    match read {
        Err(EngineError::Damaged { .. }) => Ok(None),
        read => read.map(Some),
    }
}

/// Hashes all data in a range.
pub(crate) fn data_hash(reader: &dyn Reader, range: &KeyRange) -> Result<u64, EngineError> {
    extend_hash(0, reader, range)
}

fn extend_hash(before: u64, reader: &dyn Reader, range: &KeyRange) -> Result<u64, EngineError> {
    let mut hash = before;
    for (cf, range) in Cf::region(&range.start, &range.end) {
        reader.scan(cf, &range.start, &range.end, Direction::Forward, &mut |key, value| {
            hash = checksum(checksum(hash, key), value);
            ControlFlow::Continue(())
        })?;
    }
    Ok(hash)
}

/// Hashes a replica's descriptor, apply state and data.
pub(crate) fn region_hash(engine: &MemoryEngine, region: &Region) -> Result<u64, EngineError> {
    let applied = engine.get(Cf::Meta, &keys::apply_state(region.id))?.unwrap_or_default();
    let Region { id, epoch, range, peers, .. } = region;
    let peers = peers.iter().flat_map(|peer| [peer.id.0, peer.store.0, peer.role as u64]);
    let numbers = [id.0, epoch.version, epoch.conf_ver].into_iter().chain(peers);
    let head = numbers.fold(0, |hash, number| checksum(hash, &number.to_le_bytes()));
    let parts: [&[u8]; 3] = [&applied, &range.start, &range.end];
    extend_hash(parts.into_iter().fold(head, checksum), engine, range)
}
