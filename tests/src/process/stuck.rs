//! A disk whose syncs do not return, or fail, while everything else in its process goes on.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{TestProcess, preload};

/// What is loaded: syncs wait for as long as one file exists, and fail while another does.
const SOURCE: &str = r#"
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int once_free(long call, int file) {
    while (access(getenv("DISK_STUCK"), F_OK) == 0) usleep(10000);
    if (access(getenv("DISK_FAILS"), F_OK) == 0) {
        errno = EIO;
        return -1;
    }
    return syscall(call, file);
}

int fsync(int file) { return once_free(SYS_fsync, file); }
int fdatasync(int file) { return once_free(SYS_fdatasync, file); }
"#;

/// See the module.
pub struct StuckDisk(PathBuf);

impl StuckDisk {
    /// The disk of that process from its next start on. It works so far.
    ///
    /// # Errors
    /// There is no C compiler, or this system loads no such library.
    pub fn of(node: &mut TestProcess, home: &Path) -> io::Result<Self> {
        let name = format!("{}-stuck", node.name);
        let mark = home.join(&name);
        node.set_variable("LD_PRELOAD", preload::build(home, &name, SOURCE)?);
        node.set_variable("DISK_STUCK", &mark);
        node.set_variable("DISK_FAILS", mark.with_extension("fails"));
        Ok(Self(mark))
    }

    /// Lets syncs fail with an IO error, or succeed again.
    ///
    /// # Errors
    /// As [`StuckDisk::set_stuck`].
    pub fn set_failing(&self, fails: bool) -> io::Result<()> {
        let mark = self.0.with_extension("fails");
        if fails { fs::write(mark, "") } else { fs::remove_file(mark) }
    }

    /// Holds syncs up, or lets them go on.
    ///
    /// # Errors
    /// The file that says so cannot be made or removed.
    pub fn set_stuck(&self, stuck: bool) -> io::Result<()> {
        if stuck { fs::write(&self.0, "") } else { fs::remove_file(&self.0) }
    }
}
