//! Reads from a [`MemoryEngine`] and from its snapshots.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::versions::Versions;
use super::{MemoryState, bounds};
use crate::{Cf, Direction, EngineError, MemoryEngine, Reader, Visit};

/// Initial and maximum number of entries that a scan copies under the lock before it calls the
/// visitor. The first page is small because most visitors stop early.
const PAGE_SIZES: (usize, usize) = (16, 1024);

impl MemoryEngine {
    pub(super) fn view(&self) -> MemoryView {
        let mut state = self.state.lock();
        let number = state.last_batch;
        *state.snapshots.entry(number).or_default() += 1;
        MemoryView { state: Arc::clone(&self.state), batch_number: number }
    }
}

impl Reader for MemoryEngine {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let state = self.state.lock();
        state.check_key(cf, key)?;
        Ok(state.families[cf.index()].get(key, u64::MAX).cloned())
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        let state = self.state.lock();
        state.check_readable()?;
        keys.iter().try_for_each(|key| state.check_key(cf, key))?;
        let family = &state.families[cf.index()];
        Ok(keys.iter().map(|key| family.get(key, u64::MAX).cloned()).collect())
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.view().scan(cf, start, end, direction, visit)
    }
}

/// A snapshot of the engine as of the write batch with the sequence number `batch_number`.
pub(super) struct MemoryView {
    state: Arc<Mutex<MemoryState>>,
    batch_number: u64,
}

impl Drop for MemoryView {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        // The entry is missing if a simulated crash has cleared the snapshot counts.
        let Some(count) = state.snapshots.get_mut(&self.batch_number) else { return };
        *count -= 1;
        if *count == 0 {
            state.snapshots.remove(&self.batch_number);
        }
        if state.snapshots.is_empty() {
            state.families.iter_mut().for_each(Versions::drop_old_versions);
        }
    }
}

impl Reader for MemoryView {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let state = self.state.lock();
        state.check_key(cf, key)?;
        Ok(state.families[cf.index()].get(key, self.batch_number).cloned())
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        keys.iter().map(|key| self.get(cf, key)).collect()
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut last: Option<Bytes> = None;
        let mut limit = PAGE_SIZES.0;
        loop {
            let (mut low, mut high) = bounds(start, end);
            match (&last, direction) {
                (Some(last), Direction::Forward) => low = Bound::Excluded(last),
                (Some(last), Direction::Reverse) => high = Bound::Excluded(last),
                (None, _) => {}
            }
            let state = self.state.lock();
            state.check_readable()?;
            let damaged = state.first_damage(cf, start, end, direction);
            let page = match (&damaged, direction) {
                (Some((edge, _)), Direction::Reverse) if edge.is_empty() => Vec::new(),
                (damaged, _) => {
                    match (damaged, direction) {
                        (Some((edge, _)), Direction::Forward) => high = Bound::Excluded(edge),
                        (Some((edge, _)), Direction::Reverse) => low = Bound::Included(edge),
                        (None, _) => {}
                    }
                    state.families[cf.index()].page(low, high, direction, self.batch_number, limit)
                }
            };
            drop(state);
            for (key, value) in &page {
                if let ControlFlow::Break(()) = visit(key, value) {
                    return Ok(());
                }
            }
            if page.len() < limit {
                return damaged.map_or(Ok(()), |(_, error)| Err(error));
            }
            last = page.into_iter().next_back().map(|(key, _)| key);
            limit = (limit * 4).min(PAGE_SIZES.1);
        }
    }
}
