//! `backup restore`: checks the target, pre-splits it, then fills each region by ingesting SST
//! files if possible, or else by ordinary writes. With `--at`, it then replays the change log. A
//! *span* is a run of backup chunks that fills about one region.
//!
//! Progress is stored in the target cluster, under a raw key that is deleted at the end. So the
//! repository is only read, any machine can resume, and the checkpoint cannot outlive its cluster.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_client::bulk::{BulkRecord, Ingestion};
use quorate_client::{Client, ClientOptions, KeyRange, Swap, Timestamp};
use quorate_etcd::core::{epoch, layout};
use quorate_proto::limits::{MAX_KEY_BYTES, ROLES_AND_RESTORE_SINCE};
use quorate_proto::{Tso, key, wire::placement::SplitRegionRequest};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::change_log::{self, ChangeLogs, show_time};
use super::manifest::{BackupManifest, ChunkEntry, DataKind, sha256};
use super::replay::ReplayBatch;
use super::repository::{Repository, RepositoryArgs};
use super::restore_point::{self, RestorePoint};
use super::timeline::ReplayPlan;
use super::{
    ByteThrottle, CHECKPOINT_EVERY, MAX_TRANSFERS, STEP_TIMEOUT, plan, report, require_version,
    with_resume_hint,
};
use crate::cluster::find::ConnectArgs;
use crate::cluster::stall::StallTimer;
use crate::exit::{CliFailure, CliResult};
use crate::kv::{self, as_of::AsOf, progress::FileProgress};
use crate::output::{self, OutputArgs};

/// The key of the restore checkpoint, appended to the restore's prefix.
pub(crate) const CHECKPOINT_KEY: &[u8] = b"\0quorate/unfinished-restore";
/// Split keys per request: the most that a region accepts in one split.
const SPLIT_KEYS: usize = 64;
/// Minimum span size for SST ingestion. Smaller spans use ordinary writes.
const MIN_INGEST_BYTES: u64 = 1 << 20;
/// Backoff between ingestion attempts, to wait out a new region's election or a leader transfer.
const INGEST_BACKOFF_MS: [u64; 5] = [20, 100, 400, 1_000, 3_000];

/// Arguments of `backup restore`.
#[derive(Debug, clap::Args)]
pub struct BackupRestoreArgs {
    #[command(flatten)]
    from: RepositoryArgs,
    /// Backup name from `backup list`, or `latest` for the newest full backup without the change
    /// log; with --at, the backup to start from
    #[arg(required_unless_present = "at")]
    name: Option<String>,
    /// Restore the data as of this time: a duration ago (5m), an RFC 3339 time, a timestamp, or
    /// `latest` for the end of the change log
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "overwrite")]
    at: Option<RestorePoint>,
    /// Prepend this prefix to every key; only the range under the prefix must be empty
    #[arg(long, value_name = "PREFIX")]
    into_prefix: Option<String>,
    /// Restore over existing data: keys in the backup are replaced, all others are kept
    #[arg(long)]
    overwrite: bool,
    /// Maximum write rate in MiB of keys and values per second; 0 for no limit
    #[arg(long, value_name = "MIB", default_value_t = 0)]
    mib_per_sec: u32,
    /// Number of regions restored concurrently
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrency: u8,
    /// Size of the regions created by pre-splitting
    #[arg(long, value_name = "MIB", default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..))]
    region_mib: u32,
    #[command(flatten)]
    output_args: OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replay: Option<ReplayCheckpoint>,
}

/// The target and progress of a restore with `--at`.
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
}

struct RestoreJob<'a> {
    args: &'a BackupRestoreArgs,
    client: Client,
    repository: Repository,
    prefix: Bytes,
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

