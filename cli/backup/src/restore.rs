//! Restores a backup: checks the target, sets its configuration, pre-splits it, then fills each
//! region by ingesting SST files if possible, or else by ordinary writes. It then replays the change
//! log, if needed. A *span* is a run of backup chunks that fills about one region.
//!
//! Progress is stored in the target cluster, under a raw key that is deleted at the end. So the
//! repository is only read, any machine can resume, and the checkpoint cannot outlive its cluster.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_client::bulk::{BulkRecord, Ingestion};
use quorate_client::{Client, KeyRange, Swap};
use quorate_etcd::core::{epoch, layout};
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::{Tso, key, wire::placement::SplitRegionRequest};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::change_log::{self, show_time};
use crate::configuration::restore::ConfigurationRestore;
use crate::error::{BackupError, BackupResult, with_resume_hint};
use crate::integrity::Evidence;
use crate::keyspaces::SavedKeyspace;
use crate::manifest::{BackupManifest, ChunkEntry, DataKind, sha256};
use crate::replay::ReplayBatch;
use crate::repository::Repository;
use crate::restore_point::{RestorePoint, TimeForm};
use crate::selection::{LatestRequest, Selection, Selector};
use crate::stall::StallTimer;
use crate::throttle::ByteThrottle;
use crate::timeline::ReplayPlan;
use crate::{CHECKPOINT_EVERY, max_transfers, plan};

/// The key of the restore checkpoint, appended to the restore's prefix.
pub const CHECKPOINT_KEY: &[u8] = b"\0quorate/unfinished-restore";
/// Split keys per request: the most that a region accepts in one split.
const SPLIT_KEYS: usize = 64;
/// Minimum span size for SST ingestion. Smaller spans use ordinary writes.
const MIN_INGEST_BYTES: u64 = 1 << 20;
/// Backoff between ingestion attempts, to wait out a new region's election or a leader transfer.
const INGEST_BACKOFF_MS: [u64; 5] = [20, 100, 400, 1_000, 3_000];

/// What to restore, and how.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The backup to restore, or to replay the change log over. The default is `latest`.
    pub name: Option<String>,
    /// The time up to which the change log is replayed.
    pub at: Option<RestorePoint>,
    /// Prepended to every key.
    pub prefix: Bytes,
    /// Whether the target may have data. The keys in the backup then replace existing ones.
    pub overwrite: bool,
    /// Whether to leave out the roles, passwords, quotas, placement rules and settings.
    pub data_only: bool,
    /// Maximum write rate in MiB of keys and values per second; 0 for no limit.
    pub mib_per_sec: u32,
    /// The number of regions that are restored concurrently, at least 1.
    pub concurrency: u8,
    /// The size of the regions that pre-splitting creates, in MiB.
    pub region_mib: u32,
    /// How long the writes may make no progress.
    pub stall_limit: Option<Duration>,
}

impl RestoreOptions {
    /// Returns the name of the backup, unless it is `latest`.
    fn named_backup(&self) -> Option<&str> {
        self.name.as_deref().filter(|name| *name != "latest")
    }

    /// Returns the time to restore, or `None` for a full backup alone.
    fn point(&self) -> Option<&RestorePoint> {
        self.at.as_ref().or(self.named_backup().is_none().then_some(&RestorePoint::Latest))
    }
}

/// The result of [`RestoreJob::run`].
pub struct RestoredBackup {
    /// The name of the backup.
    pub name: String,
    /// The number of keys in the backup.
    pub keys: u64,
    /// The size of those keys and their values.
    pub bytes: u64,
    /// The number of keys that were skipped because they had expired.
    pub expired_keys: usize,
    /// Bytes of keys and values ingested as SST files.
    pub ingested_bytes: u64,
    /// The number of chunks that an interrupted run had restored.
    pub resumed_chunks: usize,
    /// The names that had a password, which the backup does not hold.
    pub passwords_to_set: Vec<String>,
    /// The replay of the change log, if there was one.
    pub replay: Option<ReplayedLog>,
}

