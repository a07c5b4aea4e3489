//! Gives servers the threads of a large machine.
//!
//! An `LD_PRELOAD` library reports more cores than there are, and hides any CPU quota. The threads
//! still share the real cores, but the kernel interleaves them at arbitrary points.

use std::io;
use std::path::Path;

use super::{TestProcess, preload};

/// The variable that applies this to every server that a test starts.
const VARIABLE: &str = "QUORATE_CORES";

const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdarg.h>
#include <string.h>

int sched_getaffinity(pid_t process, size_t size, cpu_set_t *set) {
    CPU_ZERO_S(size, set);
    for (int core = 0; core < CORES; core++) CPU_SET_S(core, size, set);
    return 0;
}

int open64(const char *path, int flags, ...) {
    static int (*system_open)(const char *, int, ...);
    if (!system_open) *(void **)&system_open = dlsym(RTLD_NEXT, "open64");
    if (strstr(path, "/cpu.max") || strstr(path, "/cpu.cfs_quota_us")) {
        errno = ENOENT;
        return -1;
    }
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);
    return system_open(path, flags, mode);
}
"#;

/// Makes `process` see this many cores from its next start. The library is kept in `home`.
///
/// # Errors
/// If there is no C compiler or no `LD_PRELOAD` support.
pub fn show_cores(process: &mut TestProcess, home: &Path, cores: u32) -> io::Result<()> {
    let name = format!("cores-{cores}");
    let built = home.join(format!("{name}.so"));
    // Processes that have loaded it would crash if it were written again.
    if !built.exists() {
        preload::build(home, &name, &format!("#define CORES {cores}\n{SOURCE}"))?;
    }
    process.preload(&built);
    Ok(())
}

/// Applies [`VARIABLE`] to `process`, if it is set.
pub(super) fn show_requested_cores(process: &mut TestProcess, home: &Path) {
    let Some(cores) = std::env::var(VARIABLE).ok().filter(|it| !it.is_empty()) else { return };
    let cores = cores.parse().unwrap_or_else(|_| panic!("{VARIABLE} must be a number"));
    show_cores(process, home, cores).unwrap_or_else(|error| panic!("{VARIABLE}: {error}"));
}
