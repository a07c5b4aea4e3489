//! A sample of a region's records, from which its size follows through any writes.
//!
//! A record is sampled if its weight is at least a threshold, and otherwise with the probability
//! weight / threshold. It then stands for its own weight or the threshold, whichever is more. The
//! hash of its key makes that choice, so a put or delete finds the record that it replaces in the
//! sample, without reading the engine. FoundationDB's byte sample works the same way.
//!
//! Bytes and keys each have a threshold. It starts at 1, where the figure is exact, and doubles
//! whenever the sample is full. The standard error of a total is at most √(threshold × total),
//! however uneven the records are and however many writes came before.

use quorate_engine::Cf;

use super::RegionSize;

/// A total is precise while it is at least this many times its threshold: its standard error is
/// then at most a sixteenth.
const MIN_SAMPLED: u64 = 256;
/// Maximum number of records that are sampled for each total.
const MAX_SAMPLED: usize = 4 * MIN_SAMPLED as usize;

/// What an engine key adds to its region's size. A deleted one adds nothing.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct SizedRecord {
    hash: u64,
    bytes: u32,
    is_key: bool,
}

impl SizedRecord {
    /// Describes the engine key `key` with this value, or its deletion. Returns `None` if the family
    /// holds no user data.
    pub(in crate::core) fn new(cf: Cf, key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let is_key = match cf {
            Cf::Data | Cf::Lock | Cf::Write => true,
            // A long value belongs to a lock or version, and a rollback record is no version.
            Cf::Value | Cf::Rollback => false,
            Cf::Raft | Cf::Meta | Cf::Journal => return None,
        };
        let bytes = value.map_or(0, |value| key.len() + value.len());
        Some(Self {
            hash: hash_key(cf, key),
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            is_key: is_key && value.is_some(),
        })
    }

    /// Describes a key with this hash, for a sample that counts only bytes.
    pub(super) fn of_bytes(hash: u64, bytes: u64) -> Self {
        Self { hash, bytes: u32::try_from(bytes).unwrap_or(u32::MAX), is_key: false }
    }

    pub(in crate::core) fn size(self) -> RegionSize {
        RegionSize { bytes: self.bytes.into(), keys: self.is_key.into() }
    }

    fn weights(self) -> [u64; 2] {
        [self.bytes.into(), self.is_key.into()]
    }
}

/// Returns the hash that decides whether a key is sampled.
pub(super) fn hash_key(cf: Cf, key: &[u8]) -> u64 {
    farmhash2::hash64_with_seed(key, cf.index() as u64)
}

/// The sampled records of a region.
#[derive(Debug, Default)]
pub(in crate::core) struct SizeSample {
    /// The records that either total includes, ordered by hash.
    records: Vec<SizedRecord>,
    /// The totals of bytes and of keys.
    totals: [SampledTotal; 2],
}

impl SizeSample {
    /// Adds a record in place of any earlier one of its key. Repeating a call changes nothing.
    pub(in crate::core) fn set(&mut self, record: SizedRecord) {
        let found = self.records.binary_search_by_key(&record.hash, |known| known.hash);
        match (found, is_sampled(&self.totals, record)) {
            (Err(_), false) => return,
            (Err(at), true) => self.records.insert(at, record),
            (Ok(at), is_kept) => {
                let replaced = std::mem::replace(&mut self.records[at], record);
                for (total, weight) in self.totals.iter_mut().zip(replaced.weights()) {
                    total.remove(replaced.hash, weight);
                }
                if !is_kept {
                    self.records.remove(at);
                }
            }
        }
        for (total, weight) in self.totals.iter_mut().zip(record.weights()) {
            total.add(record.hash, weight);
        }
        while let Some(full) = self.totals.iter().position(|total| total.count > MAX_SAMPLED) {
            self.thin(full);
        }
    }

    /// Scales the estimates from now on, so that they equal `exact` for the current records.
    pub(super) fn calibrate(&mut self, exact: RegionSize) {
        for (total, exact) in self.totals.iter_mut().zip([exact.bytes, exact.keys]) {
            total.scale = (exact.max(1), total.sum.max(1));
        }
        self.records.shrink_to_fit();
    }

    pub(super) fn estimate(&self) -> RegionSize {
        let [bytes, keys] = self.totals.each_ref().map(SampledTotal::estimate);
        RegionSize { bytes, keys }
    }

    /// Returns false if the region has shrunk so much that too few records are sampled.
    pub(super) fn is_precise(&self) -> bool {
        self.totals.iter().all(|it| it.threshold == 1 || it.sum >= MIN_SAMPLED * it.threshold)
    }

    /// Doubles the threshold of one total, and drops the records that are no longer sampled.
    fn thin(&mut self, which: usize) {
        let total = &mut self.totals[which];
        (total.threshold, total.sum, total.count) = (total.threshold * 2, 0, 0);
        self.records.iter().for_each(|record| total.add(record.hash, record.weights()[which]));
        self.records.retain(|record| is_sampled(&self.totals, *record));
    }
}

fn is_sampled(totals: &[SampledTotal; 2], record: SizedRecord) -> bool {
    totals.iter().zip(record.weights()).any(|(total, weight)| total.includes(record.hash, weight))
}

/// The estimate of one sum of weights.
#[derive(Debug)]
struct SampledTotal {
    threshold: u64,
    /// The weight for which the sampled records stand.
    sum: u64,
    /// The number of sampled records.
    count: usize,
    /// The exact total and `sum` when the region was scanned.
    scale: (u64, u64),
}

impl Default for SampledTotal {
    fn default() -> Self {
        Self { threshold: 1, sum: 0, count: 0, scale: (1, 1) }
    }
}

impl SampledTotal {
    fn includes(&self, hash: u64, weight: u64) -> bool {
        (u128::from(hash) * u128::from(self.threshold)) >> u64::BITS < u128::from(weight)
    }

    fn add(&mut self, hash: u64, weight: u64) {
        if self.includes(hash, weight) {
            self.sum += weight.max(self.threshold);
            self.count += 1;
        }
    }

    fn remove(&mut self, hash: u64, weight: u64) {
        if self.includes(hash, weight) {
            self.sum -= weight.max(self.threshold);
            self.count -= 1;
        }
    }

    fn estimate(&self) -> u64 {
        let (exact, sampled) = self.scale;
        let scaled = u128::from(self.sum) * u128::from(exact) / u128::from(sampled);
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }
}
