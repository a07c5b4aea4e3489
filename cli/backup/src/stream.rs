//! Continuous backup: appends all changes to the repository's change log, and takes a full backup
//! whenever the log lacks a *base*: a full backup over which the log can be replayed.
//!
//! Each file of the log (a *segment*) holds changes and the positions from which the change feed
//! (transactional keys) and the watch (raw keys) resume, so the last segment is the stream's only
//! checkpoint. A *window* is a period that can be restored, and a *gap* (lost changes) ends it.

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::history::{FORKED, HistoryGuard, is_fork};
use quorate_client::{Client, Timestamp};
use quorate_proto::Tso;
use quorate_proto::access::BACKUP_SERVICE;

use crate::capture::{ChangeCapture, StreamError};
use crate::change_log::{self, ChangeLogs, show_end};
use crate::clock::ClockLead;
use crate::configuration::log::ConfigurationLog;
use crate::create::BackupJob;
use crate::error::{BackupError, BackupResult};
use crate::integrity::{ChunkChecker, Evidence};
use crate::keyspaces;
use crate::protocol::SharedFiles as _;
use crate::repository::Repository;
use crate::segment::{BAD_CHECKSUM, Segment, SegmentName};
use crate::stream_metrics::StreamMetrics;
use crate::timeline::{BaseBackup, Timeline};

/// How long a stream that is ending waits for the remaining changes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed write or base backup.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The base and the chain of segments are checked once in this many periods of `--interval`.
const BASE_CHECK_INTERVALS: u32 = 6;
/// The longest wait for the cluster's clock to pass the end of a forked log.
const MAX_CLOCK_WAIT: Duration = Duration::from_secs(120);
const LOG_IS_AHEAD: &str = "has a change log that is ahead of the cluster's clock";

/// How a change log is written.
#[derive(Clone, Copy, Debug)]
pub struct StreamOptions {
    /// The longest time between two segments.
    pub interval: Duration,
    /// How long a stopped or lagging stream holds back GC.
    pub gc_hold: Duration,
    /// Whether a gap starts a new window with a new full backup, instead of ending the stream.
    pub new_window: bool,
}

/// Writes the change log of one cluster into one repository.
pub struct StreamJob {
    options: StreamOptions,
    client: Client,
    repository: Repository,
    backups: BackupJob,
    configurations: ConfigurationLog,
    metrics: Arc<Mutex<StreamMetrics>>,
    /// The random id that this process writes to [`Self::owner_path`].
    run_id: String,
    /// The last segment of the log that is being written.
    last: Cell<SegmentName>,
    is_stopping: Cell<bool>,
}

impl StreamJob {
    /// Creates a stream. `backups` takes the bases of the log.
    pub fn new(
        backups: BackupJob,
        client: Client,
        options: StreamOptions,
        metrics: Arc<Mutex<StreamMetrics>>,
    ) -> Self {
        Self {
            options,
            last: Cell::new(SegmentName::origin(client.cluster_id(), Tso::ZERO)),
            configurations: ConfigurationLog::new(client.clone(), backups.repository.clone()),
            client,
            repository: backups.repository.clone(),
            backups,
            metrics,
            run_id: format!("{:016x}", rand::random::<u64>()),
            is_stopping: Cell::new(false),
        }
    }

