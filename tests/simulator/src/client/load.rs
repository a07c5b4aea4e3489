//! Open-loop load: a client starts puts at a fixed mean rate, however many are still running.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::Error;

use super::SimClient;
use super::host::IoRequest;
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

/// The times and the result of one call of the SDK.
pub(crate) struct EndedPut {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) error: Option<Error>,
}

impl SimClient {
    /// Starts to offer `load`.
    pub(crate) fn offer(&mut self, load: Load, cx: &mut SimContext) {
        let sdk = self.environment.client_with_timeout(load.attempt_timeout);
        let (sdk, sim) = (sdk.with_deadline(Duration::from_nanos(DEADLINE)), self.host.sim.clone());
        self.host.spawn(async move {
            while sim.now() < load.until {
                let key = load.keys[sim.random_below(load.keys.len() as u64) as usize].clone();
                let (sdk, clock, start) = (sdk.clone(), sim.clone(), sim.now());
                let (value, ended) = (load.value.clone(), Arc::clone(&load.ended));
                sim.spawn(Box::pin(async move {
                    let error = sdk.put(key, value).await.err();
                    ended.lock().push(EndedPut { start, end: clock.now(), error });
                }));
                sim.io(IoRequest::Sleep, sim.random_below(2 * load.interval)).await;
            }
        });
        self.host.poll(cx);
    }
}
