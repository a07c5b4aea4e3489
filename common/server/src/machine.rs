//! The memory, cores and file descriptors that this process may use.
//!
//! Memory limits of control groups (versions 1 and 2) count, including those of parent groups. The
//! groups are expected under `/sys/fs/cgroup`, where systemd and container runtimes mount them.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// The resources of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// Physical memory in MiB.
    pub memory_mib: u64,
    /// The lowest memory limit of the process's control groups in MiB, if there is one.
    pub cgroup_mib: Option<u64>,
    /// Number of cores, within the CPU quota of the control group.
    pub cores: u64,
    /// The hard limit on open files.
    pub descriptors: u64,
}

impl Machine {
    /// Returns the resources of this process, as they were at the first call.
    pub fn current() -> Self {
        static CURRENT: LazyLock<Machine> = LazyLock::new(|| {
            let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
            let limit = cgroup_limit(&groups, Path::new("/sys/fs/cgroup"));
            Machine {
                memory_mib: physical_bytes() >> 20,
                cgroup_mib: limit.map(|bytes| bytes >> 20),
                cores: std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64),
                descriptors: crate::listen::max_descriptors(),
            }
        });
        *CURRENT
    }

    /// Returns the factor by which background work may run faster than on a small machine: one for
    /// every four cores, from 1 to 16. Its share of the CPU is then the same on any machine.
    pub fn scale(&self) -> u64 {
        (self.cores / 4).clamp(1, 16)
    }

    /// Returns how many threads of placement or of a gateway can serve at once: half of the cores.
    /// They use the CPU only as clients need them, so the store keeps the rest.
    pub fn server_threads(&self) -> usize {
        self.cores as usize / 2
    }

    /// Returns the memory in MiB that Quorate uses unless it is configured: a quarter of physical
    /// memory, because the machine may be shared, and at most half of a control group's limit,
    /// which also has to hold the page cache.
    pub fn default_memory_mib(&self) -> u64 {
        (self.memory_mib / 4).min(self.cgroup_mib.unwrap_or(u64::MAX) / 2)
    }
}

/// Returns the size of physical memory, or 0 if it is unknown.
fn physical_bytes() -> u64 {
    // SAFETY: the call accesses no memory.
    let pages = u64::try_from(unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) }).unwrap_or(0);
    pages.saturating_mul(rustix::param::page_size() as u64)
}

/// Returns the lowest memory limit in bytes of the groups listed in `groups`, the text of
/// `/proc/self/cgroup`, and of their parents.
fn cgroup_limit(groups: &str, root: &Path) -> Option<u64> {
    let limit = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (mount, names): (_, &[&str]) = if controllers.is_empty() {
            (root.to_owned(), &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|name| name == "memory") {
            (root.join("memory"), &["memory.limit_in_bytes", "memory.stat"])
        } else {
            return None;
        };
        // In a container the path may not exist, and the mount's root is the process's own group.
        let dirs = Path::new(path.trim_start_matches('/')).ancestors().map(|dir| mount.join(dir));
        let files = dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name)));
        files.filter_map(|file| parse_limit(&fs::read_to_string(file).ok()?)).min()
    };
    groups.lines().filter_map(limit).min()
}

/// Parses a file with a limit, or a `memory.stat` of version 1. In a container, only the latter
/// shows the limits of parent groups. Version 2 writes `max` for no limit, version 1 a huge number.
fn parse_limit(text: &str) -> Option<u64> {
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    inherited.unwrap_or(text).trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        cgroup_limit(groups, root.path())
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_applies() {
        let v2 = "0::/a/b\n";
        assert_eq!(limit(v2, &[("a/b/memory.max", "max"), ("c/memory.max", "1")]), None);
        assert_eq!(limit(v2, &[("a/b/memory.max", "9"), ("a/memory.max", "7")]), Some(7));
        assert_eq!(limit(v2, &[("a/b/memory.max", "9"), ("a/b/memory.high", "8")]), Some(8));
        let v1 = "5:cpu:/c\n4:blkio,memory:/docker/a\n0::/\n";
        assert_eq!(limit(v1, &[("memory/docker/a/memory.limit_in_bytes", "5")]), Some(5));
        assert_eq!(limit(v1, &[("memory/memory.limit_in_bytes", "6")]), Some(6), "a container");
        assert_eq!(limit(v1, &[("memory/c/memory.limit_in_bytes", "6")]), None);
        let stat = ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 4\ntotal_rss 2");
        assert_eq!(limit(v1, &[("memory/memory.limit_in_bytes", "6"), stat]), Some(4));
    }

    #[test]
    fn the_default_leaves_room_for_the_page_cache() {
        let default = |cgroup_mib| {
            Machine { memory_mib: 16_000, cgroup_mib, ..Machine::current() }.default_memory_mib()
        };
        assert_eq!([None, Some(1 << 43), Some(2_000)].map(default), [4_000, 4_000, 1_000]);
        assert!(Machine::current().memory_mib > 0);
    }
}
