//! Derives the sizes of a store's caches, memtables and queues from one amount of memory, and its
//! concurrency and rates from that and the number of cores.
//!
//! Memtables and queues get fixed shares, up to the sizes beyond which they gain little. The caches
//! get the rest. See `docs/design/engine.md#memory`.

use quorate_server::machine::Machine;
use quorate_server::ranges::TEBIBYTE_MIB;

use super::{MIN_RESPONSE_BYTES, StoreConfig, StoreLimitsConfig};

/// The smallest amount of memory for which a store can be sized, in MiB.
pub const MIN_MEMORY_MIB: u64 = 256;

/// The settings that [`StoreConfig::for_memory`] derives.
pub const DERIVED: &[&str] = &[
    "engine.background_jobs",
    "engine.block_cache_mib",
    "engine.memtable_mib",
    "engine.open_files",
    "engine.wal_mib",
    "limits.answer_bytes",
    "limits.concurrent_disk_reads",
    "limits.concurrent_scans",
    "limits.write_bytes",
    "raft.truncate_bytes",
    "raft_mailbox_mib",
    "snapshot.receive_mib_per_sec",
    "snapshot.receiving",
    "snapshot.send_mib_per_sec",
    "snapshot.sending",
];

/// MiB for the program, its threads and connections, and a few thousand regions.
const BASE_MIB: u64 = 64;
const MIN_CACHE_MIB: u64 = 8;

impl StoreConfig {
    /// Returns the default settings of a store that may use `memory_mib` of memory on `machine`. A
    /// smaller amount is raised to [`MIN_MEMORY_MIB`].
    pub fn for_memory(memory_mib: u64, machine: &Machine) -> Self {
        let memory = memory_mib.clamp(MIN_MEMORY_MIB, TEBIBYTE_MIB);
        let mut config = Self::default();

        // Larger memtables cause fewer compactions, but a restart has more WAL to replay.
        let memtables = (memory / 10).min((memory / 64).clamp(128, 1_024));
        config.engine.memtable_mib = memtables;
        config.engine.wal_mib = memtables * 4 / 3;
        // Raft log entries that are truncated before a flush never reach an SST file. A worker's
        // logs together keep 32 times this size, which is 3% of the memtables.
        config.raft.truncate_bytes = (memtables << 10).max(64 << 10);

        // With three jobs, level 0 need not wait for a long compaction of another level.
        let jobs = (machine.cores / 2).min(memory / 128).clamp(3, 16);
        config.engine.background_jobs = jobs as u32;
        config.engine.open_files = memory.min(machine.descriptors / 4).clamp(2_048, 65_536) as u32;

        let (writes, mailbox) = ((memory / 16).min(256), (memory / 32).min(64));
        config.limits.write_bytes = writes << 20;
        let answers = writes.max((memory / 64).min(2_048));
        config.limits.answer_bytes = (answers << 20).max(MIN_RESPONSE_BYTES);
        config.raft_mailbox_mib = mailbox;

        // Readers wait for the disk, so there are many more than cores. Each may find a value of
        // 8 MiB before it has reserved that much, so together they hold at most a sixteenth of the
        // memory beyond their reservations.
        let readers = (16 * machine.cores).min(memory / 128).clamp(8, 512);
        config.limits.concurrent_disk_reads = readers as usize;
        config.limits.concurrent_scans = machine.cores.min(memory / 512).clamp(4, 128) as usize;

        let transfers = machine.scale().min(memory / 512).clamp(2, 8) as usize;
        config.snapshot.sending = transfers;
        config.snapshot.receiving = transfers;
        config.snapshot.send_mib_per_sec *= machine.scale();
        config.snapshot.receive_mib_per_sec *= machine.scale();

        // Memtables that wait for a flush take up to twice `memtable_mib` on top of the active
        // ones. A write is in memory three times: as a request, as a log entry and in a write
        // batch. Each Raft worker has two queues.
        let workers = (machine.cores / 4).max(1);
        let reserved = BASE_MIB
            + memtables * 3
            + 3 * writes
            + (config.limits.answer_bytes >> 20)
            + 2 * mailbox * workers;
        // A fifth is left for change feeds and readers, which take up to a sixteenth each, and for
        // fragmentation.
        let caches = (memory / 5 * 4).saturating_sub(reserved);
        // Size the block cache so that it and its row cache (`RocksOptions::row_cache_bytes`) add
        // up to `caches`.
        let blocks = (caches * 2 / 3).max(caches.saturating_sub(128) * 16 / 17);
        config.engine.block_cache_mib = blocks.max(MIN_CACHE_MIB);
        config
    }
}

