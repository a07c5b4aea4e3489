//! Wakes the threads and event loops that wait for a source, without the GIL.

use std::io::{self, Read as _, Write as _};
use std::mem;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};
use std::task::Wake;
use std::time::Duration;

use pyo3::prelude::*;

use crate::runtime::lock;

/// The waker of one source.
#[derive(Default)]
pub(crate) struct Wakeup {
    state: Mutex<State>,
    threads: Condvar,
}

#[derive(Default)]
struct State {
    /// True if another poll may make progress.
    is_woken: bool,
    loops: Vec<(Arc<Mailbox>, usize)>,
}

impl Wakeup {
    pub(crate) fn reset(&self) {
        lock(&self.state).is_woken = false;
    }

    pub(crate) fn wait(&self, timeout: Duration) {
        drop(self.threads.wait_timeout_while(lock(&self.state), timeout, |it| !it.is_woken));
    }

    pub(crate) fn subscribe(&self, Notifier(mailbox): &Notifier, token: usize) {
        let mut state = lock(&self.state);
        if state.is_woken {
            mailbox.push(token);
        } else if !state.loops.iter().any(|(known, _)| Arc::ptr_eq(known, mailbox)) {
            state.loops.push((Arc::clone(mailbox), token));
        }
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let old = mem::replace(&mut *lock(&self.state), State { is_woken: true, loops: vec![] });
        self.threads.notify_all();
        old.loops.into_iter().for_each(|(mailbox, token)| mailbox.push(token));
    }
}

/// A file descriptor for an event loop, which is readable while woken sources are queued.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Notifier(Arc<Mailbox>);

/// The socket holds one byte if there are tokens, and otherwise none, so it never blocks.
struct Mailbox {
    tokens: Mutex<Vec<usize>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        Ok(Self(Arc::new(Mailbox { tokens: Mutex::default(), reader, writer })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    /// Removes and returns the tokens of the woken sources.
    fn drain(&self) -> io::Result<Vec<usize>> {
        let mut tokens = lock(&self.0.tokens);
        if !tokens.is_empty() {
            (&self.0.reader).read_exact(&mut [0])?;
        }
        Ok(mem::take(&mut tokens))
    }
}

impl Mailbox {
    fn push(&self, token: usize) {
        let mut tokens = lock(&self.tokens);
        if tokens.is_empty() {
            (&self.writer).write_all(&[0]).expect("an open, empty socket accepts a byte");
        }
        tokens.push(token);
    }
}
