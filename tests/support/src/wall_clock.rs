//! A fake wall clock for selected processes, adjustable while they run.
//!
//! An `LD_PRELOAD` library overrides `clock_gettime` and adds an offset from a memory-mapped file
//! to `CLOCK_REALTIME`. A simulated suspend also advances `CLOCK_BOOTTIME`. Other clocks are
//! unchanged.

use std::fs;
use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{TestProcess, preload};

/// C source of the library. The offset file holds two native-endian `i64` values, in seconds: the
/// wall clock's offset and the duration of the simulated suspend.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

static const volatile long long *ahead;

__attribute__((constructor)) static void map(void) {
    const char *path = getenv("WALL_CLOCK_AHEAD");
    int file = path ? open(path, O_RDONLY) : -1;
    void *mapped = file < 0 ? MAP_FAILED : mmap(0, 16, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    ahead = mapped;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*system_clock)(clockid_t, struct timespec *);
    if (!system_clock) *(void **)&system_clock = dlsym(RTLD_NEXT, "clock_gettime");
    int failed = system_clock(clock, time);
    if (!failed && clock == CLOCK_REALTIME && ahead) time->tv_sec += ahead[0] + ahead[1];
    if (!failed && clock == CLOCK_BOOTTIME && ahead) time->tv_sec += ahead[1];
    return failed;
}
"#;

/// Controls the wall clock of the processes that preload it.
pub struct WallClock {
    library: PathBuf,
    offset_file: PathBuf,
}

impl WallClock {
    /// Builds the library, with an offset of zero.
    ///
    /// # Errors
    /// If there is no C compiler or no `LD_PRELOAD` support.
    pub fn new(home: &Path) -> io::Result<WallClock> {
        // Each clock has its own files, so that a test can use several.
        let home = &tempfile::Builder::new().prefix("clock-").tempdir_in(home)?.keep();
        let library = preload::build(home, "wall", SOURCE)?;
        let clock = WallClock { library, offset_file: home.join("ahead") };
        fs::write(&clock.offset_file, [0; 16])?;
        Ok(clock)
    }

    /// Sets the clock ahead of the system clock by `by`, in whole seconds.
    ///
    /// # Errors
    /// If the offset file cannot be written.
    pub fn set_ahead(&self, by: Duration) -> io::Result<()> {
        self.shift(i64::try_from(by.as_secs()).map_err(Error::other)?)
    }

    /// Sets the clock ahead of the system clock by `seconds`, or behind it if that is negative.
    ///
    /// # Errors
    /// If the offset file cannot be written.
    pub fn shift(&self, seconds: i64) -> io::Result<()> {
        self.set(0, seconds)
    }

    /// Makes paused processes observe a system suspend of duration `time`.
    ///
    /// # Errors
    /// If the offset file cannot be written.
    pub fn set_suspended(&self, time: Duration) -> io::Result<()> {
        self.set(8, i64::try_from(time.as_secs()).map_err(Error::other)?)
    }

    fn set(&self, offset: u64, seconds: i64) -> io::Result<()> {
        use std::os::unix::fs::FileExt as _;
        // Write in place, because the processes have the file mapped.
        let file = fs::OpenOptions::new().write(true).open(&self.offset_file)?;
        file.write_all_at(&seconds.to_ne_bytes(), offset)
    }

    /// Makes a command use this clock.
    pub fn apply_to(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library).env("WALL_CLOCK_AHEAD", &self.offset_file);
    }

    /// Makes a process use this clock from its next start.
    pub fn install(&self, node: &mut TestProcess) {
        node.preload(&self.library);
        node.set_variable("WALL_CLOCK_AHEAD", &self.offset_file);
    }
}
