//! Simulated damage to the files of a [`MemoryEngine`].

use bytes::Bytes;
use quorate_proto::KeyRange;

use super::MemoryState;
use crate::{Cf, Damage, Direction, EngineError, MemoryEngine, ScrubStep};

impl MemoryEngine {
    /// Damages `[start, end)` of a column family; an empty `end` is unbounded. Reads that touch the
    /// range fail, across crashes and overwrites, until it is passed to `Engine::excise`, which
    /// drops its keys. In a column family without region data (not in [`Cf::REGIONAL`]), reads and
    /// the scrub return [`EngineError::Corrupt`].
    pub fn corrupt(&self, cf: Cf, start: &[u8], end: &[u8]) {
        let (start, end) = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        let damage = Damage { cf, start, end, keys: None, reason: "simulated damage".to_owned() };
        let mut state = self.state.lock();
        if !state.damage.contains(&damage) {
            state.damage.push(damage);
        }
    }
}

impl MemoryState {
    /// Fails if the key cannot be read.
    pub(super) fn check_key(&self, cf: Cf, key: &[u8]) -> Result<(), EngineError> {
        self.check_readable()?;
        let covers = |it: &&Damage| it.cf == cf && *it.start <= *key && is_below(key, &it.end);
        self.damage.iter().find(covers).map_or(Ok(()), |damage| Err(read_error(damage)))
    }

    /// Fails if the end of the range is damaged. This imitates RocksDB, where an ingest first reads
    /// the range's last key.
    pub(super) fn check_end(&self, cf: Cf, range: &KeyRange) -> Result<(), EngineError> {
        let mut inside = self.damage.iter().filter_map(|it| it.intersection(cf, range));
        inside.find(|it| it.end == range.end).map_or(Ok(()), |damage| Err(read_error(&damage)))
    }

    /// Returns the boundary at which a scan of the range first hits damage, and the read error.
    pub(super) fn first_damage(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
    ) -> Option<(Bytes, EngineError)> {
        let overlapping = self.damage.iter().filter(|it| {
            it.cf == cf
                && is_below(start, end)
                && is_below(start, &it.end)
                && is_below(&it.start, end)
        });
        let (damage, edge) = match direction {
            Direction::Forward => {
                overlapping.min_by_key(|it| &it.start).map(|it| (it, &it.start))?
            }
            Direction::Reverse => {
                overlapping.max_by_key(|it| (it.end.is_empty(), &it.end)).map(|it| (it, &it.end))?
            }
        };
        Some((edge.clone(), read_error(damage)))
    }

    pub(super) fn excise(&mut self, damage: &Damage) -> Result<(), EngineError> {
        let listed = self.damage.iter().position(|it| it == damage);
        let Some(at) = listed.or_else(|| self.damage.iter().position(|it| damage.is_part_of(it)))
        else {
            return self.check_writable();
        };
        self.sync()?;
        self.last_batch += 1;
        self.clear_range(damage.cf, &damage.start, &damage.end, &mut Vec::new());
        let rest = self.damage.remove(at).without(damage);
        self.damage.extend(rest);
        Ok(())
    }

    /// Completes a whole scrub pass in each call, because simulated damage needs no search.
    pub(super) fn scrub(&self, budget_bytes: u64) -> Result<ScrubStep, EngineError> {
        self.check_readable()?;
        match self.damage.iter().find(|it| it.cf.number().is_none()) {
            Some(damage) => Err(read_error(damage)),
            None => Ok(ScrubStep { lookup_bytes: 0, bytes: budget_bytes, pass_complete: true }),
        }
    }
}

fn is_below(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

fn read_error(damage: &Damage) -> EngineError {
    EngineError::unreadable(damage.cf, damage.reason.clone())
}