    /// Writes the log until `stop` resolves, and then stores the changes up to that time.
    pub async fn run_until(&self, stop: impl Future<Output = ()>) -> BackupResult {
        let stop_timeout = async {
            stop.await;
            self.is_stopping.set(true);
            tokio::time::sleep(2 * DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            result = self.run() => result,
            () = stop_timeout => Err(BackupError::new("timed out storing the last changes at exit")),
        }
    }

    async fn run(&self) -> BackupResult {
        let mut head = self.timeline().await?.head();
        loop {
            let result = self.write_log(head.take()).await;
            let end = show_end(self.last.get().until_ts);
            let gap = match result {
                Ok(()) => {
                    self.repository.note(&format!("stopped; the change log ends at {end}"));
                    return Ok(());
                }
                Err(StreamError::Failed(failure)) => return Err(failure),
                Err(StreamError::Gap(why)) => {
                    format!("the change log has a gap after {end}: {why}")
                }
            };
            if !self.options.new_window {
                return Err(BackupError::new(format!(
                    "{gap}; run this command with --new-window to take a full backup and start a \
                     new window of restorable times; earlier windows are kept"
                )));
            }
            self.repository.note(&format!("error: {gap}; starting a new window"));
            let now = self.wait_for_clock().await?;
            self.metrics.lock().last_gap_ms = now.physical_ms();
            self.hold_gc(now, Duration::ZERO).await?;
        }
    }

    /// Returns a timestamp after the last segment. After a fork the cluster's clock can be behind
    /// the log, and the windows of two histories must not overlap.
    async fn wait_for_clock(&self) -> BackupResult<Tso> {
        loop {
            let (now, end) = (self.now().await?, self.last.get().sealed_ts);
            if now > end {
                return Ok(now);
            }
            let behind = Duration::from_millis(end.physical_ms() - now.physical_ms() + 1);
            if behind > MAX_CLOCK_WAIT {
                return Err(self.repository.error(LOG_IS_AHEAD));
            }
            tokio::time::sleep(behind).await;
        }
    }

    /// Continues the log after `head`, or starts a new one. Returns `Ok` after a signal to stop.
    async fn write_log(&self, head: Option<SegmentName>) -> Result<(), StreamError> {
        let observer = Arc::clone(&self.repository.observer);
        self.configurations.reset().await;
        let mut capture = if let Some(head) = head {
            self.last.set(head);
            HistoryGuard::new(&self.client, head.sealed_ts).check(Tso::MAX).await?;
            let segment = self.read_head(&head).await?;
            self.configurations.continue_after(&head, &segment).await;
            self.repository
                .note(&format!("resuming the change log from {}", show_end(head.until_ts)));
            ChangeCapture::resume(&self.client, &segment, observer).await?
        } else {
            let capture = ChangeCapture::start(&self.client, observer).await?;
            self.last.set(SegmentName::origin(self.client.cluster_id(), capture.feed_position()));
            self.repository.note("starting a change log");
            capture
        };
        let now = self.now().await?;
        self.metrics.lock().set_lag(self.last.get().until_ts, now, Instant::now());
        self.renew_hold(now).await?;
        self.backups.encryption.check().await?;
        self.repository.put(&self.owner_path(), self.run_id.clone()).await?;
        if head.is_none() {
            self.append(&mut capture).await?;
        }
        tokio::select! {
            result = self.follow(&mut capture) => result,
            failed = self.maintain_base() => match failed? {},
            never = self.configurations.poll_forever() => match never {},
        }
    }

    /// Reads the segment to resume from. Only a failed checksum or authentication is a gap.
    async fn read_head(&self, head: &SegmentName) -> Result<Segment, StreamError> {
        let path = head.path();
        let error = |why: &str| self.repository.file_error(&path, why);
        let file =
            self.repository.read_decrypted(&path).await?.ok_or_else(|| error("is missing"))?;
        let file = file.map_err(|why| StreamError::Gap(error(why).message))?;
        Segment::from_file(head, &file).map_err(|why| match why.as_str() {
            BAD_CHECKSUM => StreamError::Gap(error(BAD_CHECKSUM).message),
            other => StreamError::Failed(error(other)),
        })
    }

    /// Appends segments until the stream must end, and then stores the changes up to that time.
    async fn follow(&self, capture: &mut ChangeCapture) -> Result<(), StreamError> {
        let must_end = |it: &ChangeCapture| self.is_stopping.get() || it.feed_error.is_some();
        while !must_end(capture) {
            collect(capture, Instant::now() + self.options.interval, must_end).await?;
            if !must_end(capture) {
                self.append(capture).await?;
            }
        }
        let (now, deadline) = (self.now().await?, Instant::now() + DRAIN_TIMEOUT);
        let is_drained = |it: &ChangeCapture| {
            it.complete_until() >= if it.feed_error.is_some() { it.feed_position() } else { now }
        };
        loop {
            collect(capture, deadline, is_drained).await?;
            // Check this first, because `append` receives further changes without storing them.
            let was_drained = is_drained(capture);
            // Skip a segment that makes no progress, or each restart at a gap would add one.
            if capture.is_full() || capture.complete_until() > self.last.get().until_ts {
                self.append(capture).await?;
            }
            if was_drained || Instant::now() >= deadline {
                return capture.feed_error.take().map_or(Ok(()), Err);
            }
        }
    }

    /// Stores the buffered changes, and meanwhile receives up to one more segment of changes.
    async fn append(&self, capture: &mut ChangeCapture) -> Result<(), StreamError> {
        let (segment, until) = (capture.take_segment(), capture.complete_until());
        let mut upload = std::pin::pin!(self.store(segment, until, capture.history()));
        let mut received = Ok(());
        while received.is_ok() && !capture.is_full() {
            tokio::select! {
                stored = &mut upload => return stored,
                result = capture.receive() => received = result,
            }
        }
        upload.await?;
        received
    }

    /// Stores a segment that completes the log up to `until`. Waits out failures of placement and
    /// of the repository.
    async fn store(
        &self,
        mut segment: Segment,
        until: Tso,
        guard: HistoryGuard,
    ) -> Result<(), StreamError> {
        let last = self.last.get();
        self.retry(async || self.configurations.poll().await).await?;
        self.configurations.add_to(&mut segment).await;
        segment.keyspaces =
            self.retry(async || keyspaces::read_since(&self.client, last.until_ts).await).await?;
        let (sealed, sealed_at) = (self.retry(async || self.now().await).await?, Instant::now());
        let check = async || match guard.check(last.origin).await {
            Err(error) if is_fork(&error) => Ok(None),
            history => Ok(Some(history?)),
        };
        let history = self.retry(check).await?.filter(|it| !it.excludes(sealed));
        segment.history = Some(history.ok_or_else(|| StreamError::Gap(FORKED.to_owned()))?);
        segment.clock = ClockLead::measure(self.client.placement()).await;
        if sealed <= last.sealed_ts {
            return Err(self.repository.error(LOG_IS_AHEAD).into());
        }
        // The owner check only avoids duplicate work. If another stream takes over just after it,
        // both append a successor to the same segment, and both branches are valid.
        let owner =
            self.retry(async || self.repository.read_decrypted(&self.owner_path()).await).await?;
        if owner.is_some_and(|id| id.is_ok_and(|id| id != self.run_id)) {
            return Err(BackupError::new(
                "another stream of this cluster into this repository has taken over",
            )
            .into());
        }
        let name = last.next(sealed, until);
        let file = segment.to_file(&name);
        let put = async || {
            self.backups.encryption.check().await?;
            self.repository.put_chunk(&name.path(), file.clone()).await
        };
        self.retry(put).await?;
        self.last.set(name);
        self.configurations.continue_after(&name, &segment).await;
        self.metrics.lock().written_bytes += file.len() as u64;
        self.metrics.lock().set_lag(name.until_ts, sealed, sealed_at);
        if let Err(failure) = self.renew_hold(sealed).await {
            if is_denied(&failure) {
                return Err(failure.into());
            }
            self.repository.note(&format!("cannot hold back GC: {}", failure.message));
        }
        Ok(())
    }

    /// Takes a full backup whenever the log has no base, because the log is new, or its base is
    /// damaged or was deleted.
    async fn maintain_base(&self) -> BackupResult<Infallible> {
        loop {
            let base = self.retry(async || self.find_or_take_base().await).await?;
            self.repository.note(&format!("the change log builds on backup {}", base.name));
            self.metrics.lock().has_base = true;
            while self.retry(async || self.is_usable(&base).await).await? {
                tokio::time::sleep(self.options.interval * BASE_CHECK_INTERVALS).await;
            }
        }
    }

    async fn find_or_take_base(&self) -> BackupResult<BaseBackup> {
        let mut taken = None;
        loop {
            // Read `self.last` first, so that the listing includes that segment.
            let (last, timeline) = (self.last.get(), self.timeline().await?);
            let start = timeline.chain_start(last.sealed_ts);
            // The stored history does not cover the backups since the last segment.
            let history = self.client.placement().history(start).await?.history.unwrap_or_default();
            let bases = timeline
                .bases_from(start, last.origin)
                .filter(|it| !history.excludes(it.finished_ts));
            if let Some(base) = bases.max_by_key(|base| base.snapshot_ts) {
                // Checking a large base takes long, which must not raise an alert.
                self.metrics.lock().has_base = true;
                if taken.as_ref() == Some(&base.name) || self.is_intact(base).await? {
                    return Ok(base.clone());
                }
            }
            self.metrics.lock().has_base = false;
            self.repository.note("taking a full backup as the base of the change log");
            taken = Some(self.backups.run(start).await?.name);
        }
    }

    /// Returns whether the chunks of `base` are intact. Reports the first one that is not.
    async fn is_intact(&self, base: &BaseBackup) -> BackupResult<bool> {
        let manifest = self.repository.load_backup(&base.name).await?;
        let mut checker = ChunkChecker::new(&self.repository);
        let problem = checker.first_problem(&manifest, Evidence::Checksum).await?;
        if let Some(problem) = &problem {
            self.repository.note(&format!("error: backup {} is unusable: {problem}", base.name));
        }
        Ok(problem.is_none())
    }

    /// Returns whether `base` exists and no later segment is missing. Reports a lost segment.
    async fn is_usable(&self, base: &BaseBackup) -> BackupResult<bool> {
        // Read `self.last` first, so that the listing includes that segment.
        let (last, mut logs) = (self.last.get(), ChangeLogs::list(&self.repository).await?);
        let timeline = logs.timelines.remove(&last.cluster_id).unwrap_or_default();
        let start = timeline.chain_start(last.sealed_ts);
        // Segments up to `floor` may have been pruned, so their absence is not a gap.
        if start > base.snapshot_ts.max(timeline.floor) {
            let now = self.now().await?;
            self.metrics.lock().last_gap_ms = now.physical_ms();
            self.repository.note(&format!(
                "error: the change log has a gap: the segment written at {} is missing",
                change_log::show_time(start)
            ));
        }
        Ok(start <= base.snapshot_ts
            && self.repository.size(&format!("backups/{}", base.name)).await?.is_some())
    }

    async fn timeline(&self) -> BackupResult<Timeline> {
        let mut logs = ChangeLogs::read(&self.repository, &[]).await?;
        for message in logs.missing_segment_messages(&self.repository) {
            self.repository.note(&format!("warning: {message}"));
        }
        Ok(logs.timelines.remove(&self.client.cluster_id()).unwrap_or_default())
    }

    /// Sets the service GC safe point to the end of the stored log, but at most `--gc-hold` before
    /// `now`. The console derives the stream's lag from it.
    async fn renew_hold(&self, now: Tso) -> BackupResult {
        let oldest_ms = now.physical_ms().saturating_sub(self.options.gc_hold.as_millis() as u64);
        self.hold_gc(self.last.get().until_ts.max(Tso::of_ms(oldest_ms)), self.options.gc_hold)
            .await
    }

    async fn hold_gc(&self, at: Tso, ttl: Duration) -> BackupResult {
        let service = format!("{BACKUP_SERVICE}stream {}", self.last.get().origin);
        self.client.placement().hold_safe_point(&service, Timestamp::from_u64(at.0), ttl).await?;
        Ok(())
    }

    async fn now(&self) -> BackupResult<Tso> {
        Ok(Tso(self.client.placement().timestamp().await?.as_u64()))
    }

    /// Repeats an operation until it succeeds or access is denied, and reports each failure.
    async fn retry<T>(&self, operation: impl AsyncFn() -> BackupResult<T>) -> BackupResult<T> {
        loop {
            match operation().await {
                Ok(value) => return Ok(value),
                Err(failure) if is_denied(&failure) => return Err(failure),
                Err(failure) => self.repository.note(&format!("retrying: {}", failure.message)),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the file that identifies the most recently started stream of this cluster.
    fn owner_path(&self) -> String {
        change_log::owner_path(self.client.cluster_id())
    }
}

/// Receives changes until the segment is full, the deadline passes or `is_done` returns true.
async fn collect(
    capture: &mut ChangeCapture,
    deadline: Instant,
    is_done: impl Fn(&ChangeCapture) -> bool,
) -> Result<(), StreamError> {
    while !capture.is_full() && !is_done(capture) && Instant::now() < deadline {
        tokio::time::timeout_at(deadline.into(), capture.receive()).await.unwrap_or(Ok(()))?;
    }
    Ok(())
}

fn is_denied(failure: &BackupError) -> bool {
    failure.cause.as_ref().is_some_and(|it| it.is_permission_denied())
}
