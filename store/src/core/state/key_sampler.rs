//! Samples the keys of the requests that a replica serves, for a split by load.
//!
//! A sampler is off unless placement has ordered such a split. While it is off, it costs each
//! request one relaxed atomic load. While it is on, it keeps a uniform sample of at most
//! [`MAX_SAMPLES`] keys (reservoir sampling). A hash of the key count replaces the random numbers,
//! so that runs are repeatable but a periodic access pattern does not bias the sample.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::limits::MAX_KEY_BYTES;

/// Maximum number of sampled keys. The standard error of a quantile is then under 2 %.
const MAX_SAMPLES: usize = 1_024;
/// The weight of a written key, relative to a key that is read. Placement uses the same ratio.
const WRITE_WEIGHT: u64 = 8;
/// Number of bytes read that weigh as much as one more key, as in placement.
const BYTES_PER_READ: u64 = 1_024;

/// A sampled key, in its stored form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::core) struct SampledKey {
    pub(in crate::core) key: Bytes,
    /// The cost of the access, in key reads.
    pub(in crate::core) weight: u64,
}

/// The key sampler of one replica.
#[derive(Debug, Default)]
pub(in crate::core) struct KeySampler {
    is_on: AtomicBool,
    reservoir: Mutex<Reservoir>,
}

#[derive(Debug, Default)]
struct Reservoir {
    seen: u64,
    samples: Vec<SampledKey>,
}

impl KeySampler {
    /// Returns whether keys are being sampled.
    #[inline]
    pub(in crate::core) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Turns sampling on or off, and returns the samples taken since the last call.
    pub(in crate::core) fn switch(&self, is_on: bool) -> Vec<SampledKey> {
        let mut reservoir = self.reservoir.lock();
        self.is_on.store(is_on, Ordering::Relaxed);
        std::mem::take(&mut *reservoir).samples
    }

    /// Returns the number of samples so far.
    pub(in crate::core) fn count(&self) -> usize {
        self.reservoir.lock().samples.len()
    }

    /// Records a read of `rows` rows and `bytes` bytes in all. `keys` are those that it names, or
    /// the first key of a scan.
    #[inline]
    pub(in crate::core) fn record_reads(
        &self,
        keys: impl ExactSizeIterator<Item = impl AsRef<[u8]>>,
        rows: u64,
        bytes: u64,
    ) {
        if self.is_on() {
            let weight = (rows + bytes / BYTES_PER_READ) / keys.len().max(1) as u64;
            self.offer(keys, weight.max(1));
        }
    }

    /// Records writes.
    #[inline]
    pub(in crate::core) fn record_writes(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        if self.is_on() {
            self.offer(keys, WRITE_WEIGHT);
        }
    }

    #[cold]
    fn offer(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>, weight: u64) {
        let mut reservoir = self.reservoir.lock();
        // Check again under the lock, so that a sampler that is off holds no memory.
        if self.is_on() {
            keys.into_iter().for_each(|key| reservoir.offer(key.as_ref(), weight));
        }
    }
}

impl Reservoir {
    fn offer(&mut self, key: &[u8], weight: u64) {
        self.seen += 1;
        // Copy the key, which would otherwise keep its request's buffer alive. An encoded key can
        // be too long for a region boundary, so truncate it: any prefix is a valid boundary.
        let sample = || SampledKey {
            key: Bytes::copy_from_slice(&key[..key.len().min(MAX_KEY_BYTES)]),
            weight,
        };
        if self.samples.len() < MAX_SAMPLES {
            self.samples.push(sample());
        } else if let Some(slot) = self.samples.get_mut((mix(self.seen) % self.seen) as usize) {
            *slot = sample();
        }
    }
}

/// Returns the `count`th output of the SplitMix64 generator.
fn mix(count: u64) -> u64 {
    let bits = count.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