impl StoreLimitsConfig {
    /// Returns the memory for the indexes of all change feeds.
    pub(crate) fn feed_index_bytes(&self) -> usize {
        self.answer_bytes as usize / 2
    }

    /// Returns the memory for the changes that gRPC change feeds have read ahead of their clients.
    pub(crate) fn feed_read_ahead_bytes(&self) -> usize {
        self.answer_bytes as usize / 2
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::RocksOptions;

    use super::*;
    use crate::config::RANGES;

    fn machine(cores: u64, descriptors: u64) -> Machine {
        Machine { memory_mib: 0, cgroup_mib: None, cores, descriptors }
    }

    #[test]
    fn any_amount_of_memory_gives_valid_settings_that_fit() {
        for memory in [0, 256, 300, 1_024, 6_000, 100_000, u64::MAX] {
            for cores in [1, 8, 256] {
                let config = StoreConfig::for_memory(memory, &machine(cores, u64::MAX));
                assert_eq!(config.check(), Ok(()));
                let (engine, limits) = (&config.engine, &config.limits);
                let rows = RocksOptions::row_cache_bytes(engine.options().block_cache_bytes);
                let used = engine.block_cache_mib
                    + (rows as u64 >> 20)
                    + engine.memtable_mib * 3
                    + ((limits.feed_index_bytes() + limits.feed_read_ahead_bytes()) as u64 >> 20)
                    + ((limits.write_bytes + limits.answer_bytes) >> 20);
                assert!(BASE_MIB + used <= memory.max(MIN_MEMORY_MIB), "{memory} MiB: {config:?}");
            }
        }
    }

    #[test]
    fn exactly_the_listed_settings_are_derived() {
        let (sized, fixed) =
            (StoreConfig::for_memory(1_000, &machine(16, 1 << 20)), StoreConfig::default());
        let large = StoreConfig::for_memory(64_000, &machine(16, 1 << 20));
        let mut changed: Vec<_> = RANGES
            .iter()
            .filter(|range| [&sized, &large].map(range.get) != [(range.get)(&fixed); 2])
            .map(|range| range.key)
            .collect();
        changed.sort_unstable();
        assert_eq!(changed, DERIVED);
    }

    #[test]
    fn readers_and_copies_grow_with_the_machine() {
        let derived = |memory_mib, cores| {
            let StoreConfig { limits, snapshot, .. } =
                StoreConfig::for_memory(memory_mib, &machine(cores, u64::MAX));
            let rate = snapshot.receive_mib_per_sec as usize;
            [limits.concurrent_disk_reads, limits.concurrent_scans, snapshot.receiving, rate]
        };
        assert_eq!(derived(512, 2), [8, 4, 2, 32]);
        assert_eq!(derived(32_768, 32), [256, 32, 8, 256]);
        assert_eq!(derived(512, 32), [8, 4, 2, 256], "each reader needs memory");
    }

    #[test]
    fn open_files_leave_room_for_connections() {
        let files = |limit| StoreConfig::for_memory(32_000, &machine(8, limit)).engine.open_files;
        assert_eq!([8_192, 65_536, 1 << 20].map(files), [2_048, 16_384, 32_000]);
    }
}
