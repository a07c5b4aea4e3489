//! Keeps the timers up to date, and expires the leases whose timers fire.
//!
//! A gateway first *ends* the lease by a compare-and-set on the renewal that it has timed, so a late
//! feed or a paused gateway cannot expire a renewed lease. Only the winner goes on to delete the
//! keys, unless it takes too long.

use std::sync::{Arc, atomic::Ordering::Relaxed};
use std::time::Duration;

use quorate_client::{Timestamp, change_feed::Blocked};
use tracing::{debug, warn};

use super::outages::MAX_EXTENSION_MS;
use super::{Leases, Renewal, Revocation, pulse, read_all};
use crate::core::error::Result;
use crate::core::layout;

const TICK: Duration = Duration::from_millis(100);
/// The pause after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// When to try again to expire a lease that may remain.
enum Retry {
    After(Duration),
    /// Once other keys than these are unavailable.
    UnlessUnavailable(Arc<Blocked>),
}

impl Leases {
    /// Reports that the change feed has been opened, and will deliver all later renewals. That also
    /// follows each change of the unavailable keys.
    pub fn on_feed_start(&self) {
        self.timers.lock().resume();
        self.needs_load.store(true, Relaxed);
    }

    /// Reports a version of a grant or a renewal record, or its deletion. `now` is a timestamp that
    /// the gateway has fetched earlier.
    pub fn on_renewal(&self, id: i64, value: Option<&[u8]>, commit_ts: Timestamp, now: Timestamp) {
        match value.map(|value| Renewal::decode(value, commit_ts)).transpose() {
            Ok(None) => self.observe(id, None, commit_ts),
            Ok(renewal) => self.observe(id, renewal, now),
            Err(error) => warn!(id, ?error, "cannot time a lease"),
        }
    }

    /// Expires leases. Never returns.
    pub async fn run(self: &Arc<Self>) {
        futures::join!(self.keep_loaded(), self.keep_pulse(), self.fire_timers());
    }

    async fn keep_loaded(&self) {
        loop {
            self.context.io().sleep(TICK).await;
            if self.needs_load.swap(false, Relaxed)
                && let Err(error) = self.load().await
            {
                debug!(?error, "cannot load the leases");
                self.needs_load.store(true, Relaxed);
            }
        }
    }

    async fn fire_timers(self: &Arc<Self>) {
        let io = self.context.io();
        loop {
            io.sleep(TICK).await;
            while let Some(first) = self.next_due() {
                io.spawn(Arc::clone(self).expire_all(first));
            }
        }
    }

    /// Catches up with the grants and revocations that the feed has missed, such as a reset's.
    async fn load(&self) -> Result<()> {
        let snapshot = self.context.snapshot().await?;
        let mut missing = self.timers.lock().ids();
        for (id, renewal) in read_all(&snapshot).await? {
            missing.remove(&id);
            self.observe(id, Some(renewal), snapshot.timestamp());
        }
        missing.into_iter().for_each(|id| self.observe(id, None, snapshot.timestamp()));
        Ok(())
    }

    /// Updates a timer with the lease's state at `at`.
    fn observe(&self, id: i64, renewal: Option<Renewal>, at: Timestamp) {
        let mut timers = self.timers.lock();
        match renewal {
            Some(it) => timers.renew(id, it.commit_ts, self.context.io().now() + it.timeout(at)),
            None => timers.remove(id, at),
        }
    }

    fn next_due(&self) -> Option<(i64, Timestamp)> {
        self.timers.lock().next_due(self.context.io().now())
    }

    async fn expire_all(self: Arc<Self>, first: (i64, Timestamp)) {
        let mut due = Some(first);
        while let Some((id, renewed)) = due {
            let result = self.expire(id, renewed).await;
            let result = result.inspect_err(|error| debug!(id, ?error, "cannot expire a lease"));
            let (mut timers, now) = (self.timers.lock(), self.context.io().now());
            match result {
                // Under the lock, this cannot miss the call that resumes the timers.
                Ok(Retry::UnlessUnavailable(keys)) if keys == self.context.unavailable() => {
                    timers.park(id, renewed, now);
                }
                Ok(Retry::After(wait)) => timers.finish(id, wait, now),
                Ok(Retry::UnlessUnavailable(_)) | Err(_) => timers.finish(id, RETRY_DELAY, now),
            }
            due = timers.next_due(now);
        }
    }

    async fn expire(&self, id: i64, renewed: Timestamp) -> Result<Retry> {
        let (origin, client) = (self.context.revisions()?.origin, self.context.client.clone());
        let ended = self.context.keep_books(move |txn| {
            let snapshot = client.snapshot(txn.start());
            async move {
                let found = Renewal::read(&snapshot, id).await?;
                let Some(timed) = found.filter(|it| it.commit_ts <= renewed) else {
                    return Ok((found, None, snapshot.timestamp()));
                };
                // Placement's clock must agree, in case this machine's runs fast.
                let remaining_ms = timed.remaining_ms(origin, &pulse::read(&snapshot).await?);
                if remaining_ms == 0 && !timed.has_ended {
                    Renewal { has_ended: true, ..timed }.write(&txn, id)?;
                }
                Ok((found, Some(remaining_ms), snapshot.timestamp()))
            }
        });
        let ((found, remaining_ms, at), _) = ended.await?;
        let unavailable = self.context.unavailable();
        let lost = layout::client_ranges(&unavailable.silent);
        match remaining_ms {
            None => self.observe(id, found, at),
            // Attempts that wait for a region would delay the expiry of all other leases.
            Some(0) if self.has_entry_in(id, &lost).await? => {
                return Ok(Retry::UnlessUnavailable(unavailable));
            }
            Some(0) if self.delete(id, Revocation::IfEnded).await?.is_some() => {
                self.expired.fetch_add(1, Relaxed);
            }
            Some(_) => {}
        }
        Ok(Retry::After(Duration::from_millis(remaining_ms.unwrap_or(0).min(MAX_EXTENSION_MS))))
    }
}