/// The part of the change log that a restore has replayed.
pub struct ReplayedLog {
    /// The restored time.
    pub at: Tso,
    /// The number of segments.
    pub segments: usize,
    /// The number of keys written. A key counts once for each segment that changes it.
    pub changes: u64,
}

/// The value under [`CHECKPOINT_KEY`].
#[derive(Serialize, Deserialize)]
struct RestoreCheckpoint {
    backup: String,
    manifest_sha256: String,
    /// Random id of this run. A later run takes over, and the earlier one stops.
    run: u32,
    /// Number of manifest chunks restored so far.
    chunks: usize,
    /// Number of expired keys skipped in those chunks.
    expired: usize,
    /// Whether the restore overwrites data. Stays set even if a resuming run omits `--overwrite`.
    overwrites: bool,
    /// Whether the backup's configuration has been set.
    #[serde(default)]
    is_configured: bool,
    /// Whether the restore was asked for as `latest`.
    #[serde(default)]
    is_latest: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replay: Option<ReplayCheckpoint>,
}

/// The target and progress of a restore that replays the change log.
#[derive(Serialize, Deserialize)]
struct ReplayCheckpoint {
    /// The `--at` argument as text. A rerun with the same text, such as `5m`, reuses `at`.
    argument: String,
    /// The timestamp to which the first run resolved `argument`.
    at: u64,
    /// The `sealed_ts` that identifies the last replayed log segment, or 0.
    replayed: u64,
}

impl RestoreCheckpoint {
    fn encode(&self) -> Bytes {
        json!(self).to_string().into()
    }

    /// Returns whether `options` repeat the command of this restore. They then keep its backup and
    /// its time, even if `latest` or a duration ago has another meaning by now.
    fn is_repeated_by(&self, options: &RestoreOptions) -> bool {
        let is_same_point = match (options.point(), &self.replay) {
            (None, replay) => replay.is_none(),
            (Some(point), None) => *point == RestorePoint::Latest && self.is_latest,
            (Some(point), Some(replay)) => {
                let is_same_time =
                    matches!(point, RestorePoint::Time { at, .. } if at.0 == replay.at);
                !options.overwrite && (is_same_time || point.argument() == replay.argument)
            }
        };
        is_same_point && options.named_backup().is_none_or(|name| name == self.backup)
    }
}

/// Restores one backup into one cluster.
pub struct RestoreJob {
    options: RestoreOptions,
    manifest: BackupManifest,
    /// The keyspaces to create.
    keyspaces: Vec<SavedKeyspace>,
    /// The configuration to set before the data.
    configuration: Option<ConfigurationRestore>,
    client: Client,
    repository: Repository,
    throttle: RefCell<ByteThrottle>,
    /// Bytes of keys and values ingested as SST files.
    ingested_bytes: Cell<u64>,
    /// Ingestion failed for the previous span, so the next span tries it only once.
    is_falling_back: Cell<bool>,
    /// See [`RestoreCheckpoint::overwrites`].
    overwrites: Cell<bool>,
    plan: Option<ReplayPlan>,
    /// See [`ReplayCheckpoint::replayed`].
    replayed: Cell<u64>,
}

/// Converts a failure of the cluster after the restore's first write.
fn partly_done(error: impl Into<BackupError>) -> BackupError {
    error.into().after("the restore has begun")
}

