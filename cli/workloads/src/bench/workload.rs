//! The benchmark workloads and their operations.
//!
//! A to F are YCSB's core workloads (Cooper et al., "Benchmarking cloud serving systems with YCSB",
//! 2010, and its files `workloads/workload?`). A record is one value, so an update writes all of
//! it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quorate_client::Swap;

use super::keys::{Distribution, KeyGenerator};
use super::target::BenchTarget;
use super::transfer::TransferArgs;
use super::watchers::WatcherSet;

/// Keys per scan, and the maximum for YCSB E.
const SCAN_LENGTH: usize = 100;
const UNEXPECTED_VALUE: &str = "compare-and-swap found an unexpected value; if another client \
    writes these keys, choose others with --prefix";

/// The mix of operations that clients run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Workload {
    /// Only writes
    Put,
    /// Only reads
    Get,
    /// Only scans, of 100 keys each
    Scan,
    /// Lists all keys at one revision through etcd's API; an operation is a page of 500
    List,
    /// Only the first page of such a list, which also counts all keys
    Page,
    /// Counts all keys through etcd's API
    Count,
    /// Creates keys between the loaded ones through etcd's API, as Kubernetes does; see --lease
    Create,
    /// Reads and writes, see --reads
    Mixed,
    /// Only successful compare-and-swaps: each client has its own keys
    Cas,
    /// Read-modify-write transfers between two accounts, see --mode
    Transfer,
    /// YCSB A: half reads, half updates, zipfian
    A,
    /// YCSB B: 95 % reads, 5 % updates, zipfian
    B,
    /// YCSB C: only reads, zipfian
    C,
    /// YCSB D: 95 % reads of the latest keys, 5 % inserts
    D,
    /// YCSB E: 95 % scans of 1 to 100 keys, 5 % inserts, zipfian
    E,
    /// YCSB F: half reads, half read-modify-writes, zipfian
    F,
}

impl Workload {
    pub(super) fn needs_etcd(self) -> bool {
        matches!(self, Self::List | Self::Page | Self::Count | Self::Create)
    }

    /// Returns the workload's name, read percentage and default key distribution.
    pub(super) fn properties(self, reads: u8) -> (&'static str, u8, Distribution) {
        match self {
            Self::Put => ("put", 0, Distribution::Uniform),
            Self::Get => ("get", 100, Distribution::Uniform),
            Self::Scan => ("scan", 100, Distribution::Uniform),
            Self::List => ("list", 100, Distribution::Uniform),
            Self::Page => ("page", 100, Distribution::Uniform),
            Self::Count => ("count", 100, Distribution::Uniform),
            Self::Create => ("create", 0, Distribution::Uniform),
            Self::Mixed => ("mixed", reads, Distribution::Uniform),
            Self::Cas => ("cas", 0, Distribution::Uniform),
            Self::Transfer => ("transfer", 0, Distribution::Uniform),
            Self::A => ("a", 50, Distribution::Zipfian),
            Self::B => ("b", 95, Distribution::Zipfian),
            Self::C => ("c", 100, Distribution::Zipfian),
            Self::D => ("d", 95, Distribution::Latest),
            Self::E => ("e", 95, Distribution::Zipfian),
            Self::F => ("f", 50, Distribution::Zipfian),
        }
    }
}

/// One client, with one operation at a time.
pub(super) struct BenchClient {
    pub(super) target: BenchTarget,
    pub(super) generator: KeyGenerator,
    pub(super) workload: Workload,
    pub(super) reads_percent: u8,
    pub(super) transfer: TransferArgs,
    pub(super) watcher_set: Arc<WatcherSet>,
    /// The keys that only this client swaps, with their values.
    pub(super) owned_pairs: Vec<(Bytes, Option<Bytes>)>,
}

impl BenchClient {
    /// Reads and caches this client's keys, so that each compare-and-swap is a single request.
    pub(super) async fn load_own_keys(
        &mut self,
        numbers: impl Iterator<Item = u64>,
    ) -> Result<(), String> {
        for key in numbers.map(|number| self.generator.space().key(number)) {
            let value = if let BenchTarget::Etcd(client) = &mut self.target {
                client.load_revision(key.clone()).await.map(|()| None)?
            } else {
                self.target.raw()?.get(key.clone()).await.map_err(|e| e.to_string())?
            };
            // Copy the value, because a slice would keep the whole response in memory.
            self.owned_pairs.push((key, value.as_deref().map(Bytes::copy_from_slice)));
        }
        Ok(())
    }

