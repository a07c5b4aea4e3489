//! Threads for what can wait: reading and writing snapshots, backups and restores.
//!
//! Such work is done on a thread of its own, below the priority of those that serve. On a machine
//! whose cores are all busy it gets what is left over.

use tokio::sync::oneshot;

/// How much a background thread yields to others (`nice`): about a tenth of an equal share.
#[cfg(target_os = "linux")]
const NICENESS: libc::c_int = 10;
/// However nice, a thread may finish its time slice, unless the one that wakes has a shorter one. So it asks
/// for a long one, which kernels before 6.12 ignore.
#[cfg(target_os = "linux")]
const SLICE_NS: u64 = 10_000_000;

/// Runs `work` on a thread of its own; its result comes through the channel, which is closed where
/// the thread cannot be started or panics.
pub fn spawn<R: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> R + Send + 'static,
) -> oneshot::Receiver<R> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        yield_to_others();
        // Nobody listens any more where the node is going down.
        let _ = done.send(work());
    });
    if let Err(error) = thread {
        tracing::warn!(%error, thread = name, "could not start a background thread");
    }
    result
}

/// Makes the calling thread a background thread, and those that it starts from now on. Only on Linux, where a
/// priority belongs to a thread.
pub fn yield_to_others() {
    #[cfg(target_os = "linux")]
    // SAFETY: 0 means the calling thread; the attributes are plain numbers, and outlive the call.
    unsafe {
        let nice = libc::getpriority(libc::PRIO_PROCESS, 0).max(NICENESS);
        if libc::setpriority(libc::PRIO_PROCESS, 0, nice) != 0 {
            tracing::debug!("a background thread runs at normal priority");
        }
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
