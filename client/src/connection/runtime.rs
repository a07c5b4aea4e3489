//! Detects that the runtime of a client's connections has shut down. Tokio then drops each task
//! that is spawned on it, so a caller on another runtime would wait forever.

use tokio::{runtime::Handle, sync::watch};

use crate::base::error::{Error, Result};

/// Observes a task that ends early only with its runtime.
pub(crate) struct RuntimeWatch(watch::Receiver<()>);

impl RuntimeWatch {
    pub(crate) fn new(runtime: &Handle) -> Self {
        let (sender, receiver) = watch::channel(());
        runtime.spawn(async move { sender.closed().await });
        Self(receiver)
    }

    /// Fails if the runtime has shut down.
    pub(crate) fn check(&self) -> Result<()> {
        self.0.has_changed().map(drop).map_err(|_| Error::runtime_ended())
    }
}
