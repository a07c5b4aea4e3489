//! Finds the recent commits of several regions in one pass over the store's `commit_log`.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_engine::{Cf, EngineError, Reader, commit_ts_of};
use quorate_proto::{KeyRange, RegionId};

use super::index::FeedIndex;
use super::scan::{LOOKUP_COST, ScanWork};
use crate::core::mvcc::history::HistoryUpdate;
use crate::core::state::commit_log;

/// The state of a pass. It must begin after the locks of its regions have been scanned.
#[derive(Debug)]
pub(in crate::core) struct LogPass {
    /// The ranges whose scans the pass will complete, by first key.
    ranges: BTreeMap<Bytes, (KeyRange, RegionId)>,
    min_ts: u64,
    /// See [`commit_log::generation`].
    generation: u64,
    /// The key of the next record.
    next: Vec<u8>,
    /// How much more the pass has cost than the range scans since it began.
    lead: isize,
}

impl LogPass {
    pub(super) fn begin(
        index: &Mutex<FeedIndex>,
        reader: &dyn Reader,
        min_ts: u64,
    ) -> Result<Self, EngineError> {
        let (mut ranges, generation) = (BTreeMap::new(), commit_log::generation(reader)?);
        if commit_log::is_complete(reader)? {
            let index = index.lock();
            // An empty range could have the same first key as its neighbour.
            let pending = index.commit_scans().filter(|(_, it)| it.contains(&it.start));
            ranges.extend(pending.map(|(id, it)| (it.start.clone(), (it.clone(), id))));
        }
        Ok(Self { ranges, min_ts, generation, next: commit_log::key_at(min_ts), lead: 0 })
    }

    /// Returns true if the next page should come from the log instead of a range.
    pub(super) fn has_turn(&self) -> bool {
        !self.ranges.is_empty() && self.lead <= 0
    }

    pub(super) fn on_range_scanned(&mut self, work: ScanWork) {
        self.lead -= work.cost as isize;
    }

    /// Adds the commits in about `max_bytes` of the log to the index.
    pub(super) fn step(
        &mut self,
        index: &Mutex<FeedIndex>,
        reader: &dyn Reader,
        max_bytes: usize,
    ) -> Result<ScanWork, EngineError> {
        let page = commit_log::read(reader, &self.next, max_bytes)?;
        for unlisted in &page.unlisted {
            self.ranges.retain(|_, (range, _)| !range.overlaps(unlisted));
        }
        let mut work = ScanWork { cost: LOOKUP_COST + page.bytes, records: page.commits.len() };
        for key in page.commits.iter().filter(|key| commit_ts_of(key) >= self.min_ts) {
            let below = self.ranges.range::<Bytes, _>(..=key).next_back().map(|(_, it)| it);
            if let Some((_, region)) = below.filter(|(range, _)| range.contains(key))
                && index.lock().needs_commit(*region, commit_ts_of(key))
            {
                work.cost += LOOKUP_COST;
                let record = reader.get(Cf::Write, key)?;
                if let Some(HistoryUpdate::Commit(at)) =
                    HistoryUpdate::parse(Cf::Write, key, record)?
                {
                    index.lock().add_commit(*region, at);
                }
            }
        }
        if let Some(next) = page.next {
            (self.next, self.lead) = (next, self.lead + work.cost as isize);
        } else if commit_log::generation(reader)? != self.generation {
            self.ranges.clear();
        } else {
            for (_, region) in std::mem::take(&mut self.ranges).into_values() {
                index.lock().on_scanned(region, Vec::new(), None);
            }
        }
        Ok(work)
    }
}