/// Selects the files to restore, and checks them unless the restore is resumed or will be refused.
async fn select(
    client: &Client,
    repository: &Repository,
    options: &RestoreOptions,
    unfinished: Option<&RestoreCheckpoint>,
) -> BackupResult<Selection> {
    if let Some(earlier) = unfinished.filter(|earlier| earlier.is_repeated_by(options)) {
        let selector = Selector::new(repository, None);
        let name = earlier.backup.as_str();
        let selection = match &earlier.replay {
            Some(it) => selector.time(client, Tso(it.at), TimeForm::Timestamp, Some(name)).await,
            None => selector.backup(name).await,
        };
        return selection.map_err(|failure| BackupError {
            message: format!(
                "the restore of {} into this cluster is unfinished, and cannot be resumed from \
                 this repository: {}",
                key::display(name.as_bytes()),
                failure.message
            ),
            ..failure
        });
    }
    let evidence = if options.overwrite {
        // A restore that stops halfway cannot bring back what it has overwritten.
        Some(Evidence::Contents)
    } else if unfinished.is_none() && first_key(client, &options.prefix).await?.is_none() {
        Some(Evidence::Checksum)
    } else {
        None
    };
    let selector = Selector::new(repository, evidence);
    let base = options.named_backup();
    match (&options.at, base) {
        (Some(RestorePoint::Time { at, form, .. }), _) => {
            selector.time(client, *at, *form, base).await
        }
        (None, Some(name)) => selector.backup(name).await,
        (Some(RestorePoint::Latest), _) | (None, None) => {
            let prefers_log = options.at.is_some();
            let overwrite = options.overwrite;
            selector.latest(LatestRequest { base, prefers_log, overwrite }).await
        }
    }
}

/// Returns a raw or transactional key under `prefix`, if there is one.
async fn first_key(client: &Client, prefix: &[u8]) -> BackupResult<Option<Bytes>> {
    let KeyRange { start, end } = quorate_client::prefix(prefix);
    let raw = client.scan(start.clone(), end.clone(), 1).await?;
    let txn = client.begin().await?;
    let mut transactional = txn.scan(start, end.clone(), 1).await?;
    // A new cluster may already have etcd gateways.
    while let Some((key, _)) = transactional.pop_if(|(key, _)| epoch::is_bookkeeping(key)) {
        transactional = txn.scan(quorate_client::only(&key).end, end.clone(), 1).await?;
    }
    Ok(raw.into_iter().chain(transactional).next().map(|(key, _)| key))
}

impl RestoreJob {
    /// Selects the backup and the log segments, and checks that they can be restored. Writes
    /// nothing.
    pub async fn prepare(
        repository: Repository,
        client: Client,
        options: RestoreOptions,
    ) -> BackupResult<Self> {
        let client = client.ignoring_quotas();
        let prefix = &options.prefix;
        let saved_checkpoint = client.get([&prefix[..], CHECKPOINT_KEY].concat()).await?;
        let unfinished = saved_checkpoint
            .and_then(|value| serde_json::from_slice::<RestoreCheckpoint>(&value).ok());
        let Selection { manifest, plan } =
            select(&client, &repository, &options, unfinished.as_ref()).await?;
        let mut keyspaces = manifest.keyspaces.clone();
        if let Some(plan) = &plan
            && let Some(last) = plan.segments.last()
        {
            let logged = change_log::read_segment(&repository, last).await??.keyspaces;
            keyspaces = crate::keyspaces::existing_at(logged, plan.target_ts);
        }
        let longest = manifest
            .chunks
            .iter()
            .map(|chunk| chunk.longest_key)
            .fold(CHECKPOINT_KEY.len(), usize::max);
        let max_prefix = MAX_KEY_BYTES.saturating_sub(longest);
        if prefix.len() > max_prefix {
            return Err(BackupError::new(format!(
                "the backup's longest key leaves {max_prefix} bytes for a prefix: use a shorter \
             --into-prefix"
            )));
        }
        // Prefixed keys no longer belong to a keyspace.
        if !prefix.is_empty() {
            keyspaces.clear();
        }
        crate::keyspaces::check(&client, &keyspaces).await?;
        let overwrites = options.overwrite || unfinished.is_some_and(|earlier| earlier.overwrites);
        let has_roles = manifest.configuration.as_ref().is_some_and(|it| !it.0.grants.is_empty());
        if has_roles && overwrites && !options.data_only {
            repository.note("--overwrite keeps this cluster's roles, and leaves out the backup's");
        }
        let configuration = if options.data_only || overwrites || !prefix.is_empty() {
            None
        } else {
            ConfigurationRestore::find(&client, &repository, &manifest, plan.as_ref(), &keyspaces)
                .await?
        };
        Ok(Self {
            manifest,
            keyspaces,
            configuration,
            client,
            repository,
            throttle: RefCell::new(ByteThrottle::new(options.mib_per_sec)),
            ingested_bytes: Cell::new(0),
            is_falling_back: Cell::new(false),
            overwrites: Cell::new(options.overwrite),
            plan,
            replayed: Cell::new(0),
            options,
        })
    }

