//! The client's clock, randomness and tasks, for deterministic code outside the SDK
//! (`docs/simulator.md#clients`).

use std::time::{Duration, Instant};

use quorate_proto::alignment::BLOCK_TIMESTAMPS;

use super::client::Client;
use crate::{
    base::error::Result,
    placement::{PlacementClient, Timestamp},
    transport::io::Io,
};

/// A client's access to the outside, which the simulator replaces. This is not a stable API.
#[derive(Clone, Copy, Debug)]
pub struct ClientIo<'a>(&'a Client);

impl Client {
    /// Returns the client's clock, randomness and tasks. This is not a stable API.
    #[doc(hidden)]
    pub fn io(&self) -> ClientIo<'_> {
        ClientIo(self)
    }
}

impl<'a> ClientIo<'a> {
    /// Returns the placement client, unless the client is simulated.
    pub fn placement(self) -> Option<&'a PlacementClient> {
        matches!(self.0.inner.io, Io::Network { .. }).then(|| self.0.placement())
    }

    /// Returns the monotonic time.
    pub fn now(self) -> Instant {
        self.0.inner.io.now()
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub fn wall_ms(self) -> u64 {
        self.0.inner.io.wall_ms()
    }

    /// Returns a random number.
    pub fn random(self) -> u64 {
        self.0.inner.io.random()
    }

    /// Waits for `duration`.
    pub async fn sleep(self, duration: Duration) {
        self.0.inner.io.sleep(duration).await;
    }

    /// Returns the output of `future`, or `None` if `deadline` passes first.
    pub fn timeout_at<F: Future>(
        self,
        deadline: Instant,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> {
        self.0.inner.io.timeout_at(deadline, future)
    }

    /// Runs `task` in the background.
    pub fn spawn(self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.inner.io.spawn(task);
    }

    /// Returns a fresh timestamp.
    ///
    /// # Errors
    /// Placement does not allocate one within the client's deadline.
    pub async fn timestamp(self) -> Result<Timestamp> {
        let at = self.0.inner.io.timestamps(1, self.0.inner.options.deadline).await?;
        Ok(Timestamp::from_u64(at.0))
    }

    /// Returns the end of the last block of timestamps that this client knows of. No commit with
    /// an alignment of at least 2⁷ lies between that and any timestamp that the client has received.
    pub fn last_block(self) -> Timestamp {
        Timestamp::from_u64(match &self.0.inner.io {
            Io::Network { placement, .. } => placement.last_block(),
            Io::Simulated(environment) => environment.last_block().0,
        })
    }

    /// Advances [`Self::last_block`] to the present, for all clients.
    ///
    /// # Errors
    /// As [`Self::timestamp`].
    pub async fn allocate_block(self) -> Result<()> {
        self.0.inner.io.timestamps(BLOCK_TIMESTAMPS, self.0.inner.options.deadline).await.map(drop)
    }
}
