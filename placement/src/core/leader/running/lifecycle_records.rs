//! The placement leader's working copy of the lifecycle records of all Raft groups. Each
//! `MemberRecord` tracks one member through a membership change.
//!
//! The leader changes its own copy and proposes the differences. A membership change step is issued
//! only after the records that require it are replicated ([`Lifecycles::is_durable`]), so the next
//! leader always knows about every step that was issued.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::{KeyRange, PeerId, Region, RegionId};

use super::span_index::SpanIndex;
use crate::core::changes::lifecycle::{CatchUpProgress, MemberRecord, record_spans};
use crate::core::replicated::state::ClusterState;

/// A batch takes no further group once its records have this many bytes of keys.
const SAVED_KEY_BYTES: usize = 512 << 10;

/// The lifecycle records of all groups, and which of them have changed.
#[derive(Clone, Debug, Default)]
pub struct Lifecycles {
    groups: BTreeMap<RegionId, Vec<MemberRecord>>,
    spans: SpanIndex,
    dirty: BTreeSet<RegionId>,
}

impl Lifecycles {
    /// Copies the replicated records. Catch-up progress is measured from scratch.
    pub fn new(state: &ClusterState, now_ms: u64) -> Self {
        let (mut groups, mut spans) = (state.lifecycles().clone(), SpanIndex::default());
        for (region, records) in &mut groups {
            records.iter_mut().for_each(|record| record.catch_up = CatchUpProgress::new(now_ms));
            if let Some(saved) = state.saved_regions().get(*region) {
                record_spans(records, &saved.region);
            }
            spans.replace(*region, [], spans_of(records));
        }
        // Records from before cluster version 17 have only just received their spans.
        let dirty = groups.keys().copied().collect();
        Self { groups, spans, dirty }
    }

    /// Returns the records of the region that last held the keys of `child`.
    pub fn of_parent(&self, child: &Region) -> Vec<&MemberRecord> {
        let version = |record: &MemberRecord| {
            record.span.as_ref().filter(|span| span.precedes(child)).map(|span| span.version)
        };
        let others = self.spans.near(&child.range).into_iter().filter(|id| *id != child.id);
        let newest = |region: RegionId| self.of(region).iter().filter_map(version).max();
        let parent = others.filter_map(|region| Some((newest(region)?, region))).max();
        let records = parent.into_iter().flat_map(|(_, region)| self.of(region));
        records.filter(|record| version(record).is_some()).collect()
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
        let old = self.groups.get(&region).map_or(&[][..], Vec::as_slice);
        if !is_same(old, &records) {
            self.spans.replace(region, spans_of(old), spans_of(&records));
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

    /// Returns a group's records without their catch-up progress, which is not replicated.
    fn stored_form(&self, region: RegionId) -> Vec<MemberRecord> {
        let mut records = self.of(region).to_vec();
        for record in &mut records {
            record.catch_up = CatchUpProgress::new(record.since_ms);
        }
        records
    }

    /// Returns at most `limit` groups whose records differ from the replicated ones.
    pub fn to_save(
        &mut self,
        state: &ClusterState,
        limit: usize,
    ) -> Vec<(RegionId, Vec<MemberRecord>)> {
        let mut key_bytes = 0;
        let dirty: Vec<RegionId> = self.dirty.iter().copied().collect();
        let mut differing = Vec::new();
        for region in dirty {
            self.sync_peer_ids(region, state);
            if self.is_durable(region, state) {
                self.dirty.remove(&region);
            } else if differing.len() < limit && key_bytes < SAVED_KEY_BYTES {
                let records = self.stored_form(region);
                for span in records.iter().flat_map(|record| &record.span) {
                    key_bytes += span.range.start.len() + span.range.end.len();
                }
                differing.push((region, records));
            }
        }
        differing
    }
}

fn spans_of(records: &[MemberRecord]) -> impl Iterator<Item = &KeyRange> {
    records.iter().flat_map(|record| &record.span).map(|span| &span.range)
}

fn is_same(one: &[MemberRecord], other: &[MemberRecord]) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(one, other)| one.is_same(other))
}
