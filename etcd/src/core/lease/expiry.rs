//! Keeps the timers up to date, and expires the leases whose timers fire.
//!
//! A gateway first *ends* the lease by a compare-and-set on the renewal that it has timed, so a late
//! feed or a paused gateway cannot expire a renewed lease. Only the winner goes on to delete the
//! keys, unless it takes too long.
//!
//! A full disk refuses renewals without stalling the feed, so only a successful write shows that it
//! has space again. After a refusal, the gateway therefore renews the lease once instead of ending it.

use std::sync::{Arc, atomic::Ordering::Relaxed};
use std::time::Duration;

use quorate_client::Timestamp;
use tracing::{debug, warn};

use super::{Leases, Renewal, Revocation, visit};
use crate::core::error::{Error, Result};
use crate::core::layout::{self, StoredKey};

const TICK: Duration = Duration::from_millis(100);
/// Number of leases that a gateway expires at the same time.
const CONCURRENCY: usize = 32;

impl Leases {
    /// Reports that the change feed has been opened, and will deliver all later renewals.
    pub fn on_feed_start(&self) {
        self.needs_load.store(true, Relaxed);
    }

    /// Reports that the change feed has advanced.
    pub fn on_progress(&self) {
        self.timers.lock().on_progress(self.context.io().now());
    }

    /// Reports a version of a renewal record, or its deletion.
    pub fn on_renewal(&self, id: i64, value: Option<&[u8]>, commit_ts: Timestamp) {
        match value.map(|value| Renewal::decode(value, commit_ts)).transpose() {
            Ok(renewal) => self.observe(id, renewal, commit_ts),
            Err(error) => warn!(id, ?error, "cannot time a lease"),
        }
    }

    /// Expires leases. Never returns.
    pub async fn run(self: &Arc<Self>) {
        let io = self.context.io();
        loop {
            io.sleep(TICK).await;
            if self.needs_load.swap(false, Relaxed)
                && let Err(error) = self.load().await
            {
                debug!(?error, "cannot load the leases");
                self.needs_load.store(true, Relaxed);
            }
            while let Some(first) = self.next_due() {
                io.spawn(Arc::clone(self).expire_all(first));
            }
        }
    }

    /// Catches up with the grants and revocations that the feed has missed, such as a reset's.
    async fn load(&self) -> Result<()> {
        let snapshot = self.snapshot().await?;
        let mut missing = self.timers.lock().ids();
        visit(&snapshot, layout::renewals(), |key, row| {
            if let StoredKey::Renewal(id) = key {
                missing.remove(&id);
                self.on_renewal(id, Some(&row.value), row.commit_ts);
            }
            Ok(())
        })
        .await?;
        missing.into_iter().for_each(|id| self.observe(id, None, snapshot.timestamp()));
        Ok(())
    }

    /// Updates a timer with the lease's state at `at`.
    fn observe(&self, id: i64, renewal: Option<Renewal>, at: Timestamp) {
        let mut timers = self.timers.lock();
        match renewal {
            Some(it) => timers.renew(id, it.commit_ts, it.timeout(), self.context.io().now()),
            None => timers.remove(id, at),
        }
    }

    fn next_due(&self) -> Option<(i64, Timestamp)> {
        let mut timers = self.timers.lock();
        (timers.expiring() < CONCURRENCY).then(|| timers.next_due(self.context.io().now()))?
    }

    async fn expire_all(self: Arc<Self>, first: (i64, Timestamp)) {
        let mut due = Some(first);
        while let Some((id, renewed)) = due {
            let result = self.expire(id, renewed).await;
            let result = result.inspect_err(|error| debug!(id, ?error, "cannot expire a lease"));
            if result == Err(Error::NoSpace) {
                self.timers.lock().on_refusal(id);
            }
            self.timers.lock().finish(id, result.is_err(), self.context.io().now());
            due = self.next_due();
        }
    }

    async fn expire(&self, id: i64, renewed: Timestamp) -> Result<()> {
        let origin = self.context.revisions()?.origin;
        let has_ended = !self.timers.lock().was_refused(id);
        let ended = self.context.transact(move |txn| async move {
            let found = Renewal::read(&txn, id).await?;
            // Placement's clock must agree, in case this machine's runs fast.
            let due = found
                .filter(|it| it.commit_ts == renewed && it.remaining_ms(origin, txn.start()) == 0);
            if let Some(renewal) = due.filter(|it| !it.has_ended) {
                Renewal { has_ended, ..renewal }.write(&txn, id)?;
            }
            Ok((found, due.is_some()))
        });
        let ((found, is_due), at) = ended.await?;
        if !is_due {
            self.observe(id, found, at);
        } else if self.delete(id, Revocation::IfEnded).await?.is_some() {
            self.expired.fetch_add(1, Relaxed);
        }
        Ok(())
    }
}
