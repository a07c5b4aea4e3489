//! The tokio runtime of a connection, and the objects that depend on it.
//!
//! A forked child has none of the runtime's threads, but shares its sockets with the parent and may
//! have inherited its mutexes locked. The child must therefore neither use nor drop these objects.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, mem, process};

use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::failure::Failure;
use crate::log::Log;

/// The longest wait for the threads of a closed runtime.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until it is closed or its last [`Owned`] is dropped.
pub(crate) struct Runtime {
    tokio: Mutex<Option<runtime::Runtime>>,
    pub(crate) handle: Handle,
    pub(crate) log: Arc<Log>,
    /// Has one receiver for each running call.
    is_closing: watch::Sender<bool>,
}

impl Runtime {
    pub(crate) fn start() -> io::Result<Arc<Self>> {
        let log = Arc::<Log>::default();
        let thread_log = Arc::clone(&log);
        let mut builder = runtime::Builder::new_multi_thread();
        builder.on_thread_start(move || thread_log.attach());
        // One worker handles more requests than an interpreter can make.
        let tokio = builder.worker_threads(1).thread_name("quorate").enable_all().build()?;
        let (handle, is_closing) = (tokio.handle().clone(), watch::Sender::new(false));
        Ok(Arc::new(Self { handle, tokio: Mutex::new(Some(tokio)), log, is_closing }))
    }

    pub(crate) fn check_open(&self) -> Result<(), Failure> {
        if *self.is_closing.borrow() { Err(Failure::closed()) } else { Ok(()) }
    }

    /// Runs `call` until it ends, is aborted, or [all calls are cancelled](Self::cancel_calls).
    pub(crate) fn spawn(&self, call: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let mut is_closing = self.is_closing.subscribe();
        let task = self.handle.spawn(async move {
            tokio::select! {
                biased;
                _ = is_closing.wait_for(|it| *it) => {}
                () = call => {}
            }
        });
        task.abort_handle()
    }

    /// Cancels all calls and rejects new ones. The future is ready once they have been dropped.
    pub(crate) fn cancel_calls(&self) -> impl Future<Output = ()> + use<> {
        let is_closing = self.is_closing.clone();
        is_closing.send_replace(true);
        async move { is_closing.closed().await }
    }

    /// Shuts the runtime down, and blocks until its threads exit or [`CLOSE_TIMEOUT`] expires.
    /// Otherwise a worker could close a file descriptor that the application has since reused.
    pub(crate) fn close(&self) {
        let Some(tokio) = lock(&self.tokio).take() else { return };
        // Tokio forbids waiting inside a runtime.
        let may_wait = Handle::try_current().is_err();
        tokio.shutdown_timeout(if may_wait { CLOSE_TIMEOUT } else { Duration::ZERO });
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.close();
    }
}

/// A value with its runtime, which only the process that created it can reach.
pub(crate) struct Owned<T> {
    parts: Option<(T, Arc<Runtime>)>,
    pid: u32,
}

impl<T> Owned<T> {
    pub(crate) fn new(value: T, runtime: &Arc<Runtime>) -> Self {
        Self { parts: Some((value, Arc::clone(runtime))), pid: process::id() }
    }

    /// Fails in a forked child.
    pub(crate) fn get(&self) -> Result<&(T, Arc<Runtime>), Failure> {
        self.parts.as_ref().filter(|_| self.pid == process::id()).ok_or_else(Failure::forked)
    }

    /// Like [`Self::get`], but also fails if the runtime is closed.
    pub(crate) fn open(&self) -> Result<&(T, Arc<Runtime>), Failure> {
        let parts = self.get()?;
        parts.1.check_open().map(|()| parts)
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.pid != process::id() {
            mem::forget(self.parts.take());
        }
    }
}

/// Locks a mutex of the standard library. Unlike parking_lot's, it has no process-wide state that a
/// fork could leave locked.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
