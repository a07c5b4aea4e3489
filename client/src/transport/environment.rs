//! The interface through which the simulator replaces the network, the clocks and randomness.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{ReadRequest, WaitRequest};
use quorate_proto::wire::placement::{LocateRequest, LocateResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{StoreId, Tso};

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
    fn timestamps(&self, count: u32, timeout: Duration) -> BoxFuture<'_, Result<Tso>>;
    /// Like [`Self::timestamps`], but advances [`Self::last_block`] whatever the count.
    fn block(&self, count: u32, timeout: Duration) -> BoxFuture<'_, Result<Tso>> {
        self.timestamps(count, timeout)
    }
    /// See [`ClientIo::last_block`](crate::ClientIo::last_block). By default it is unknown.
    fn last_block(&self) -> Tso {
        Tso::MAX
    }
    /// Looks up the region that contains `key`.
    fn region(&self, key: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>>;
    /// Looks up at most `limit` regions, starting at `key`. By default it returns one.
    fn regions_from(
        &self,
        key: Bytes,
        _limit: usize,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<RegionInfo>>> {
        Box::pin(async move { Ok(vec![self.region(key, deadline).await?]) })
    }
    /// Looks up the region that contains the keys just below `end`, which is unbounded if empty.
    fn region_below(&self, end: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>>;
    /// Returns the stores that may be asked for a region. By default there are none.
    fn known_stores(&self) -> Vec<StoreId> {
        Vec::new()
    }
    /// Asks a store for a region, and waits for its response until `deadline` at the latest.
    fn locate(
        &self,
        _store: StoreId,
        _request: LocateRequest,
        _deadline: Instant,
    ) -> BoxFuture<'_, Option<LocateResponse>> {
        Box::pin(std::future::ready(None))
    }
    /// Sends a read of a change feed, and waits for its response until `deadline` at the latest.
    fn read_feed(
        &self,
        _request: ReadRequest,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<ReadResult, SendError>> {
        Box::pin(std::future::ready(Err(SendError::Unreachable)))
    }
    /// Makes a long poll of a change feed. Without long polls, a feed reads periodically.
    fn wait_for_feed(&self, _store: StoreId, _request: WaitRequest) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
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
