//! The results of a call or a stream, which Python polls.
//!
//! A call runs as a task, so that it continues while the interpreter is busy. A stream is polled by
//! its consumer, so that a cancelled wait takes no item and its position is exact.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake as _, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::failure::Failure;
use crate::runtime::{Owned, Runtime, lock};
use crate::value::Value;
use crate::wakeup::{Notifier, Wakeup};

pub(crate) type Outcome = Result<Value, Failure>;

/// A call or a stream.
pub(crate) trait Producer: Send {
    /// Polls for the next result. A stream ends with [`Value::None`].
    fn poll(&mut self, runtime: &Runtime, context: &mut Context<'_>) -> Poll<Outcome>;

    /// Returns the position from which the stream can be resumed, if it has one.
    fn position(&self) -> Option<String> {
        None
    }
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Source(Owned<Shared>);

struct Shared {
    producer: Mutex<Box<dyn Producer>>,
    wakeup: Arc<Wakeup>,
}

#[pymethods]
impl Source {
    /// Returns or raises the next result, or returns `...` if it is not ready.
    fn poll(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let (Shared { producer, wakeup }, runtime) = self.0.get()?;
        wakeup.reset();
        let waker = Waker::from(Arc::clone(wakeup));
        let polled = lock(producer).poll(runtime, &mut Context::from_waker(&waker));
        let Poll::Ready(outcome) = polled else { return Ok(py.Ellipsis()) };
        // Another consumer may be waiting, and a ready stream has not kept the waker.
        waker.wake();
        outcome?.into_python(py, runtime)
    }

    /// Releases the GIL until another poll may succeed, or for at most `seconds`.
    fn wait(&self, py: Python<'_>, seconds: f64) -> PyResult<()> {
        let wakeup = &self.0.get()?.0.wakeup;
        py.detach(|| wakeup.wait(Duration::from_secs_f64(seconds)));
        Ok(())
    }

    /// Sends `token` to `notifier` once another poll may succeed.
    fn subscribe(&self, notifier: &Notifier, token: usize) -> PyResult<()> {
        self.0.get()?.0.wakeup.subscribe(notifier, token);
        Ok(())
    }

    /// Removes and returns the connection's log records.
    fn take_log(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let records = self.0.get().map(|(_, runtime)| runtime.log.take());
        records.unwrap_or_default().into_py_any(py)
    }

    fn position(&self) -> PyResult<String> {
        let (shared, _) = self.0.get()?;
        Ok(lock(&shared.producer).position().unwrap_or_default())
    }

    /// Cancels the call or ends the stream.
    fn close(&self) {
        let Ok((Shared { producer, wakeup }, _)) = self.0.get() else { return };
        let mut producer = lock(producer);
        *producer = Box::new(Ended(producer.position()));
        wakeup.wake_by_ref();
    }
}

impl Source {
    pub(crate) fn new(producer: Box<dyn Producer>, runtime: &Arc<Runtime>) -> Self {
        let shared = Shared { producer: Mutex::new(producer), wakeup: Arc::default() };
        Self(Owned::new(shared, runtime))
    }

    /// Starts `call` as a task.
    pub(crate) fn spawn(
        effect: Effect,
        call: BoxFuture<'static, Outcome>,
        runtime: &Arc<Runtime>,
    ) -> Self {
        let (sender, result) = oneshot::channel();
        let task = Some(runtime.spawn(call.map(|outcome| drop(sender.send(outcome)))));
        Self::new(Box::new(Reply { result, effect, task }), runtime)
    }
}

impl Value {
    pub(crate) fn source(producer: impl Producer + 'static) -> Self {
        Self::object(|runtime| Source::new(Box::new(producer), runtime))
    }
}

/// Whether a call can change data, which decides its error if its client is closed meanwhile.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    Read,
    Write,
}

impl<T: Clone> Owned<T> {
    /// Starts a call on a clone of the value.
    pub(crate) fn call<F, V, E>(
        &self,
        effect: Effect,
        call: impl FnOnce(T) -> F,
    ) -> PyResult<Source>
    where
        F: Future<Output = Result<V, E>> + Send + 'static,
        V: Into<Value>,
        E: Into<Failure>,
    {
        let (value, runtime) = self.open()?;
        let call = call(value.clone()).map(|it| it.map(V::into).map_err(E::into));
        Ok(Source::spawn(effect, call.boxed(), runtime))
    }
}

/// One result from a task. Dropping it aborts `task`.
pub(crate) struct Reply {
    pub(crate) result: oneshot::Receiver<Outcome>,
    pub(crate) effect: Effect,
    pub(crate) task: Option<AbortHandle>,
}

impl Producer for Reply {
    fn poll(&mut self, runtime: &Runtime, context: &mut Context<'_>) -> Poll<Outcome> {
        self.result.poll_unpin(context).map(|received| {
            received.unwrap_or_else(|_| {
                let cause = runtime.check_open().err().unwrap_or_else(Failure::panicked);
                Err(match self.effect {
                    Effect::Read => cause,
                    Effect::Write => cause.into_undetermined(),
                })
            })
        })
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// A closed source, with its last position.
struct Ended(Option<String>);

impl Producer for Ended {
    fn poll(&mut self, _: &Runtime, _: &mut Context<'_>) -> Poll<Outcome> {
        Poll::Ready(Ok(Value::None))
    }

    fn position(&self) -> Option<String> {
        self.0.clone()
    }
}
