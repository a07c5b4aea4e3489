//! Makes a connection's writes wait in the gateway while the stores have enough of them
//! (`docs/design/overload.md`).
//!
//! A store sees a gateway as one client, and a write's deadline runs while it is in a store's queue.
//! So each connection runs only a `window` of writes. The others wait here, in order, for as long as
//! those make progress and their own deadlines allow. No write waits here for another connection,
//! and no small one for large ones.

mod window;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

pub use self::window::Deadline;
use self::window::{Ticket, Window};
use crate::{
    Semaphore,
    core::{
        context::Context,
        error::{Error, Result},
        limits::{Budget, Reservation},
    },
};

/// The largest request that is still a small write for a store, with the overhead of its stored form.
const SMALL_WRITE_BYTES: usize = 3 << 10;
/// The smallest window. Those with running writes divide it.
const MIN_WINDOW_BYTES: usize = 1 << 20;
/// Interval at which the first waiting write checks its window.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Decides when the writes of a gateway start.
pub(super) struct Admission {
    context: Arc<Context>,
    /// Counts the windows that have running writes.
    used_windows: Budget,
}

/// The windows of one connection's small and large writes.
#[derive(Default)]
pub struct WriteWindows([Arc<Lane>; 2]);

/// The client that waits for a write.
#[derive(Clone, Copy)]
pub struct Writer<'a> {
    /// The windows of its connection.
    pub windows: &'a WriteWindows,
    /// When it gives up, if it has said so.
    pub deadline: Option<Deadline>,
}

/// A write's part of a window. Dropping it ends the write.
pub(super) struct Admitted {
    context: Arc<Context>,
    lane: Arc<Lane>,
    ticket: Ticket,
    _in_use: Arc<Reservation>,
}

struct Lane {
    window: Mutex<Window>,
    /// Its part of [`Admission::used_windows`], which its running writes share.
    in_use: Mutex<Weak<Reservation>>,
    /// Held by the first waiting write.
    turn: Semaphore,
}

impl Admission {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context, used_windows: Budget::new(usize::MAX) }
    }

    /// Waits until a write of `bytes` may start. If it `is_exempt`, it runs outside the window,
    /// where it delays no other write.
    ///
    /// # Errors
    /// [`Error::Timeout`] if the connection's running writes make no progress, or if the write
    /// has had to wait and would miss its deadline.
    pub(super) async fn admit(
        &self,
        Writer { windows, deadline }: Writer<'_>,
        bytes: usize,
        is_exempt: impl Fn() -> bool,
    ) -> Result<Option<Admitted>> {
        let lane = &windows.0[usize::from(bytes > SMALL_WRITE_BYTES)];
        if lane.turn.available_permits() > 0 {
            if is_exempt() {
                return Ok(None);
            }
            if let Some(admitted) = self.try_start(lane, bytes, deadline) {
                return Ok(Some(admitted));
            }
        }
        // Boxed, so that a write that need not wait takes little memory.
        Box::pin(self.start_in_turn(lane, bytes, deadline, is_exempt)).await
    }

    fn try_start(
        &self,
        lane: &Arc<Lane>,
        bytes: usize,
        deadline: Option<Deadline>,
    ) -> Option<Admitted> {
        let min_bytes = MIN_WINDOW_BYTES.div_ceil(self.used_windows.used().max(1));
        let timeout = deadline.map_or(Duration::MAX, |it| it.timeout);
        let ticket =
            lane.window.lock().try_start(bytes, min_bytes, timeout, self.context.io().now())?;
        let mut shared = lane.in_use.lock();
        let in_use = shared.upgrade().unwrap_or_else(|| {
            let mut in_use = self.used_windows.reservation();
            in_use.set(1);
            Arc::new(in_use)
        });
        *shared = Arc::downgrade(&in_use);
        let (context, lane) = (Arc::clone(&self.context), Arc::clone(lane));
        Some(Admitted { context, lane, ticket, _in_use: in_use })
    }

    async fn start_in_turn(
        &self,
        lane: &Arc<Lane>,
        bytes: usize,
        deadline: Option<Deadline>,
        is_exempt: impl Fn() -> bool,
    ) -> Result<Option<Admitted>> {
        let io = self.context.io();
        let arrival = io.now();
        lane.window.lock().record_queued(arrival);
        let _turn = lane.turn.acquire().await;
        while !is_exempt() {
            if deadline.is_some_and(|it| lane.window.lock().would_miss(it, io.now())) {
                return Err(Error::Timeout(
                    "the write would miss its client's deadline".to_owned(),
                ));
            }
            if let Some(admitted) = self.try_start(lane, bytes, deadline) {
                return Ok(Some(admitted));
            }
            if lane.window.lock().has_stalled(arrival, io.now()) {
                return Err(Error::Timeout("earlier writes have not completed".to_owned()));
            }
            io.sleep(RETRY_INTERVAL).await;
        }
        Ok(None)
    }
}

impl Default for Lane {
    fn default() -> Self {
        Self { window: Mutex::default(), in_use: Mutex::default(), turn: Semaphore::new(1) }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.lane.window.lock().finish(self.ticket, self.context.io().now());
    }
}