    /// Returns the size of the backup's raw keys and values.
    pub fn raw_bytes(&self) -> u64 {
        self.manifest.sum(|it| if it.kind == DataKind::Raw { it.bytes } else { 0 })
    }

    /// Restores the data, or resumes an unfinished restore of it.
    pub async fn run(&self) -> BackupResult<RestoredBackup> {
        let manifest = &self.manifest;
        let mut checkpoint = self.begin(manifest).await?;
        crate::keyspaces::create(&self.client, &self.keyspaces)
            .await
            .map_err(partly_done)
            .map_err(with_resume_hint)?;
        let passwords_to_set = self.configure(&mut checkpoint).await?;
        let (resumed_chunks, done) =
            (checkpoint.chunks, Cell::new((checkpoint.chunks, checkpoint.expired)));
        let write = async {
            BackupResult::Ok((
                self.write_all(manifest, &done).await.map_err(with_resume_hint)?,
                self.replay().await?,
            ))
        };
        let write = async {
            match &self.configuration {
                Some(configuration) => configuration.holding_gc(write).await,
                None => write.await,
            }
        };
        let (expired_keys, (segments, changes)) = tokio::select! {
            written = write => written?,
            failure = self.checkpoint_loop(checkpoint, &done) => return Err(failure),
        };
        self.client
            .delete(self.prefixed(CHECKPOINT_KEY))
            .await
            .map_err(|error| with_resume_hint(partly_done(error)))?;

        let has_epoch = async { self.client.begin().await?.get(layout::epoch_key()).await };
        if self.options.prefix.is_empty() && matches!(has_epoch.await, Ok(Some(_))) {
            self.repository
                .note("to serve restored data through etcd's API, run `quorate etcd reset`");
        }
        Ok(RestoredBackup {
            name: manifest.name(),
            keys: manifest.sum(|chunk| chunk.keys),
            bytes: manifest.sum(|chunk| chunk.bytes),
            expired_keys,
            ingested_bytes: self.ingested_bytes.get(),
            resumed_chunks,
            passwords_to_set,
            replay: self.plan.as_ref().map(|plan| ReplayedLog {
                at: plan.target_ts,
                segments,
                changes,
            }),
        })
    }

    /// Sets the configuration, unless an earlier run has. Returns the names that lack their password.
    async fn configure(&self, checkpoint: &mut RestoreCheckpoint) -> BackupResult<Vec<String>> {
        let Some(configuration) = &self.configuration else { return Ok(Vec::new()) };
        let failed = |error: BackupError| with_resume_hint(partly_done(error));
        if !checkpoint.is_configured {
            configuration.apply().await.map_err(failed)?;
            let before = checkpoint.encode();
            checkpoint.is_configured = true;
            self.write_checkpoint(Some(before), checkpoint).await.map_err(partly_done)?;
        }
        configuration.missing_passwords().await.map_err(failed)
    }

