//! A wall clock of its own for some processes: ahead of the machine's, and corrected while they run.
//!
//! A small library that is loaded into the process answers for the system's `clock_gettime`, and adds to
//! the wall clock what a file says at the moment. A suspension also moves the clock that counts
//! from the boot; all others stay as they are.

use std::fs;
use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{TestProcess, preload};

/// What is loaded. The file holds seconds ahead and seconds suspended, in the machine's own order of bytes.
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

/// See the module.
pub struct WallClock {
    library: PathBuf,
    ahead: PathBuf,
}

impl WallClock {
    /// A clock that is right, for the processes that are given it.
    ///
    /// # Errors
    /// There is no C compiler, or this system loads no such library.
    pub fn new(home: &Path) -> io::Result<WallClock> {
        let library = preload::build(home, "wall", SOURCE)?;
        let clock = WallClock { library, ahead: home.join("ahead") };
        fs::write(&clock.ahead, [0; 16])?;
        Ok(clock)
    }

    /// From now on, it is ahead of the machine's by so many whole seconds.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_ahead(&self, by: Duration) -> io::Result<()> {
        self.set(0, by)
    }

    /// Its processes, which are paused, find that their machine was suspended for so long.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_suspended(&self, time: Duration) -> io::Result<()> {
        self.set(8, time)
    }

    fn set(&self, offset: u64, by: Duration) -> io::Result<()> {
        use std::os::unix::fs::FileExt as _;
        let seconds = i64::try_from(by.as_secs()).map_err(Error::other)?;
        // In its place, since the processes have it mapped.
        let file = fs::OpenOptions::new().write(true).open(&self.ahead)?;
        file.write_all_at(&seconds.to_ne_bytes(), offset)
    }

    /// A process has this clock from its next start on.
    pub fn give(&self, node: &mut TestProcess) {
        node.set_variable("LD_PRELOAD", &self.library);
        node.set_variable("WALL_CLOCK_AHEAD", &self.ahead);
    }
}