pub(super) async fn restore(args: &BackupRestoreArgs) -> CliResult {
    let prefix = kv::parse_bytes(args.into_prefix.as_deref().unwrap_or_default(), "prefix")?;
    let repository = args.from.open().await?;
    let options = ClientOptions { batch_concurrency: 4, ..ClientOptions::default() };
    let client = args.connection.client_with(options).await?;
    require_version(&client, ROLES_AND_RESTORE_SINCE).await?;
    let client = client.with_deadline(args.connection.given_timeout().unwrap_or(STEP_TIMEOUT));
    let saved_checkpoint = client.get([&prefix[..], CHECKPOINT_KEY].concat()).await?;
    let unfinished =
        saved_checkpoint.and_then(|value| serde_json::from_slice::<RestoreCheckpoint>(&value).ok());
    let named = args.name.as_deref().filter(|name| *name != "latest");
    let plan = match args.at {
        Some(time) => {
            Some(plan_replay(&client, &repository, time, named, unfinished.as_ref()).await?)
        }
        None => None,
    };
    // Repeating the command resumes the same backup, even if `latest` has changed since.
    let name = plan.as_ref().map(|plan| plan.base.name.as_str()).or(named);
    let name = name.or(unfinished.as_ref().map(|earlier| earlier.backup.as_str()));
    let manifest = repository.load_backup(name.unwrap_or("latest")).await?;
    let mut keyspaces = manifest.keyspaces.clone();
    if let Some(plan) = &plan
        && let Some(last) = plan.segments.last()
    {
        let logged = change_log::read_segment(&repository, last).await??.keyspaces;
        keyspaces = super::keyspaces::existing_at(logged, plan.target_ts);
    }
    let longest = manifest
        .chunks
        .iter()
        .map(|chunk| chunk.longest_key)
        .fold(CHECKPOINT_KEY.len(), usize::max);
    let max_prefix = MAX_KEY_BYTES.saturating_sub(longest);
    if prefix.len() > max_prefix {
        return Err(CliFailure::error(format!(
            "the backup's longest key leaves {max_prefix} bytes for a prefix: use a shorter \
             --into-prefix"
        )));
    }
    // Prefixed keys no longer belong to a keyspace.
    let saved_keyspaces = if prefix.is_empty() { &keyspaces[..] } else { &[] };
    super::keyspaces::check(&client, saved_keyspaces).await?;
    let omissions = match args.at {
        Some(RestorePoint::Time(_)) => Ok(Vec::new()),
        Some(RestorePoint::Latest) | None => {
            restore_point::omissions(&repository, &manifest, plan.as_ref()).await
        }
    };
    // An unreadable change log must not prevent the restore of a full backup.
    let omissions = omissions.unwrap_or_else(|failure| vec![failure.message]);
    omissions.iter().for_each(|omission| output::note(&format!("warning: {omission}")));
    let raw_bytes = manifest.sum(|it| if it.kind == DataKind::Raw { it.bytes } else { 0 });
    super::warn_of_bulk_write(&client, raw_bytes).await;
    let job = RestoreJob {
        args,
        client,
        repository,
        prefix,
        throttle: RefCell::new(ByteThrottle::new(args.mib_per_sec)),
        ingested_bytes: Cell::new(0),
        is_falling_back: Cell::new(false),
        overwrites: Cell::new(args.overwrite),
        plan,
        replayed: Cell::new(0),
    };

    let started = std::time::Instant::now();
    let checkpoint = job.begin(&manifest).await?;
    super::keyspaces::create(&job.client, saved_keyspaces)
        .await
        .map_err(partly_done)
        .map_err(with_resume_hint)?;
    let (resumed, done) = (checkpoint.chunks, Cell::new((checkpoint.chunks, checkpoint.expired)));
    let write = async {
        CliResult::Ok((
            job.write_all(&manifest, &done).await.map_err(with_resume_hint)?,
            job.replay().await?,
        ))
    };
    let (expired, (segments, changes)) = tokio::select! {
        written = write => written?,
        failure = job.checkpoint_loop(checkpoint, &done) => return Err(failure),
    };
    job.client
        .delete(job.prefixed(CHECKPOINT_KEY))
        .await
        .map_err(|error| with_resume_hint(partly_done(error)))?;

    let has_epoch = async { job.client.begin().await?.get(layout::epoch_key()).await };
    if job.prefix.is_empty() && matches!(has_epoch.await, Ok(Some(_))) {
        output::note("to serve restored data through etcd's API, run `quorate etcd reset`");
    }

    let (keys, bytes) = (manifest.sum(|chunk| chunk.keys), manifest.sum(|chunk| chunk.bytes));
    let mut sentence = format!(
        "restored {}: {} ({expired} expired since), {} in {}",
        manifest.name(),
        output::plural(keys, "key"),
        output::bytes(bytes),
        output::format_duration(started.elapsed())
    );
    let mut fields = vec![
        ("name", json!(manifest.name())),
        ("keys", json!(keys)),
        ("bytes", json!(bytes)),
        ("expired_keys", json!(expired)),
        ("ingested_bytes", json!(job.ingested_bytes.get())),
        ("resumed_chunks", json!(resumed)),
        ("seconds", json!(started.elapsed().as_secs_f64())),
    ];
    if let Some(ReplayPlan { target_ts: at, .. }) = job.plan {
        sentence += &format!(
            ", and replayed {} up to {} from {}",
            output::plural(changes, "change"),
            show_time(at),
            output::plural(segments, "log segment")
        );
        fields.extend([
            ("at", json!(show_time(at))),
            ("timestamp", json!(at.to_string())),
            ("replayed_segments", json!(segments)),
            ("replayed_changes", json!(changes)),
        ]);
    }
    report(args.output_args, &sentence, fields)
}