    /// Claims the cluster by writing the checkpoint, resuming an unfinished restore if it matches.
    async fn begin(&self, manifest: &BackupManifest) -> BackupResult<RestoreCheckpoint> {
        // The hash includes the time of `--at`, so that a release without `--at` computes a
        // different hash. It would otherwise resume this restore and skip the change log.
        // It omits the configuration and the ETags, as does that of a release which ignores them.
        let mut hashed = manifest.clone();
        hashed.configuration = None;
        hashed.chunks.iter_mut().for_each(|chunk| chunk.etag = None);
        let mut target = hashed.encode();
        target.extend(self.plan.iter().flat_map(|plan| plan.target_ts.0.to_be_bytes()));
        let (backup, manifest_sha256) = (manifest.name(), sha256(&target));
        let found = self.client.get(self.prefixed(CHECKPOINT_KEY)).await?;
        let earlier = found
            .as_ref()
            .and_then(|value| serde_json::from_slice::<RestoreCheckpoint>(value).ok());
        let mut is_configured = false;
        let (chunks, expired) = match earlier {
            Some(earlier) if earlier.manifest_sha256 == manifest_sha256 => {
                self.repository.note(&format!("resuming the restore of {backup}"));
                self.overwrites.set(self.options.overwrite || earlier.overwrites);
                is_configured = earlier.is_configured;
                self.replayed.set(earlier.replay.map_or(0, |replay| replay.replayed));
                (earlier.chunks.min(manifest.chunks.len()), earlier.expired)
            }
            Some(_) | None if self.options.overwrite => (0, 0),
            Some(RestoreCheckpoint { replay: Some(ReplayCheckpoint { at, .. }), .. }) => {
                return Err(BackupError::new(format!(
                    "a restore to {} is unfinished: resume it with --at {at}, or delete the keys \
                     that it has written",
                    show_time(Tso(at))
                )));
            }
            Some(other) => {
                return Err(BackupError::new(format!(
                    "the restore of {} into this cluster is unfinished: resume it by that name, or {}",
                    key::display(other.backup.as_bytes()),
                    if self.plan.is_some() { "delete its keys" } else { "pass --overwrite" }
                )));
            }
            None => self.check_empty().await.map(|()| (0, 0))?,
        };
        if let Some(configuration) = &self.configuration
            && !is_configured
        {
            is_configured = !configuration.check().await?;
        }
        let (run, overwrites) = (rand::random(), self.overwrites.get());
        let point = self.options.point();
        let replay = point.zip(self.plan.as_ref()).map(|(time, plan)| ReplayCheckpoint {
            argument: time.argument().to_owned(),
            at: plan.target_ts.0,
            replayed: self.replayed.get(),
        });
        let is_latest = point == Some(&RestorePoint::Latest);
        let checkpoint = RestoreCheckpoint {
            backup,
            manifest_sha256,
            run,
            chunks,
            expired,
            overwrites,
            is_configured,
            is_latest,
            replay,
        };
        self.write_checkpoint(found, &checkpoint).await?;
        Ok(checkpoint)
    }

    async fn check_empty(&self) -> BackupResult {
        let Some(key) = first_key(&self.client, &self.options.prefix).await? else { return Ok(()) };
        let options = match self.plan {
            Some(_) => "or pass an unused --into-prefix",
            None => "pass an unused --into-prefix, or --overwrite",
        };
        let roles = if self.configuration.as_ref().is_some_and(ConfigurationRestore::has_roles) {
            "; only a restore into an empty cluster sets the backup's roles"
        } else {
            ""
        };
        Err(BackupError::new(format!(
            "the target is not empty (it has the key `{}`): restore into a new cluster, \
             {options}{roles}",
            key::display(&key[..key.len().min(64)])
        )))
    }

    /// Restores the remaining chunks, counting chunks and expired keys in `done`. Returns the
    /// number of expired keys.
    async fn write_all(
        &self,
        manifest: &BackupManifest,
        done: &Cell<(usize, usize)>,
    ) -> BackupResult<usize> {
        let (first, mut expired) = done.get();
        let (before, rest) = manifest.chunks.split_at(first);
        let spans = plan::spans(rest, u64::from(self.options.region_mib) << 20);
        if first == 0 {
            self.split(&spans).await;
        }
        let mut position: u64 = before.iter().map(|chunk| chunk.bytes).sum();
        let mut progress =
            self.repository.observer.progress("restore", Some(manifest.sum(|chunk| chunk.bytes)));
        progress.skip(position);
        let fills = spans
            .iter()
            .map(async |span| self.restore_span(span).await.map(|expired| (*span, expired)));
        // Limit concurrency at low rates: stores abort a stream that is throttled for too long.
        let max_streams = match self.options.mib_per_sec {
            0 => usize::MAX,
            rate => rate.div_ceil(2) as usize,
        };
        let mut fills =
            stream::iter(fills).buffered(max_streams.min(self.options.concurrency.into()));
        while let Some((span, span_expired)) = fills.try_next().await? {
            expired += span_expired;
            done.set((done.get().0 + span.len(), expired));
            for entry in span {
                position += entry.bytes;
                progress.advance(entry.keys, position);
            }
        }
        Ok(expired)
    }

