//! Keeps GC away from the revisions that clients hold although nothing changes.
//!
//! Well within the retention, a gateway advances a current revision that no write has advanced, and
//! stores its [quiet watchers](super::quiet).

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use quorate_client::{AtomicWrite, PageOptions, Timestamp};
use tracing::debug;

use super::{quiet::QuietRecord, service::Watches};
use crate::core::{
    error::{Error, Result},
    layout,
    revision::Revisions,
};

/// Both happen this many times within the retention, and at least at the interval below.
const PERIODS_PER_RETENTION: u64 = 8;
const MAX_PERIOD_MS: u64 = 600_000;
const MIN_PERIOD_MS: u64 = 200;
/// The longest interval between two looks at the safe point.
const MAX_PAUSE_MS: u64 = 1_000;
/// Time limit for a step that needs one particular region.
const PATIENCE: Duration = Duration::from_secs(1);
/// Watchers that are created within this time share one read of the records.
const CACHE_MS: u64 = 100;

/// The records of all processes, and when they were read.
pub(super) type QuietRecords = (Timestamp, Arc<[QuietRecord]>);

struct Upkeep<'a> {
    watches: &'a Watches,
    revisions: Revisions,
    /// Identifies this process, whose record must outlive it.
    process: u64,
    /// The last known safe point of GC.
    safe_point: Timestamp,
    /// When the record was last brought up to date.
    recorded_ms: u64,
    record: QuietRecord,
}

impl Watches {
    /// Never returns.
    pub(super) async fn run_upkeep(&self, revisions: Revisions) {
        let io = self.context.io();
        let mut upkeep = Upkeep {
            watches: self,
            revisions,
            process: io.random(),
            safe_point: Timestamp::from_u64(0),
            recorded_ms: 0,
            record: QuietRecord::default(),
        };
        loop {
            let period_ms =
                upkeep.step().await.inspect_err(|error| debug!(?error, "upkeep has failed"));
            let pause_ms = period_ms.map_or(MAX_PAUSE_MS, |period| (period / 2).min(MAX_PAUSE_MS));
            io.sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    /// Returns the records of quiet watchers as of about `at`.
    pub(super) async fn quiet_records(&self, at: Timestamp) -> Result<Arc<[QuietRecord]>> {
        let mut cached = self.quiet_records.lock().await;
        if let Some((read_at, records)) = &*cached
            && read_at.physical_ms + CACHE_MS >= at.physical_ms
        {
            return Ok(Arc::clone(records));
        }
        let snapshot = self.context.snapshot().await?;
        let (mut rest, mut records) = (Some(layout::quiet_records()), Vec::new());
        while let Some(range) = rest {
            let page = snapshot.scan_versioned(range, PageOptions::default()).await?;
            records.extend(
                page.rows.into_iter().filter_map(|it| QuietRecord::decode(it.1.value).ok()),
            );
            rest = page.rest;
        }
        Ok(Arc::clone(&cached.insert((snapshot.timestamp(), records.into())).1))
    }
}

impl Upkeep<'_> {
    /// Returns the period.
    async fn step(&mut self) -> Result<u64> {
        let (watches, revisions) = (self.watches, self.revisions);
        let (context, io) = (&watches.context, watches.context.io());
        // The feed must start first, so that it can use the revision that it finds.
        watches.source.lock().as_ref().ok_or(Error::NoLeader)?;
        // A store names its safe point when it refuses a read.
        let ancient = context.client.snapshot(Timestamp::from_u64(1));
        let refusal = io.timeout_at(io.now() + PATIENCE, ancient.get(layout::pulse_key())).await;
        if let Some(safe_point) = refusal.and_then(|it| it.err()?.safe_point()) {
            self.safe_point = safe_point;
        }
        let (now, safe_point) = (io.timestamp().await?, self.safe_point);
        let retention_ms = now.physical_ms.saturating_sub(safe_point.physical_ms);
        let period_ms = (retention_ms / PERIODS_PER_RETENTION).clamp(MIN_PERIOD_MS, MAX_PERIOD_MS);
        let recent =
            Timestamp { physical_ms: now.physical_ms.saturating_sub(period_ms), logical: 0 };
        if revisions.timestamp(context.revision_at(revisions, now)) < recent {
            io.allocate_block().await?;
        }
        if self.recorded_ms <= recent.physical_ms {
            // After a short retention, the ring may still reach back to a record.
            let physical_ms = safe_point.physical_ms.saturating_sub(MAX_PERIOD_MS);
            let recorded =
                self.record(revisions.revision(recent), Timestamp { physical_ms, logical: 0 });
            io.timeout_at(io.now() + 5 * PATIENCE, recorded).await.ok_or(Error::NoLeader)??;
            self.recorded_ms = now.physical_ms;
        }
        Ok(period_ms)
    }

    /// Stores the watchers that have been quiet since `before`, and drops what ends before `useless`.
    async fn record(&mut self, before: i64, useless: Timestamp) -> Result<()> {
        let (context, key) = (&self.watches.context, layout::quiet_key(self.process));
        let present = self.watches.hub.lock().quiet_watchers(before);
        if !present.is_empty() {
            self.record =
                std::mem::take(&mut self.record).updated(present, self.revisions.revision(useless));
            let _ = context
                .bookkeeper()
                .write_atomic(AtomicWrite::put(key, self.record.encode_to_vec()))
                .await?;
        }
        let keys_only = PageOptions { value_prefix: Some(0), ..PageOptions::default() };
        let stored =
            context.snapshot().await?.scan_versioned(layout::quiet_records(), keys_only).await?;
        for (key, row) in stored.rows.into_iter().filter(|(_, row)| row.commit_ts < useless) {
            let deletion = AtomicWrite::delete(key).if_committed_at(row.commit_ts);
            let _ = context.bookkeeper().write_atomic(deletion).await?;
        }
        Ok(())
    }
}
