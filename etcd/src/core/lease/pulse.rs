//! Reads and rewrites the pulse, the record of [outages](super::outages).

use std::time::Duration;

use prost::Message as _;
use quorate_client::{AtomicWrite, OnBehalf, Snapshot};
use tracing::debug;

use super::Leases;
use super::outages::{BEAT_MS, MAX_EXTENSION_MS, Outages};
use crate::core::error::Result;
use crate::core::layout;

/// Interval at which a gateway checks whether a beat is needed.
const TICK: Duration = Duration::from_millis(100);
/// An outage that ends this long before a lease does cannot extend it.
const HORIZON: Duration = Duration::from_millis(MAX_EXTENSION_MS + 5_000);
/// A region with leases counts as unavailable if it has not responded after this time.
const PATIENCE: Duration = Duration::from_secs(1);

/// Returns the outages up to the time of `snapshot`.
pub(super) async fn read(snapshot: &Snapshot) -> Result<Outages> {
    let stored = snapshot.get(layout::pulse_key()).await?;
    Ok(decode(stored.as_deref()).at(snapshot.timestamp().physical_ms))
}

/// An unreadable record counts as a long outage.
fn decode(stored: Option<&[u8]>) -> Outages {
    stored.and_then(|stored| Outages::decode(stored).ok()).unwrap_or_default()
}

impl Leases {
    /// Shares the beats with the other gateways. Never returns.
    pub(super) async fn keep_pulse(&self) {
        let io = self.context.io();
        loop {
            let is_needed = self.timers.lock().has_deadline_before(io.now() + HORIZON);
            let pause = match is_needed {
                true => self.beat().await.inspect_err(|error| debug!(?error, "the pulse is late")),
                false => Ok(TICK),
            };
            io.sleep(pause.unwrap_or(TICK)).await;
        }
    }

    /// Beats if that is due and leases can be renewed. Returns the time until the next beat.
    async fn beat(&self) -> Result<Duration> {
        self.context.revisions()?;
        let (snapshot, key) = (self.context.snapshot().await?, layout::pulse_key());
        let stored = snapshot.get_versioned(key.clone()).await?;
        let outages = decode(stored.as_ref().map(|it| &it.value[..]));
        let now_ms = snapshot.timestamp().physical_ms;
        let age_ms = now_ms.abs_diff(outages.until_ms);
        if age_ms < BEAT_MS {
            // The gateway that beat last goes first, so that the others seldom race with it.
            return Ok(Duration::from_millis(BEAT_MS - age_ms) + TICK);
        }
        // A lease's first renewal reads its grant.
        for range in [layout::grants(), layout::renewals()] {
            if !self.context.client.blocked_ranges(range, PATIENCE).await?.all.is_empty() {
                return Ok(TICK);
            }
        }
        let beat = AtomicWrite::put(key, outages.at(now_ms).encode_to_vec());
        let beat = match stored {
            Some(stored) => beat.if_committed_at(stored.commit_ts),
            None => beat.if_absent(),
        };
        let _ = self.context.renewer(&OnBehalf::default()).write_atomic(beat).await?;
        Ok(Duration::from_millis(BEAT_MS))
    }
}