    /// Replays the remaining log segments in order. Returns the numbers of segments and of keys
    /// written. A key counts once for each segment that changes it.
    async fn replay(&self) -> BackupResult<(usize, u64)> {
        let Some(plan) = &self.plan else { return Ok((0, 0)) };
        let done = plan.segments.iter().position(|name| name.sealed_ts.0 == self.replayed.get());
        let rest = &plan.segments[done.map_or(0, |index| index + 1)..];
        let reads = rest.iter().map(async |name| {
            (name.sealed_ts, change_log::read_segment(&self.repository, name).await)
        });
        let mut reads = stream::iter(reads).buffered(max_transfers());
        // A transaction that is still releasing its locks would delay the next segment.
        let client = self.client.awaiting_lock_release();
        let (mut progress, mut position) = (self.repository.observer.progress("replay", None), 0);
        let mut changes = 0;
        let mut timer = StallTimer::new(self.options.stall_limit);
        while let Some((sealed, segment)) = reads.next().await {
            let segment = segment.map_err(with_resume_hint)?.map_err(with_resume_hint)?;
            let mut batch = ReplayBatch::new(segment, plan, &self.options.prefix);
            batch.check_key_lengths(&self.options.prefix)?;
            let (keys, bytes) = batch.size();
            let admitted = self.throttle.borrow_mut().admit(bytes);
            admitted.await;
            let puts = batch.transactional.iter().filter_map(|(key, it)| Some((key, it.as_ref()?)));
            let omitted = self.admit(puts).await.map_err(with_resume_hint)?;
            batch.transactional.retain(|key, _| !omitted.contains(key));
            let written = timer.attempt(batch.write(&client)).await;
            written.and_then(|it| it.map_err(partly_done)).map_err(with_resume_hint)?;
            self.replayed.set(sealed.0);
            changes += keys;
            position += bytes;
            progress.advance(keys, position);
        }
        Ok((rest.len(), changes))
    }

    /// Pre-splits the regions. This is only an optimization, since regions also split
    /// automatically.
    async fn split(&self, spans: &[&[ChunkEntry]]) {
        for keys in plan::split_keys(spans, &self.options.prefix).chunks(SPLIT_KEYS) {
            let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
            if let Err(error) = self.client.placement().split_region(request).await {
                return self.repository.note(&format!("continuing without pre-splitting: {error}"));
            }
        }
    }

    /// Restores a span; returns how many of its keys have expired.
    async fn restore_span(&self, span: &[ChunkEntry]) -> BackupResult<usize> {
        let bytes: u64 = span.iter().map(|chunk| chunk.bytes).sum();
        let timer = &mut StallTimer::new(self.options.stall_limit);
        // Do not ingest over existing data: clients may be using it, and ingestion ignores their
        // locks and snapshots.
        if self.overwrites.get() || bytes < MIN_INGEST_BYTES {
            return self.write(span, timer).await;
        }
        let mut pauses = INGEST_BACKOFF_MS.into_iter().filter(|_| !self.is_falling_back.get());
        let error = loop {
            match (self.ingest(span, timer).await?, pauses.next().map(Duration::from_millis)) {
                (Ok(expired), _) => {
                    self.ingested_bytes.update(|before| before + bytes);
                    self.is_falling_back.set(false);
                    return Ok(expired);
                }
                (Err(_), Some(pause)) if timer.can_spare(pause) => timer.pause(pause).await,
                (Err(error), _) => break error,
            }
        };
        if !self.is_falling_back.replace(true) {
            self.repository
                .note(&format!("falling back to ordinary writes, which are slower: {error}"));
        }
        self.write(span, timer).await
    }

