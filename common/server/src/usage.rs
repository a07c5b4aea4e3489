//! The CPU and memory usage of this process, as reported by the OS.

use std::time::Duration;

/// Returns the CPU time used since the start, or zero if the OS does not report it.
pub fn processor_time() -> Duration {
    // SAFETY: rusage is a plain structure of integers, valid when zeroed.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the structure lives through the call.
    if unsafe { libc::getrusage(libc::RUSAGE_SELF, &mut usage) } != 0 {
        return Duration::ZERO;
    }
    let time = |time: libc::timeval| {
        Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64)
    };
    time(usage.ru_utime) + time(usage.ru_stime)
}

/// Returns the resident memory in bytes, or `None` on systems other than Linux.
pub fn resident_bytes() -> Option<u64> {
    let pages = std::fs::read_to_string("/proc/self/statm").ok()?;
    let page_bytes = rustix::param::page_size() as u64;
    Some(pages.split_whitespace().nth(1)?.parse::<u64>().ok()? * page_bytes)
}
