//! Passes fatal errors from any thread to the task that stops the store.

use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_engine::EngineError;
use tokio::sync::Notify;
use tokio::task::JoinError;

use crate::error::StoreError;

/// Holds the first fatal error; clones share it. Any thread may report one.
#[derive(Clone, Default)]
pub(crate) struct FatalErrors {
    shared: Arc<(Mutex<Option<StoreError>>, Notify)>,
}

impl FatalErrors {
    /// Reports a fatal error. Only the first is kept, because later ones are usually its
    /// consequences.
    pub(crate) fn report(&self, error: StoreError) {
        let mut first = self.shared.0.lock();
        if first.is_none() {
            tracing::error!(%error, "stopping");
            *first = Some(error);
            self.shared.1.notify_one();
        }
    }

    /// Reports an engine error if it leaves the engine unusable.
    pub(crate) fn report_engine_error(&self, error: &EngineError) {
        if error.is_fatal() {
            self.report(StoreError::Engine(error.clone()));
        }
    }

    /// Spawns an essential task: a panic in it stops the process.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (fatal, task) = (self.clone(), tokio::spawn(task));
        tokio::spawn(async move {
            if let Err(error) = task.await {
                fatal.report_panic(&error);
            }
        });
    }

    /// Reports a task that panicked. Ignores cancellation, which means that the runtime is
    /// stopping.
    pub(crate) fn report_panic(&self, error: &JoinError) {
        if error.is_panic() {
            self.report(StoreError::Panicked(error.to_string()));
        }
    }

    /// Waits for the first fatal error. Supports only one waiter at a time.
    pub(crate) async fn wait(&self) -> StoreError {
        loop {
            if let Some(error) = self.shared.0.lock().take() {
                return error;
            }
            self.shared.1.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_stops_the_process_with_its_message() {
        let fatal = FatalErrors::default();
        fatal.spawn(async { panic!("injected panic") });
        let error = fatal.wait().await.to_string();
        assert!(error.contains("injected panic") && error.contains("restart the"), "{error}");
    }
}
