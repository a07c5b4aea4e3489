//! Damage checks for every RocksDB read. A read that hits a damaged file queues it for
//! verification. A read also fails if its keys are in a lost range (module `lost`), or were deleted
//! by `excise` after the read or its snapshot began.

use rocksdb::{DBPinnableSlice, ReadOptions};

use super::RocksShared;
use super::damage;
use crate::{Cf, Damage, EngineError};

/// The database as seen by one read.
#[derive(Clone, Copy)]
pub(super) struct ReadView<'a> {
    pub(super) shared: &'a RocksShared,
    /// How many ranges had been excised when the read or its snapshot began.
    pub(super) excised: usize,
}

impl<'a> ReadView<'a> {
    pub(super) fn now(shared: &'a RocksShared) -> Self {
        Self { shared, excised: shared.damage.excised.count() }
    }

    pub(super) fn get(
        self,
        cf: Cf,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<DBPinnableSlice<'a>>, EngineError> {
        let found = self.shared.database().get_pinned_cf_opt(self.shared.family(cf), key, options);
        self.check_keys(cf, &[key])?;
        found.map_err(|error| self.failed(cf, &error))
    }

    /// Fails if a key is lost or was excised since this view was created. Call it after the read.
    pub(super) fn check_keys(self, cf: Cf, keys: &[&[u8]]) -> Result<(), EngineError> {
        let overlaps =
            |it: &Damage| keys.iter().any(|key| (&it.start[..]..&it.end[..]).contains(key));
        self.shared.damage.lost.check(cf, overlaps)?;
        self.shared.damage.excised.check(self.excised, cf, overlaps)
    }

    /// Fails if a scan has reached a lost range, as decided by `passed`. Call it after each step,
    /// before [`Self::check_range`]. A scan that ends before a lost range succeeds.
    pub(super) fn check_lost(
        self,
        cf: Cf,
        passed: impl Fn(&Damage) -> bool,
    ) -> Result<(), EngineError> {
        self.shared.damage.lost.check(cf, passed)
    }

    /// Fails if part of `[start, end)` was excised since the previous call. Call it after each step
    /// of a scan.
    pub(super) fn check_range(
        &mut self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
    ) -> Result<(), EngineError> {
        let excised = &self.shared.damage.excised;
        let since = std::mem::replace(&mut self.excised, excised.count());
        excised.check(since, cf, |it| *start < *it.end && (end.is_empty() || *it.start < *end))
    }

    pub(super) fn failed(self, cf: Cf, error: &rocksdb::Error) -> EngineError {
        damage::read_failed(self.shared, cf, error)
    }
}
