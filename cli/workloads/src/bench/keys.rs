//! Generates keys and values from a seed, identically for every benchmarked system.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

/// The Zipfian skew parameter of YCSB's workloads.
const THETA: f64 = 0.99;
/// Riemann's zeta function at [`THETA`].
const ZETA_OF_THETA: f64 = -99.423_512_977_7;
/// Number of Zipfian ranks. YCSB uses this many for any key count, and hashes them onto the keys.
const RANKS: u64 = 10_000_000_000;
/// A prime above the maximum key count. Multiplying by it modulo the count permutes the keys.
const SHUFFLE: u64 = 2_654_435_761;
/// Size of the random pool that values are sliced from, so that they are incompressible.
const POOL_BYTES: usize = 1 << 20;

/// The distribution of key accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few hot keys (theta 0.99, as in YCSB), spread over the key space.
    Zipfian,
    /// Zipfian, with the most recently inserted keys the hottest.
    Latest,
}

impl Distribution {
    /// Returns the name used in reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Zipfian => "zipfian",
            Self::Latest => "latest",
        }
    }
}

/// The keys of a run: the preloaded ones, and those that its clients insert.
#[derive(Debug)]
pub(super) struct BenchKeys {
    prefix: Bytes,
    pub(super) loaded: u64,
    /// Suffix of inserted keys, so that they are also new in a second run.
    run: u32,
    /// The next record to insert, and the inserts in flight.
    inserts: Mutex<(u64, BTreeSet<u64>)>,
}

impl BenchKeys {
    pub(super) fn new(prefix: Bytes, loaded: u64, run: u32) -> Self {
        Self { prefix, loaded, run, inserts: Mutex::new((loaded, BTreeSet::new())) }
    }

    /// Returns the loaded key with this number. Keys sort by number.
    pub(super) fn key(&self, number: u64) -> Bytes {
        self.prefixed(&format!("{number:013}"))
    }

    /// Returns extra key `index`, which sorts between loaded key `number` and the next one.
    pub(super) fn extra_key(&self, number: u64, index: u64) -> Bytes {
        self.prefixed(&format!("{number:013}.{index:x}.{:x}", self.run))
    }

    fn prefixed(&self, rest: &str) -> Bytes {
        [&self.prefix[..], rest.as_bytes()].concat().into()
    }

    /// Returns the first key of one of `parts` equal ranges.
    pub(super) fn boundary(&self, part: u64, parts: u64) -> Bytes {
        self.key(part * self.loaded / parts)
    }

    /// Returns the key of a record, given its number in insertion order. As in YCSB's hashed
    /// order, new records are spread over the key space.
    pub(super) fn record_key(&self, record: u64) -> Bytes {
        let number = record % self.loaded * SHUFFLE % self.loaded;
        match record / self.loaded {
            0 => self.key(number),
            lap => self.extra_key(number, lap),
        }
    }

    /// Allocates the number of a record to insert. Key generators skip this and all later records
    /// until [`Self::end_insert`] is called.
    pub(super) fn begin_insert(&self) -> u64 {
        let (next, pending) = &mut *self.inserts.lock();
        pending.insert(*next);
        std::mem::replace(next, *next + 1)
    }

    pub(super) fn end_insert(&self, record: u64) {
        self.inserts.lock().1.remove(&record);
    }

    /// Returns the number of records below the first insert in flight.
    fn records(&self) -> u64 {
        let (next, pending) = &*self.inserts.lock();
        *pending.first().unwrap_or(next)
    }
}

/// A seeded generator of keys and values.
#[derive(Clone, Debug)]
pub(super) struct KeyGenerator {
    random: SmallRng,
    keys: Arc<BenchKeys>,
    distribution: Distribution,
    zipfian: Zipfian,
    pool: Bytes,
    value_bytes: usize,
}

impl KeyGenerator {
    /// Creates a generator over `keys`. The same seed gives the same sequence.
    pub(super) fn new(
        seed: u64,
        keys: BenchKeys,
        distribution: Distribution,
        value_bytes: usize,
    ) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut pool = vec![0; POOL_BYTES + value_bytes];
        random.fill(pool.as_mut_slice());
        let (keys, zipfian) = (Arc::new(keys), Zipfian::new(RANKS));
        Self { random, keys, distribution, zipfian, pool: pool.into(), value_bytes }
    }

    /// Returns an independent generator for the given client.
    pub(super) fn fork(&self, client: u64) -> Self {
        let seed = self.random.clone().random::<u64>() ^ client;
        Self { random: SmallRng::seed_from_u64(seed), ..self.clone() }
    }

    /// Returns the key space.
    pub(super) fn space(&self) -> &BenchKeys {
        &self.keys
    }

    /// Returns the next key.
    pub(super) fn key(&mut self) -> Bytes {
        let Self { keys, random, zipfian, .. } = self;
        match self.distribution {
            Distribution::Uniform => keys.key(random.random_range(0..keys.loaded)),
            Distribution::Zipfian => {
                keys.key(scrambled(zipfian.rank(random.random())) % keys.loaded)
            }
            Distribution::Latest => {
                let records = keys.records();
                keys.record_key(records - 1 - Zipfian::new(records).rank(random.random()))
            }
        }
    }

    /// Returns the next value.
    pub(super) fn value(&mut self) -> Bytes {
        let at = self.random.random_range(0..POOL_BYTES);
        self.pool.slice(at..at + self.value_bytes)
    }

    /// Returns a random number below `end`.
    pub(super) fn random_below(&mut self, end: usize) -> usize {
        self.random.random_range(0..end)
    }
}

