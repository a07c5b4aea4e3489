//! The placement leader's working copy of the lifecycle records of all Raft groups. Each
//! `MemberRecord` tracks one member through a membership change.
//!
//! The leader changes its own copy and proposes the differences. A membership change step is issued
//! only after the records that require it are replicated ([`Lifecycles::is_durable`]), so the next
//! leader always knows about every step that was issued.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::{PeerId, RegionId};

use crate::core::changes::lifecycle::{CatchUpProgress, MemberRecord};
use crate::core::replicated::state::ClusterState;

/// The lifecycle records of all groups, and which of them have changed.
#[derive(Clone, Debug, Default)]
pub struct Lifecycles {
    groups: BTreeMap<RegionId, Vec<MemberRecord>>,
    dirty: BTreeSet<RegionId>,
}

impl Lifecycles {
    /// Copies the replicated records. Catch-up progress is measured from scratch.
    pub fn new(state: &ClusterState, now_ms: u64) -> Self {
        let with_fresh_progress = |record: &MemberRecord| MemberRecord {
            catch_up: CatchUpProgress::new(now_ms),
            ..record.clone()
        };
        let groups = state.lifecycles().iter();
        Self {
            groups: groups
                .map(|(region, records)| {
                    (*region, records.iter().map(with_fresh_progress).collect())
                })
                .collect(),
            dirty: BTreeSet::new(),
        }
    }

    /// Returns the records of a group.
    pub fn of(&self, region: RegionId) -> &[MemberRecord] {
        self.groups.get(&region).map_or(&[], Vec::as_slice)
    }

    /// Iterates over all records.
    pub fn iter(&self) -> impl Iterator<Item = (RegionId, &MemberRecord)> {
        self.groups
            .iter()
            .flat_map(|(region, records)| records.iter().map(move |record| (*region, record)))
    }

    /// Iterates over the groups that have a record matching the predicate.
    pub fn groups(
        &self,
        predicate: impl Fn(&MemberRecord) -> bool,
    ) -> impl Iterator<Item = RegionId> {
        self.groups
            .iter()
            .filter(move |(_, records)| records.iter().any(&predicate))
            .map(|(id, _)| *id)
    }

    /// Replaces the records of a group.
    pub fn put(&mut self, region: RegionId, records: Vec<MemberRecord>) {
        if !is_same(self.of(region), &records) {
            self.dirty.insert(region);
        }
        match records.is_empty() {
            true => self.groups.remove(&region),
            false => self.groups.insert(region, records),
        };
    }

    /// Copies in the peer ids that were allocated when the new records were replicated.
    pub fn sync_peer_ids(&mut self, region: RegionId, state: &ClusterState) {
        let Some(records) = self.groups.get_mut(&region) else { return };
        let replicated = state.lifecycles().get(&region).map_or(&[][..], Vec::as_slice);
        for record in records.iter_mut().filter(|record| record.peer == PeerId(0)) {
            let is_same_member = |replicated: &&MemberRecord| {
                replicated.node == record.node && replicated.joined_ms == record.joined_ms
            };
            if let Some(replicated) = replicated.iter().find(is_same_member) {
                record.peer = replicated.peer;
            }
        }
    }

    /// Returns whether a group's replicated records equal the working copy, in the fields that
    /// [`MemberRecord::is_same`] compares.
    pub fn is_durable(&self, region: RegionId, state: &ClusterState) -> bool {
        let stored = state.lifecycles().get(&region).map_or(&[][..], Vec::as_slice);
        is_same(self.of(region), stored)
    }

    /// Returns at most `limit` groups whose records differ from the replicated ones.
    pub fn to_save(
        &mut self,
        state: &ClusterState,
        limit: usize,
    ) -> Vec<(RegionId, Vec<MemberRecord>)> {
        let dirty: Vec<RegionId> = self.dirty.iter().copied().collect();
        let mut differing = Vec::new();
        for region in dirty {
            self.sync_peer_ids(region, state);
            if self.is_durable(region, state) {
                self.dirty.remove(&region);
            } else if differing.len() < limit {
                let stored = |record: &MemberRecord| {
                    let progress = CatchUpProgress::new(record.since_ms);
                    let was_ready_ms = record.was_ready_ms.filter(|_| state.supports_outcomes());
                    MemberRecord { catch_up: progress, was_ready_ms, ..record.clone() }
                };
                differing.push((region, self.of(region).iter().map(stored).collect()));
            }
        }
        differing
    }
}

fn is_same(one: &[MemberRecord], other: &[MemberRecord]) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(one, other)| one.is_same(other))
}
