//! Detects that a feed, a watch or a backup has read from a history that the cluster no longer has
//! (`docs/design/damage.md#eras`). This is not a stable API.
//!
//! Invariant: a guard's position moves only into a history that includes its previous position. So
//! once a check has found a fork, every later check does.

use std::{fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quorate_proto::{
    Tso,
    history::{TimestampHistory, tag_of},
};
use tokio::time::Instant;

use crate::{
    base::{
        category::ErrorCategory,
        error::{Error, Result},
    },
    dispatch::client::Client,
};

/// Describes a fork, in the errors of all consumers.
pub const FORKED: &str = quorate_proto::reason::FORKED;
/// Interval between checks while nothing indicates a fork.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long responses wait for placement if no store has started since the last check.
const OPTIONAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A consumer's position in the cluster's history. Clones share it.
#[derive(Clone)]
pub struct HistoryGuard {
    client: Client,
    state: Arc<Mutex<GuardState>>,
    /// Lets the concurrent polls of a watch share one check after a reconnect.
    reconnect_check: Arc<tokio::sync::Mutex<()>>,
}

impl fmt::Debug for HistoryGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryGuard").finish_non_exhaustive()
    }
}

struct GuardState {
    position: Tso,
    /// The number of connections that the client had opened before the last check, if it passed.
    checked_lanes: Option<usize>,
    /// When the last check that passed began.
    checked_at: Option<std::time::Instant>,
    next_check: Instant,
}

/// Returns true if `error` reports a fork.
pub fn is_fork(error: &Error) -> bool {
    error.category() == ErrorCategory::Forked
}

impl HistoryGuard {
    /// Creates a guard for a consumer at `position`. Every history includes [`Tso::ZERO`].
    pub fn new(client: &Client, position: Tso) -> Self {
        let state = GuardState {
            position,
            checked_lanes: None,
            checked_at: None,
            next_check: Instant::now(),
        };
        Self {
            client: client.clone(),
            state: Arc::new(Mutex::new(state)),
            reconnect_check: Arc::default(),
        }
    }

    /// Returns the position to save with the data that has been checked.
    pub fn position(&self) -> Tso {
        self.state.lock().position
    }

    /// Checks the position, and moves it to the present. Returns the history from `since` on.
    ///
    /// # Errors
    /// The history [has forked](is_fork), or placement does not respond.
    pub async fn check(&self, since: Tso) -> Result<TimestampHistory> {
        let (position, lanes) = (self.position(), self.opened_lanes());
        let started_at = std::time::Instant::now();
        let response = self.client.placement().history(since.min(position)).await?;
        let (history, mut state) = (response.history.unwrap_or_default(), self.state.lock());
        if history.excludes(position) {
            state.checked_lanes = None;
            return Err(Error::InvalidArgument(format!(
                "{FORKED}; read the keys again and start over"
            )));
        }
        // A concurrent check may have moved the position meanwhile.
        if state.position == position {
            state.position = history.position();
            state.checked_lanes = Some(lanes);
            state.checked_at = Some(started_at);
            state.next_check = Instant::now() + CHECK_INTERVAL;
        }
        Ok(history)
    }

    /// Checks that the responses that stores have sent so far continue the guarded history. A fork
    /// of their data restarts the stores, so this waits for placement only after a new connection,
    /// and needs its response only if that store has started since the last check.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub async fn check_responses(&self) -> Result<()> {
        let lanes = Some(self.opened_lanes());
        let is_checked = || self.state.lock().checked_lanes >= lanes;
        if !is_checked() {
            let _turn = self.reconnect_check.lock().await;
            while !is_checked() {
                if self.has_unchecked_store() {
                    self.check(Tso::MAX).await?;
                    continue;
                }
                match tokio::time::timeout(OPTIONAL_CHECK_TIMEOUT, self.check(Tso::MAX)).await {
                    Ok(Err(Error::Unavailable { .. })) | Err(_) => {
                        let mut state = self.state.lock();
                        // A concurrent check may have found a fork.
                        state.checked_lanes =
                            state.checked_lanes.and(lanes).max(state.checked_lanes);
                    }
                    Ok(result) => _ = result?,
                }
            }
        } else if self.take_due_check() {
            // If this finds a fork, the next call reports it.
            let guard = self.clone();
            let runtime = self.client.inner.io.directory().runtime();
            runtime.spawn(async move { guard.check(Tso::MAX).await });
        }
        Ok(())
    }

    /// Returns a fresh timestamp that continues the guarded history.
    pub(crate) async fn timestamp(&self) -> Result<Tso> {
        let is_due = {
            let state = self.state.lock();
            state.checked_lanes.is_none() || Instant::now() >= state.next_check
        };
        if is_due {
            self.check(Tso::MAX).await?;
        }
        let now = Tso(self.client.placement().timestamp().await?.as_u64());
        // The request may have waited out a restart of placement.
        let is_late = Instant::now() >= self.state.lock().next_check;
        if is_late || tag_of(now).is_some_and(|tag| Some(tag) != tag_of(self.position())) {
            self.check(Tso::MAX).await?;
        }
        Ok(now)
    }

    /// Returns false if the last check passed, and began while all stores in use were serving.
    fn has_unchecked_store(&self) -> bool {
        let started_at = self.client.inner.io.directory().last_store_start();
        let state = self.state.lock();
        state.checked_lanes.is_none() || state.checked_at <= started_at
    }

    fn take_due_check(&self) -> bool {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let is_due = now >= state.next_check;
        if is_due {
            state.next_check = now + CHECK_INTERVAL;
        }
        is_due
    }

    fn opened_lanes(&self) -> usize {
        self.client.inner.io.directory().opened_lanes()
    }
}
