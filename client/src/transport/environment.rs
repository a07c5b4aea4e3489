//! The interface through which the simulator replaces the network, the clocks and randomness.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::{StoreId, Tso};
use quorate_wire::tikvpb::{
    batch_commands_request::request::Cmd as RequestCmd,
    batch_commands_response::response::Cmd as ResponseCmd,
};

use super::lane::Outcome;
use crate::{base::error::Result, placement::RegionInfo};

/// Everything that a client needs from the outside.
pub trait Environment: Send + Sync {
    /// Returns the monotonic time.
    fn now(&self) -> Instant;
    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;
    /// Returns a random number.
    fn random(&self) -> u64;
    /// Waits for `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()>;
    /// Runs `task` in the background.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Sends a request once, and waits for its response until `deadline`.
    fn send(
        &self,
        store: StoreId,
        request: RequestCmd,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ResponseCmd, SendError>>;
    /// Allocates `count` consecutive timestamps and returns the first.
    fn timestamps(&self, count: u8, timeout: Duration) -> BoxFuture<'_, Result<Tso>>;
    /// Looks up the region that contains `key`.
    fn region(&self, key: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>>;
    /// Looks up the region that contains the keys just below `end`, which is unbounded if empty.
    fn region_below(&self, end: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>>;
}

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendError {
    /// The store certainly did not receive the request.
    Unreachable,
    /// The connection broke after the request was sent.
    Disconnected,
    /// The deadline passed after the request was sent.
    TimedOut,
}

impl From<Result<ResponseCmd, SendError>> for Outcome {
    fn from(result: Result<ResponseCmd, SendError>) -> Self {
        match result {
            Ok(response) => Self::Response(response.into()),
            Err(SendError::Unreachable) => Self::NotSent("connection refused".into()),
            Err(SendError::Disconnected) => Self::Lost("connection lost".into()),
            Err(SendError::TimedOut) => Self::Expired { sent: true },
        }
    }
}