/// Converts a failure of the cluster after the restore's first write.
fn partly_done(error: impl Into<CliFailure>) -> CliFailure {
    error.into().after("the restore has begun")
}

/// Plans a restore to `time`. A repeated command keeps the timestamp and the full backup (`base`)
/// of its first run.
async fn plan_replay<'a>(
    client: &Client,
    repository: &Repository,
    time: RestorePoint,
    mut base: Option<&'a str>,
    unfinished: Option<&'a RestoreCheckpoint>,
) -> CliResult<ReplayPlan> {
    let logs = ChangeLogs::read(repository, &[]).await?;
    let mut at = match time {
        RestorePoint::Latest => logs.latest(base)?.0,
        RestorePoint::Time(time) => {
            let now = match time {
                AsOf::Ago(_) => client.placement().timestamp().await?,
                // The change log's restorable periods decide whether an absolute time is valid. The
                // clock of the target cluster is irrelevant.
                AsOf::Time(_) | AsOf::Timestamp(_) => Timestamp::from_u64(u64::MAX),
            };
            time.resolve(now).unwrap_or(now).as_u64()
        }
    };
    if let Some(RestoreCheckpoint { backup, replay: Some(earlier), .. }) = unfinished
        && (earlier.argument == time.to_string() || earlier.at == at)
    {
        (at, base) = (earlier.at, base.or(Some(backup.as_str())));
    }
    let plan = logs.plan(repository, Tso(at), base);
    if let RestorePoint::Time(AsOf::Time(_) | AsOf::Ago(_)) = time {
        restore_point::warn_of_clocks(client, repository, &logs, plan.as_ref().ok()).await;
    }
    plan
}

