//! Keeps the process-wide state of dialing usable in a forked child.
//!
//! A child inherits its parent's locks, but not the threads that would release them. A fork
//! therefore waits until no thread uses a process-wide table. It also waits for name lookups,
//! because the system resolver has locks of its own.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

/// The longest wait for lookups. A slower one is waiting for a name server, and holds no lock then.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// Not parking_lot's mutex: unlocking that in a child could hand it to a thread of the parent.
static LOOKUPS: Mutex<Lookups> = Mutex::new(Lookups(Vec::new()));

thread_local! {
    static HELD_BY_FORK: Cell<Option<MutexGuard<'static, Lookups>>> = const { Cell::new(None) };
}

/// Delays forks until the guard is dropped. Hold it while a process-wide table is locked.
pub(super) fn delay() -> MutexGuard<'static, Lookups> {
    // A `Once` could be inherited in its running state. Threads that race here register twice.
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if !IS_REGISTERED.load(Ordering::Acquire) {
        // SAFETY: the handlers are safe functions, which the thread that forks may call.
        unsafe { libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child)) };
        IS_REGISTERED.store(true, Ordering::Release);
    }
    lock()
}

fn lock() -> MutexGuard<'static, Lookups> {
    LOOKUPS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The threads that may be inside the system resolver.
pub(super) struct Lookups(Vec<JoinHandle<()>>);

impl Lookups {
    /// Runs `lookup` on a new thread. It must not call [`delay`].
    pub(super) fn spawn(&mut self, lookup: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.join_finished();
        // Not `spawn_blocking`: a runtime waits for those threads when it shuts down.
        self.0.push(thread::Builder::new().name("resolve".to_owned()).spawn(lookup)?);
        Ok(())
    }

    /// The threads are joined because glibc takes a lock of the resolver once more at their exit.
    fn join_finished(&mut self) {
        self.0.extract_if(.., |it| it.is_finished()).for_each(|it| drop(it.join()));
    }

    /// Waits until all threads have exited, or for at most `limit`.
    fn wait(&mut self, limit: Duration) {
        let start = Instant::now();
        while !self.0.iter().all(JoinHandle::is_finished) && start.elapsed() < limit {
            thread::sleep(POLL_INTERVAL);
        }
        self.join_finished();
    }
}

extern "C" fn before_fork() {
    // Fails only in a thread that is exiting.
    let _ = HELD_BY_FORK.try_with(|held| {
        held.set(held.take().or_else(|| {
            let mut lookups = lock();
            lookups.wait(LOOKUP_WAIT);
            Some(lookups)
        }));
    });
}

extern "C" fn in_parent() {
    drop(HELD_BY_FORK.try_with(Cell::take));
}

extern "C" fn in_child() {
    if let Ok(Some(mut lookups)) = HELD_BY_FORK.try_with(Cell::take) {
        // These threads do not exist here, so they can be neither joined nor detached.
        lookups.0.drain(..).for_each(mem::forget);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_fork_waits_for_a_lookup_but_not_forever() {
        let (answer, answered) = mpsc::channel::<()>();
        let mut lookups = Lookups(Vec::new());
        lookups.spawn(move || answered.recv().unwrap()).unwrap();
        lookups.wait(Duration::from_millis(1));
        assert_eq!(lookups.0.len(), 1);

        answer.send(()).unwrap();
        lookups.wait(Duration::MAX);
        assert!(lookups.0.is_empty());
    }
}