/// Draws ranks from a Zipfian distribution. Like YCSB, it uses the method of Gray et al., "Quickly
/// generating billion-record synthetic databases" (1994).
#[derive(Clone, Debug)]
struct Zipfian {
    items: f64,
    zeta: f64,
    eta: f64,
}

impl Zipfian {
    fn new(items: u64) -> Self {
        let items = items as f64;
        // Approximates the sum of rank^-theta by the midpoint rule; error about 1 / (24 items²).
        let zeta = ZETA_OF_THETA + (items + 0.5).powf(1.0 - THETA) / (1.0 - THETA);
        let zeta_two = 1.0 + 0.5f64.powf(THETA);
        let eta = (1.0 - (2.0 / items).powf(1.0 - THETA)) / (1.0 - zeta_two / zeta);
        Self { items, zeta, eta }
    }

    /// Maps a uniform number between 0 and 1 to a rank; 0 is the most frequent.
    fn rank(&self, uniform: f64) -> u64 {
        let scaled = uniform * self.zeta;
        let rank = if scaled < 1.0 + 0.5f64.powf(THETA) {
            scaled
        } else {
            self.items * (self.eta * uniform - self.eta + 1.0).powf(1.0 / (1.0 - THETA))
        };
        rank.min(self.items - 1.0) as u64
    }
}

/// Spreads ranks over the key space (FNV-1a), so that hot keys are not neighbours.
fn scrambled(rank: u64) -> u64 {
    rank.to_le_bytes().iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn keys(loaded: u64) -> BenchKeys {
        BenchKeys::new("key".into(), loaded, 7)
    }

    fn counts(generator: &mut KeyGenerator) -> BTreeMap<Bytes, u32> {
        let mut counts = BTreeMap::new();
        (0..20_000).for_each(|_| *counts.entry(generator.key()).or_default() += 1);
        counts
    }

    #[test]
    fn the_hottest_key_is_as_hot_as_in_ycsb() {
        // YCSB's published zeta constant. The hottest rank gets 1 / 26.47 of all draws.
        assert!((Zipfian::new(RANKS).zeta - 26.469_028_2).abs() < 1e-6);
        let counts = counts(&mut KeyGenerator::new(1, keys(100_000), Distribution::Zipfian, 1));
        assert!(matches!(counts.values().max(), Some(680..830)));
    }

    #[test]
    fn latest_prefers_the_newest_record_below_all_inserts_in_flight() {
        for loaded in [1, 2, 1_000] {
            let mut generator = KeyGenerator::new(1, keys(loaded), Distribution::Latest, 1);
            let keys = Arc::clone(&generator.keys);
            let (slow, quick) = (keys.begin_insert(), keys.begin_insert());
            keys.end_insert(quick);
            assert!(counts(&mut generator).keys().all(|key| key.len() == 16));
            keys.end_insert(slow);
            let hottest = counts(&mut generator).into_iter().max_by_key(|(_, count)| *count);
            assert_eq!(hottest.map(|(key, _)| key), Some(keys.record_key(quick)));
        }
    }

    #[test]
    fn inserted_keys_are_new_and_spread_over_the_key_space() {
        let keys = keys(1_000);
        assert_eq!((0..3_000).map(|n| keys.record_key(n)).collect::<BTreeSet<_>>().len(), 3_000);
        let low = (1_000..1_100).filter(|n| keys.record_key(*n) < keys.boundary(1, 2)).count();
        assert!((40..60).contains(&low), "{low}");
    }

    #[test]
    fn keys_are_sixteen_bytes_and_sort_by_number() {
        let key = |number| keys(1).key(number);
        assert_eq!(key(7).len(), 16);
        assert!(key(9) < key(10) && key(99_999) < key(100_000));
    }

    #[test]
    fn zipf_gives_each_rank_its_share() {
        let items = 1_000;
        let zipfian = Zipfian::new(items);
        let mut random = SmallRng::seed_from_u64(1);
        let mut counts = BTreeMap::<u64, u32>::new();
        let draws = 1_000_000;
        for _ in 0..draws {
            *counts.entry(zipfian.rank(random.random())).or_default() += 1;
        }
        assert!(counts.keys().all(|rank| *rank < items));
        // By Zipf's law, rank r (from 0) has a share of (r + 1)^-theta / zeta. This method is exact
        // for the first two ranks and approximate for later ones.
        for (rank, tolerance) in [(0, 0.02), (1, 0.02), (9, 0.15), (99, 0.15)] {
            let expected = f64::from(draws) * ((rank + 1) as f64).powf(-THETA) / zipfian.zeta;
            let seen = f64::from(counts[&rank]);
            assert!((seen / expected - 1.0).abs() < tolerance, "rank {rank}: {seen} of {expected}");
        }
    }

    #[test]
    fn a_seed_is_reproducible_and_values_have_the_given_size() {
        let [generator, reseeded] =
            [3, 4].map(|seed| KeyGenerator::new(seed, keys(1_000), Distribution::Zipfian, 256));
        let (mut one, mut two, mut other) =
            (generator.fork(5), generator.fork(5), generator.fork(6));
        let keys =
            |generator: &mut KeyGenerator| (0..50).map(|_| generator.key()).collect::<Vec<_>>();
        let drawn = keys(&mut one);
        assert_eq!(drawn, keys(&mut two));
        assert_ne!(drawn, keys(&mut other));
        assert_ne!(drawn, keys(&mut reseeded.fork(5)));
        assert_eq!(one.value(), two.value());
        assert_eq!(one.value().len(), 256);
    }

    #[test]
    fn uniform_reaches_every_key() {
        assert_eq!(counts(&mut KeyGenerator::new(1, keys(10), Distribution::Uniform, 1)).len(), 10);
    }
}
