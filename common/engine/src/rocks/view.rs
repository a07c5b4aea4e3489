//! Damage checks for every RocksDB read. A read that hits a damaged file queues it for
//! verification. A read also fails if its keys are *lost* (recorded as unreadable, but not deleted
//! yet), or were *excised* (deleted to remove damage) after the read or its snapshot began.

use rocksdb::{DBPinnableSlice, ReadOptions};

use super::RocksShared;
use super::damage;
use super::message::{Symptom, reports};
use crate::{Cf, Damage, EngineError};

/// The database as seen by one read.
#[derive(Clone, Copy)]
pub(super) struct ReadView<'a> {
    pub(super) shared: &'a RocksShared,
    /// How many ranges had been excised when the read or its snapshot began.
    pub(super) excised_count: usize,
}

impl<'a> ReadView<'a> {
    pub(super) fn latest(shared: &'a RocksShared) -> Self {
        Self { shared, excised_count: shared.damage.excised.count() }
    }

    pub(super) fn get(
        self,
        cf: Cf,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<DBPinnableSlice<'a>>, EngineError> {
        let found = self.shared.database().get_pinned_cf_opt(self.shared.family(cf), key, options);
        self.check_keys(cf, &[key])?;
        found.map_err(|error| self.failed_on_key(cf, key, &error))
    }

    /// Fails if a key is lost or was excised since this view was created. Call it after the read,
    /// so that a key that was excised during the read is not reported as absent.
    pub(super) fn check_keys(self, cf: Cf, keys: &[&[u8]]) -> Result<(), EngineError> {
        let overlaps =
            |it: &Damage| keys.iter().any(|key| (&it.start[..]..&it.end[..]).contains(key));
        self.shared.damage.lost.check(cf, overlaps)?;
        self.shared.damage.excised.check(self.excised_count, cf, overlaps)
    }

    /// Fails if a scan has reached a lost range, as decided by `has_reached`. Call it after each
    /// step, before [`Self::check_range`]. A scan that ends before a lost range succeeds.
    pub(super) fn check_lost(
        self,
        cf: Cf,
        has_reached: impl Fn(&Damage) -> bool,
    ) -> Result<(), EngineError> {
        self.shared.damage.lost.check(cf, has_reached)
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
        let since = std::mem::replace(&mut self.excised_count, excised.count());
        excised.check(since, cf, |it| *start < *it.end && (end.is_empty() || *it.start < *end))
    }

    /// Converts the error of a point read, and reports damage.
    pub(super) fn failed_on_key(self, cf: Cf, key: &[u8], error: &rocksdb::Error) -> EngineError {
        self.on_read_error(cf, (key, &[key, &[0]].concat()), error)
    }

    /// Converts the error of a read of `[start, end)`, and reports damage.
    pub(super) fn on_read_error(
        self,
        cf: Cf,
        (start, end): (&[u8], &[u8]),
        error: &rocksdb::Error,
    ) -> EngineError {
        if reports(error.as_ref(), Symptom::BlobDamage) {
            self.shared.damage.suspects.add_blob_read(cf, start, end);
            return EngineError::unreadable(cf, error.to_string());
        }
        damage::read_failed(self.shared, cf, error)
    }
}