    /// Ingests a span as SST files. An outer error ends the restore, an inner one only this
    /// attempt.
    async fn ingest(
        &self,
        span: &[ChunkEntry],
        timer: &mut StallTimer,
    ) -> BackupResult<quorate_client::Result<usize>> {
        let mut ingestion = match span[0].kind {
            DataKind::Raw => Ingestion::raw(&self.client),
            DataKind::Transactional => Ingestion::transactional(&self.client),
        };
        let now_ms = self.client.placement().timestamp().await.map_err(partly_done)?.physical_ms;
        let (mut chunks, mut expired) = (std::pin::pin!(self.read(span)), 0);
        while let Some(mut records) = chunks.try_next().await? {
            expired +=
                records.extract_if(.., |it| it.expires_ms.is_some_and(|ms| ms <= now_ms)).count();
            if let Err(error) = timer.attempt(ingestion.add(records)).await? {
                return Ok(Err(error));
            }
        }
        Ok(timer.attempt(ingestion.finish()).await?.map(|()| expired))
    }

    async fn write(&self, span: &[ChunkEntry], timer: &mut StallTimer) -> BackupResult<usize> {
        let (mut chunks, mut expired) = (std::pin::pin!(self.read(span)), 0);
        while let Some(records) = chunks.try_next().await? {
            match span[0].kind {
                DataKind::Raw => {
                    expired +=
                        timer.attempt(self.client.load_raw(records)).await?.map_err(partly_done)?
                }
                DataKind::Transactional => timer
                    .attempt(self.client.load_transactional(&records))
                    .await?
                    .map_err(partly_done)?,
            }
        }
        Ok(expired)
    }

    /// Streams the span's chunks, verified and rate-limited.
    fn read(&self, span: &[ChunkEntry]) -> impl Stream<Item = BackupResult<Vec<BulkRecord>>> {
        stream::iter(span).then(move |entry| async move {
            let admitted = self.throttle.borrow_mut().admit(entry.bytes);
            admitted.await;
            let mut records = self.repository.read_chunk(entry).await?;
            if !self.options.prefix.is_empty() {
                for record in &mut records {
                    record.key = self.prefixed(&record.key);
                }
            }
            if entry.kind == DataKind::Transactional {
                let omitted = self.admit(records.iter().map(|it| (&it.key, &it.value))).await?;
                records.retain(|record| !omitted.contains(&record.key));
            }
            Ok(records)
        })
    }

    /// Returns the keys among these transactional pairs that etcd's gateways must not lose.
    async fn admit(
        &self,
        pairs: impl Iterator<Item = (&Bytes, &Bytes)>,
    ) -> BackupResult<Vec<Bytes>> {
        epoch::admit_restored(&self.client, pairs, self.overwrites.get()).await.map_err(partly_done)
    }

    async fn checkpoint_loop(
        &self,
        mut checkpoint: RestoreCheckpoint,
        done: &Cell<(usize, usize)>,
    ) -> BackupError {
        loop {
            tokio::time::sleep(CHECKPOINT_EVERY).await;
            let before = checkpoint.encode();
            (checkpoint.chunks, checkpoint.expired) = done.get();
            if let Some(replay) = &mut checkpoint.replay {
                replay.replayed = self.replayed.get();
            }
            if let Err(failure) = self.write_checkpoint(Some(before), &checkpoint).await {
                return if failure.cause.is_some() { partly_done(failure) } else { failure };
            }
        }
    }

    /// Writes the checkpoint by compare-and-swap, so that a delayed write cannot recreate the key
    /// after the finished restore has deleted it.
    async fn write_checkpoint(
        &self,
        before: Option<Bytes>,
        checkpoint: &RestoreCheckpoint,
    ) -> BackupResult {
        match self
            .client
            .compare_and_swap(self.prefixed(CHECKPOINT_KEY), before, checkpoint.encode())
            .await
        {
            Ok(Swap::Swapped) => Ok(()),
            Ok(Swap::Found(_)) => {
                Err(BackupError::new("another restore into this cluster has taken over"))
            }
            Err(error) => Err(with_resume_hint(error.into())),
        }
    }

    fn prefixed(&self, key: &[u8]) -> Bytes {
        [&self.options.prefix, key].concat().into()
    }
}
