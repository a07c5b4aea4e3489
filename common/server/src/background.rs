//! Low-priority threads for snapshot IO, backups and restores.
//!
//! Each such task runs on its own thread, at a lower priority than the threads that serve requests.
//! If all cores are busy, the task gets only a small share of the CPU time.

use tokio::sync::oneshot;

/// The `nice` value of a background thread: about a tenth of a normal thread's CPU share.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;
/// Time slice of a background thread. A waking thread preempts a running one only if its own slice
/// is shorter, regardless of `nice` values, so this slice is long. Kernels before 6.12 ignore it.
#[cfg(target_os = "linux")]
const SLICE_NS: u64 = 10_000_000;

/// Runs `work` on a new background thread and returns a channel for its result. The channel is
/// closed if the thread cannot be started or panics.
pub fn spawn<R: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> R + Send + 'static,
) -> oneshot::Receiver<R> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        lower_priority();
        // The receiver is gone if the node is shutting down.
        let _ = done.send(work());
    });
    if let Err(error) = thread {
        tracing::warn!(%error, thread = name, "could not start a background thread");
    }
    result
}

/// Lowers the priority of the calling thread and of threads that it starts later. Has an effect
/// only on Linux, where priorities are per thread.
pub fn lower_priority() {
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{getpriority_process, setpriority_process};

        let nice = getpriority_process(None).map_or(NICENESS, |nice| nice.max(NICENESS));
        if setpriority_process(None, nice).is_err() {
            tracing::debug!("could not lower the priority of a background thread");
        }
        set_time_slice(nice);
    }
}

/// Gives the calling thread a time slice of [`SLICE_NS`]. The call also sets its `nice` value.
#[cfg(target_os = "linux")]
fn set_time_slice(nice: i32) {
    // SAFETY: 0 means the calling thread; the attributes are plain numbers, and outlive the call.
    unsafe {
        let attributes = libc::sched_attr {
            size: size_of::<libc::sched_attr>() as u32,
            sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
            sched_nice: nice,
            sched_runtime: SLICE_NS,
            ..std::mem::zeroed()
        };
        libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
    }
}
