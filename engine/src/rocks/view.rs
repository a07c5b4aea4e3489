//! Damage checks for every RocksDB read. A read reports the files that it fails on. It also fails
//! if its keys are lost, or were excised after the read or its snapshot began.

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

    /// Call after reading the keys.
    pub(super) fn check_keys(self, cf: Cf, keys: &[&[u8]]) -> Result<(), EngineError> {
        let overlaps =
            |it: &Damage| keys.iter().any(|key| (&it.start[..]..&it.end[..]).contains(key));
        self.shared.damage.lost.check(cf, overlaps)?;
        self.shared.damage.excised.check(self.excised, cf, overlaps)
    }

    /// Call after each step of a scan, before [`Self::check_range`], with a test for the ranges
    /// that it has reached. A scan that ends before a lost range succeeds.
    pub(super) fn check_passed(
        self,
        cf: Cf,
        passed: impl Fn(&Damage) -> bool,
    ) -> Result<(), EngineError> {
        self.shared.damage.lost.check(cf, passed)
    }

    /// Call after each step of a scan. Each excised range is compared only once.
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