    /// Performs one read. Returns whether it found anything.
    pub(super) async fn read(&mut self) -> Result<bool, String> {
        use Workload::{
            A, B, C, Cas, Count, Create, D, E, F, Get, List, Mixed, Page, Put, Scan, Transfer,
        };
        let key = self.generator.key();
        match self.workload {
            Scan => self.target.scan(key, SCAN_LENGTH).await,
            List => {
                let keys = self.generator.space();
                self.target.etcd()?.list_page(keys.key(0)..keys.key(keys.loaded)).await
            }
            Page => {
                let keys = self.uncached_range();
                self.target.etcd()?.first_page(keys).await
            }
            Count => {
                let keys = self.uncached_range();
                self.target.etcd()?.count(keys).await
            }
            E => self.target.scan(key, self.generator.random_below(SCAN_LENGTH) + 1).await,
            Put | Get | Mixed | Cas | Create | Transfer | A | B | C | D | F => {
                self.target.get(key).await
            }
        }
    }

    /// Performs one write. Returns false if the read of a read-modify-write found nothing.
    pub(super) async fn write(&mut self) -> Result<bool, String> {
        use Workload::{
            A, B, C, Cas, Count, Create, D, E, F, Get, List, Mixed, Page, Put, Scan, Transfer,
        };
        match self.workload {
            Cas => self.swap().await.map(|()| true),
            Transfer => {
                let accounts = self.transfer.draw(&mut self.generator);
                // Boxed to keep the future of other workloads small.
                Box::pin(self.target.transfer(self.transfer.mode, &accounts)).await.map(|()| true)
            }
            D | E | Create => {
                let record = self.generator.space().begin_insert();
                let key = self.generator.space().record_key(record);
                let put = if self.workload == Create {
                    self.create(key).await
                } else {
                    self.put(key).await
                };
                self.generator.space().end_insert(record);
                put.map(|()| true)
            }
            // A read followed by an unconditional write, as in YCSB.
            F => {
                let key = self.generator.key();
                let found = self.target.get(key.clone()).await?;
                self.put(key).await.map(|()| found)
            }
            Put | Get | Scan | List | Page | Count | Mixed | A | B | C => {
                let key = self.generator.key();
                self.put(key).await.map(|()| true)
            }
        }
    }

    async fn put(&mut self, key: Bytes) -> Result<(), String> {
        self.watcher_set.expect_write(&key);
        self.target.put(key, self.generator.value()).await
    }

    async fn create(&mut self, key: Bytes) -> Result<(), String> {
        self.watcher_set.expect_write(&key);
        self.target.etcd()?.create(key, self.generator.value()).await
    }

    /// Returns a range of all keys with a random end, so that no server can reuse an earlier count.
    fn uncached_range(&mut self) -> Range<Bytes> {
        let suffix = self.generator.random_below(usize::MAX).to_string();
        let keys = self.generator.space();
        // The slash sorts after the dot that follows the number in an inserted key.
        let end = [&keys.key(keys.loaded - 1)[..], b"/", suffix.as_bytes()].concat();
        keys.key(0)..end.into()
    }

    async fn swap(&mut self) -> Result<(), String> {
        let (at, value) =
            (self.generator.random_below(self.owned_pairs.len()), self.generator.value());
        let (key, known) = &mut self.owned_pairs[at];
        self.watcher_set.expect_write(key);
        if let BenchTarget::Etcd(client) = &mut self.target {
            let is_swapped = client.swap(key.clone(), value).await?;
            return if is_swapped { Ok(()) } else { Err(UNEXPECTED_VALUE.to_owned()) };
        }
        let expected = known.replace(value.clone());
        match self.target.raw()?.compare_and_swap(key.clone(), expected, value).await {
            Ok(Swap::Swapped) => Ok(()),
            Ok(Swap::Found(found)) => {
                *known = found;
                Err(UNEXPECTED_VALUE.to_owned())
            }
            Err(error) => Err(error.to_string()),
        }
    }
}
