//! Makes fsync slow, hang or fail in a process that otherwise keeps running.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{TestProcess, preload};

/// Source of the preloaded library: fsync blocks, fails or takes 400 ms longer while the matching
/// marker file exists.
const SOURCE: &str = r#"
#include <errno.h>
#include <stdlib.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int has_in_path(int file, const char *part) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, part);
}

static int is_compaction_output(int file) {
    char thread[17] = "";
    prctl(PR_GET_NAME, thread);
    return strncmp(thread, "rocksdb:low", 11) == 0 && has_in_path(file, ".sst");
}

static int fails_once(long call, int file) {
    char marker[4096];
    const char *name = call == SYS_fsync ? "fsync" : "fdatasync";
    snprintf(marker, sizeof marker, "%s.%s", getenv("DISK_STUCK"), name);
    return has_in_path(file, "MANIFEST") && unlink(marker) == 0;
}

static void throttle(int file) {
    static off_t synced[4096];
    struct stat now;
    if (file >= 4096 || fstat(file, &now) != 0) return;
    off_t added = now.st_size - synced[file];
    synced[file] = now.st_size;
    if (added > 0 && access(getenv("DISK_THROTTLED"), F_OK) == 0) usleep(added);
}

static int sync_with_faults(long call, int file) {
    while (access(getenv("DISK_STUCK"), F_OK) == 0) usleep(10000);
    while (access(getenv("COMPACTIONS_STUCK"), F_OK) == 0 && is_compaction_output(file))
        usleep(10000);
    if (access(getenv("DISK_SLOW"), F_OK) == 0) usleep(400000);
    throttle(file);
    if (access(getenv("DISK_FAILS"), F_OK) == 0 || fails_once(call, file)) {
        errno = EIO;
        return -1;
    }
    return syscall(call, file);
}

int fsync(int file) { return sync_with_faults(SYS_fsync, file); }
int fdatasync(int file) { return sync_with_faults(SYS_fdatasync, file); }
"#;

/// Controls the fsync faults of one process. Holds the path of the marker file that blocks fsync;
/// the other markers add an extension to it.
pub struct StuckDisk(PathBuf);

impl StuckDisk {
    /// Preloads the library into `node` from its next start, with no fault active.
    ///
    /// # Errors
    /// If there is no C compiler or no `LD_PRELOAD` support.
    pub fn install(node: &mut TestProcess, home: &Path) -> io::Result<Self> {
        let name = format!("{}-stuck", node.name);
        let marker = home.join(&name);
        node.preload(&preload::build(home, &name, SOURCE)?);
        node.set_variable("DISK_STUCK", &marker);
        node.set_variable("DISK_FAILS", marker.with_extension("fails"));
        node.set_variable("DISK_SLOW", marker.with_extension("slow"));
        node.set_variable("DISK_THROTTLED", marker.with_extension("throttled"));
        node.set_variable("COMPACTIONS_STUCK", marker.with_extension("compactions"));
        Ok(Self(marker))
    }

    /// Sets whether fsync fails with `EIO`.
    ///
    /// # Errors
    /// If the marker file cannot be created or removed.
    pub fn set_failing(&self, fails: bool) -> io::Result<()> {
        let marker = self.0.with_extension("fails");
        if fails { fs::write(marker, "") } else { fs::remove_file(marker) }
    }

    /// Makes the next call of `fsync` or `fdatasync`, as named, on a MANIFEST fail with `EIO`.
    ///
    /// # Errors
    /// If the marker file cannot be created.
    pub fn fail_next_manifest_sync(&self, call: &str) -> io::Result<()> {
        fs::write(self.0.with_extension(call), "")
    }

    /// Sets whether every fsync takes 400 ms longer.
    ///
    /// # Errors
    /// If the marker file cannot be created or removed.
    pub fn set_slow(&self, slow: bool) -> io::Result<()> {
        let marker = self.0.with_extension("slow");
        if slow { fs::write(marker, "") } else { fs::remove_file(marker) }
    }

    /// Makes every later fsync write its file's new bytes at 1 MB/s.
    ///
    /// # Errors
    /// If the marker file cannot be created.
    pub fn throttle(&self) -> io::Result<()> {
        fs::write(self.0.with_extension("throttled"), "")
    }

    /// Sets whether fsync blocks for the output of compactions. Flushes and the WAL are unaffected.
    ///
    /// # Errors
    /// If the marker file cannot be created or removed.
    pub fn set_compactions_stuck(&self, stuck: bool) -> io::Result<()> {
        let marker = self.0.with_extension("compactions");
        if stuck { fs::write(marker, "") } else { fs::remove_file(marker) }
    }

    /// Sets whether fsync blocks.
    ///
    /// # Errors
    /// If the marker file cannot be created or removed.
    pub fn set_stuck(&self, stuck: bool) -> io::Result<()> {
        if stuck { fs::write(&self.0, "") } else { fs::remove_file(&self.0) }
    }
}