impl RestoreJob<'_> {
    /// Claims the cluster by writing the checkpoint, resuming an unfinished restore if it matches.
    async fn begin(&self, manifest: &BackupManifest) -> CliResult<RestoreCheckpoint> {
        // The hash includes the time of `--at`, so that a release without `--at` computes a
        // different hash. It would otherwise resume this restore and skip the change log.
        let mut target = manifest.encode();
        target.extend(self.plan.iter().flat_map(|plan| plan.target_ts.0.to_be_bytes()));
        let (backup, manifest_sha256) = (manifest.name(), sha256(&target));
        let found = self.client.get(self.prefixed(CHECKPOINT_KEY)).await?;
        let earlier = found
            .as_ref()
            .and_then(|value| serde_json::from_slice::<RestoreCheckpoint>(value).ok());
        let (chunks, expired) = match earlier {
            Some(earlier) if earlier.manifest_sha256 == manifest_sha256 => {
                output::note(&format!("resuming the restore of {backup}"));
                self.overwrites.set(self.args.overwrite || earlier.overwrites);
                self.replayed.set(earlier.replay.map_or(0, |replay| replay.replayed));
                (earlier.chunks.min(manifest.chunks.len()), earlier.expired)
            }
            Some(_) | None if self.args.overwrite => (0, 0),
            Some(RestoreCheckpoint { replay: Some(ReplayCheckpoint { at, .. }), .. }) => {
                return Err(CliFailure::error(format!(
                    "a restore to {} is unfinished: resume it with --at {at}, or delete the keys \
                     that it has written",
                    show_time(Tso(at))
                )));
            }
            Some(other) => {
                return Err(CliFailure::error(format!(
                    "the restore of {} into this cluster is unfinished: rerun it to resume, or {}",
                    key::display(other.backup.as_bytes()),
                    if self.plan.is_some() { "delete its keys" } else { "pass --overwrite" }
                )));
            }
            None => self.check_empty().await.map(|()| (0, 0))?,
        };
        let (run, overwrites) = (rand::random(), self.overwrites.get());
        let replay = self.args.at.zip(self.plan.as_ref()).map(|(time, plan)| ReplayCheckpoint {
            argument: time.to_string(),
            at: plan.target_ts.0,
            replayed: self.replayed.get(),
        });
        let checkpoint =
            RestoreCheckpoint { backup, manifest_sha256, run, chunks, expired, overwrites, replay };
        self.write_checkpoint(found, &checkpoint).await?;
        Ok(checkpoint)
    }

    async fn check_empty(&self) -> CliResult {
        let KeyRange { start, end } = quorate_client::prefix(&self.prefix);
        let raw = self.client.scan(start.clone(), end.clone(), 1).await?;
        let txn = self.client.begin().await?;
        let mut transactional = txn.scan(start, end.clone(), 1).await?;
        // A new cluster may already have etcd gateways.
        while let Some((key, _)) = transactional.pop_if(|(key, _)| epoch::is_bookkeeping(key)) {
            transactional = txn.scan(quorate_client::only(&key).end, end.clone(), 1).await?;
        }
        let Some((key, _)) = raw.first().or(transactional.first()) else { return Ok(()) };
        let options = match self.plan {
            Some(_) => "or pass an unused --into-prefix",
            None => "pass an unused --into-prefix, or --overwrite",
        };
        Err(CliFailure::error(format!(
            "the target is not empty (it has the key `{}`): restore into a new cluster, {options}",
            key::display(&key[..key.len().min(64)])
        )))
    }

    /// Restores the remaining chunks, counting chunks and expired keys in `done`. Returns the
    /// number of expired keys.
    async fn write_all(
        &self,
        manifest: &BackupManifest,
        done: &Cell<(usize, usize)>,
    ) -> CliResult<usize> {
        let (first, mut expired) = done.get();
        let (before, rest) = manifest.chunks.split_at(first);
        let spans = plan::spans(rest, u64::from(self.args.region_mib) << 20);
        if first == 0 {
            self.split(&spans).await;
        }
        let mut position: u64 = before.iter().map(|chunk| chunk.bytes).sum();
        let mut progress = FileProgress::new("restore", Some(manifest.sum(|chunk| chunk.bytes)));
        progress.skip(position);
        let fills = spans
            .iter()
            .map(async |span| self.restore_span(span).await.map(|expired| (*span, expired)));
        // Limit concurrency at low rates: stores abort a stream that is throttled for too long.
        let max_streams = match self.args.mib_per_sec {
            0 => usize::MAX,
            rate => rate.div_ceil(2) as usize,
        };
        let mut fills = stream::iter(fills).buffered(max_streams.min(self.args.concurrency.into()));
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
    async fn replay(&self) -> CliResult<(usize, u64)> {
        let Some(plan) = &self.plan else { return Ok((0, 0)) };
        let done = plan.segments.iter().position(|name| name.sealed_ts.0 == self.replayed.get());
        let rest = &plan.segments[done.map_or(0, |index| index + 1)..];
        let reads = rest.iter().map(async |name| {
            (name.sealed_ts, change_log::read_segment(&self.repository, name).await)
        });
        let mut reads = stream::iter(reads).buffered(MAX_TRANSFERS);
        // A transaction that is still releasing its locks would delay the next segment.
        let client = self.client.awaiting_lock_release();
        let (mut progress, mut position) = (FileProgress::new("replay", None), 0);
        let mut changes = 0;
        let mut timer = StallTimer::new(self.args.connection.given_timeout());
        while let Some((sealed, segment)) = reads.next().await {
            let segment = segment.map_err(with_resume_hint)?.map_err(with_resume_hint)?;
            let batch = ReplayBatch::new(segment, plan, &self.prefix);
            batch.check_key_lengths(&self.prefix)?;
            let (keys, bytes) = batch.size();
            let admitted = self.throttle.borrow_mut().admit(bytes);
            admitted.await;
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
        for keys in plan::split_keys(spans, &self.prefix).chunks(SPLIT_KEYS) {
            let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
            if let Err(error) = self.client.placement().split_region(request).await {
                return output::note(&format!("continuing without pre-splitting: {error}"));
            }
        }
    }

    /// Restores a span; returns how many of its keys have expired.
    async fn restore_span(&self, span: &[ChunkEntry]) -> CliResult<usize> {
        let bytes: u64 = span.iter().map(|chunk| chunk.bytes).sum();
        let timer = &mut StallTimer::new(self.args.connection.given_timeout());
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
            output::note(&format!("falling back to ordinary writes, which are slower: {error}"));
        }
        self.write(span, timer).await
    }

    /// Ingests a span as SST files. An outer error ends the restore, an inner one only this
    /// attempt.
    async fn ingest(
        &self,
        span: &[ChunkEntry],
        timer: &mut StallTimer,
    ) -> CliResult<quorate_client::Result<usize>> {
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

    async fn write(&self, span: &[ChunkEntry], timer: &mut StallTimer) -> CliResult<usize> {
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
    fn read(&self, span: &[ChunkEntry]) -> impl Stream<Item = CliResult<Vec<BulkRecord>>> {
        stream::iter(span).then(move |entry| async move {
            let admitted = self.throttle.borrow_mut().admit(entry.bytes);
            admitted.await;
            let mut records = self.repository.read_chunk(entry).await?;
            if !self.prefix.is_empty() {
                for record in &mut records {
                    record.key = self.prefixed(&record.key);
                }
            }
            Ok(records)
        })
    }

    async fn checkpoint_loop(
        &self,
        mut checkpoint: RestoreCheckpoint,
        done: &Cell<(usize, usize)>,
    ) -> CliFailure {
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
    ) -> CliResult {
        match self
            .client
            .compare_and_swap(self.prefixed(CHECKPOINT_KEY), before, checkpoint.encode())
            .await
        {
            Ok(Swap::Swapped) => Ok(()),
            Ok(Swap::Found(_)) => {
                Err(CliFailure::error("another restore into this cluster has taken over"))
            }
            Err(error) => Err(with_resume_hint(error.into())),
        }
    }

    fn prefixed(&self, key: &[u8]) -> Bytes {
        [&self.prefix, key].concat().into()
    }
}
