//! Open-loop load: a client starts puts at a fixed mean rate, however many are still running.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::SimClient;
use super::host::{ClientHost, IoRequest};
use crate::cx::SimContext;
use crate::event_queue::MS;

/// The SDK's default deadline.
pub(crate) const DEADLINE: u64 = 10_000 * MS;

/// The puts that one client offers. They are not part of the checked history.
#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) keys: Vec<Bytes>,
    pub(crate) value: Bytes,
    /// The mean time between two puts.
    pub(crate) interval: u64,
    pub(crate) attempt_timeout: u64,
    /// When the last put starts.
    pub(crate) until: u64,
    /// Receives the puts as they end.
    pub(crate) ended: Arc<Mutex<Vec<EndedPut>>>,
}

/// The times and the result of one put.
pub(crate) struct EndedPut {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) error: Option<String>,
}

impl Load {
    /// Starts to offer the load from `host`. `put` returns the error of one put, if any.
    pub(crate) fn offer<F: Future<Output = Option<String>> + Send + 'static>(
        self,
        host: &ClientHost,
        put: impl Fn(Bytes, Bytes) -> F + 'static,
    ) {
        let sim = host.sim.clone();
        host.spawn(async move {
            while sim.now() < self.until {
                let key = self.keys[sim.random_below(self.keys.len() as u64) as usize].clone();
                let (clock, start, ended) = (sim.clone(), sim.now(), Arc::clone(&self.ended));
                let put = put(key, self.value.clone());
                sim.spawn(Box::pin(async move {
                    let error = put.await;
                    ended.lock().push(EndedPut { start, end: clock.now(), error });
                }));
                sim.io(IoRequest::Sleep, sim.random_below(2 * self.interval)).await;
            }
        });
    }
}

impl SimClient {
    /// Starts to offer `load` through the SDK.
    pub(crate) fn offer(&mut self, load: Load, cx: &mut SimContext) {
        let sdk = self.environment.client_with_timeout(load.attempt_timeout);
        let sdk = sdk.with_deadline(Duration::from_nanos(DEADLINE));
        load.offer(&self.host, move |key, value| {
            let sdk = sdk.clone();
            async move { sdk.put(key, value).await.err().map(|error| error.to_string()) }
        });
        self.host.poll(cx);
    }
}
