//! `backup restore`: looks, splits, then fills region after region: by files where it can, else by writes.
//!
//! How far it is stands in the cluster itself, under one raw key that goes in the end. So the repository is
//! only read, any machine can resume, and the record cannot outlive the cluster that it speaks of.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use quorate_client::bulk::{BulkRecord, Ingestion};
use quorate_client::{Client, ClientOptions, KeyRange, Swap};
use quorate_proto::limits::{MAX_KEY_BYTES, OPERATIONS_SINCE};
use quorate_proto::{key, wire::placement::SplitRegionRequest};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::manifest::{BackupManifest, ChunkEntry, DataKind, sha256};
use super::repository::{Repository, RepositoryArgs};
use super::{ByteThrottle, CHECKPOINT_EVERY, TIMEOUTS, plan, report, require_version, resumable};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::kv::{self, progress::FileProgress};
use crate::output::{self, OutputArgs};

/// The key of a restore's progress, behind its prefix.
pub(super) const MARKER: &[u8] = b"\0quorate/unfinished-restore";
/// Borders in one request: what a region takes in one split.
const SPLIT_KEYS: usize = 64;
/// Less is not worth a file.
const FILE_BYTES: u64 = 1 << 20;
/// Pauses before further attempts by files: a new region elects its leader, or placement has moved that.
const PAUSES_MS: [u64; 5] = [20, 100, 400, 1_000, 3_000];

/// What `backup restore` takes.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupRestoreArgs {
    #[command(flatten)]
    from: RepositoryArgs,
    /// Which backup: a name from `backup list`, or `latest`
    name: String,
    /// Put this before every key; only the keys that begin so must be absent
    #[arg(long, value_name = "PREFIX")]
    into_prefix: Option<String>,
    /// Restore over data: the backup's keys replace those that are there, all others stay
    #[arg(long)]
    overwrite: bool,
    /// Most keys and values to write in a second; 0 for no limit
    #[arg(long, value_name = "MIB", default_value_t = 0)]
    mib_per_sec: u32,
    /// Regions that are filled at a time
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrency: u8,
    /// Size of the regions that are split off beforehand
    #[arg(long, value_name = "MIB", default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..))]
    region_mib: u32,
    #[command(flatten)]
    shape: OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// The value under [`MARKER`].
#[derive(Serialize, Deserialize)]
struct RestoreCheckpoint {
    backup: String,
    manifest_sha256: String,
    /// Tells runs apart: the later one takes over, and the earlier one stops.
    run: u32,
    /// So many chunks of the manifest are written.
    chunks: usize,
    /// Keys of those that were left out.
    expired: usize,
    /// It goes over data, whatever the run that resumes it says.
    overwrites: bool,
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
    /// Of keys and values that went in as files.
    ingested_bytes: Cell<u64>,
    /// Files have failed for the last span: the next one does not insist.
    is_falling_back: Cell<bool>,
    /// See [`RestoreCheckpoint::overwrites`].
    overwrites: Cell<bool>,
}

pub(super) async fn restore(args: &BackupRestoreArgs) -> CliResult {
    let prefix = kv::written(args.into_prefix.as_deref().unwrap_or_default(), "prefix")?;
    let repository = args.from.open()?;
    let options = ClientOptions { batch_concurrency: 4, ..ClientOptions::default() };
    let client = args.connection.client_with(options).await?;
    require_version(&client, OPERATIONS_SINCE).await?;
    let client = client.with_deadline(Duration::from_secs(args.connection.timeout * TIMEOUTS));
    // The same command resumes the same backup, whatever has been made since.
    let marker =
        client.get([&prefix[..], MARKER].concat()).await?.filter(|_| args.name == "latest");
    let unfinished =
        marker.and_then(|value| serde_json::from_slice::<RestoreCheckpoint>(&value).ok());
    let name = unfinished.map_or_else(|| args.name.clone(), |earlier| earlier.backup);
    let manifest = repository.backup(&name).await?;
    let longest =
        manifest.chunks.iter().map(|chunk| chunk.longest_key).fold(MARKER.len(), usize::max);
    let room = MAX_KEY_BYTES.saturating_sub(longest);
    if prefix.len() > room {
        return Err(CliFailure::error(format!(
            "the backup's longest key leaves {room} bytes for a prefix: shorten it"
        )));
    }
    // Behind a prefix, keys are in no keyspace.
    let saved_keyspaces = if prefix.is_empty() { &manifest.keyspaces[..] } else { &[] };
    super::keyspaces::check(&client, saved_keyspaces).await?;
    let job = RestoreJob {
        args,
        client,
        repository,
        prefix,
        throttle: RefCell::new(ByteThrottle::new(args.mib_per_sec)),
        ingested_bytes: Cell::new(0),
        is_falling_back: Cell::new(false),
        overwrites: Cell::new(args.overwrite),
    };

    let started = std::time::Instant::now();
    let checkpoint = job.begin(&manifest).await?;
    super::keyspaces::create(&job.client, saved_keyspaces).await.map_err(resumable)?;
    let (resumed, done) = (checkpoint.chunks, Cell::new((checkpoint.chunks, checkpoint.expired)));
    let expired = tokio::select! {
        written = job.write_all(&manifest, &done) => written.map_err(resumable)?,
        failure = job.keep_recording(checkpoint, &done) => return Err(failure),
    };
    job.client.delete(job.prefixed(MARKER)).await.map_err(|error| resumable(error.into()))?;

    let (keys, bytes) = (manifest.sum(|chunk| chunk.keys), manifest.sum(|chunk| chunk.bytes));
    let sentence = format!(
        "restored {}: {} ({expired} expired since), {} in {}",
        manifest.name(),
        output::plural(keys, "key"),
        output::bytes(bytes),
        output::time(started.elapsed())
    );
    let fields = vec![
        ("name", json!(manifest.name())),
        ("keys", json!(keys)),
        ("bytes", json!(bytes)),
        ("expired_keys", json!(expired)),
        ("ingested_bytes", json!(job.ingested_bytes.get())),
        ("resumed_chunks", json!(resumed)),
        ("seconds", json!(started.elapsed().as_secs_f64())),
    ];
    report(args.shape, &sentence, fields)
}

impl RestoreJob<'_> {
    /// Claims the cluster, or says in one line why not.
    async fn begin(&self, manifest: &BackupManifest) -> CliResult<RestoreCheckpoint> {
        let (backup, manifest_sha256) = (manifest.name(), sha256(&manifest.encode()));
        let found = self.client.get(self.prefixed(MARKER)).await?;
        let earlier = found
            .as_ref()
            .and_then(|value| serde_json::from_slice::<RestoreCheckpoint>(value).ok());
        let (chunks, expired) = match earlier {
            Some(earlier) if earlier.manifest_sha256 == manifest_sha256 => {
                output::note(&format!("resuming the restore of {backup}"));
                self.overwrites.set(self.args.overwrite || earlier.overwrites);
                (earlier.chunks.min(manifest.chunks.len()), earlier.expired)
            }
            Some(_) | None if self.args.overwrite => (0, 0),
            Some(other) => {
                return Err(CliFailure::error(format!(
                    "the restore of {} into this cluster is unfinished: resume that, or pass --overwrite",
                    key::display(other.backup.as_bytes())
                )));
            }
            None => self.check_empty().await.map(|()| (0, 0))?,
        };
        let (run, overwrites) = (rand::random(), self.overwrites.get());
        let checkpoint =
            RestoreCheckpoint { backup, manifest_sha256, run, chunks, expired, overwrites };
        self.record(found, &checkpoint).await?;
        Ok(checkpoint)
    }

    async fn check_empty(&self) -> CliResult {
        let KeyRange { start, end } = quorate_client::prefix(&self.prefix);
        let raw = self.client.scan(start.clone(), end.clone(), 1).await?;
        let transactional = self.client.begin().await?.scan(start, end, 1).await?;
        let Some((key, _)) = raw.first().or(transactional.first()) else { return Ok(()) };
        Err(CliFailure::error(format!(
            "the target is not empty (it has the key `{}`): restore into a new cluster, \
             --into-prefix one that is unused, or --overwrite",
            key::display(&key[..key.len().min(64)])
        )))
    }

    /// Counts chunks and expired keys in `done`, and returns the latter.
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
        let fills =
            spans.iter().map(async |span| self.fill(span).await.map(|expired| (*span, expired)));
        // Stores give up on a stream that waits too long for its share of the rate.
        let most = match self.args.mib_per_sec {
            0 => usize::MAX,
            rate => rate.div_ceil(2) as usize,
        };
        let mut fills = stream::iter(fills).buffered(most.min(self.args.concurrency.into()));
        while let Some((span, left_out)) = fills.try_next().await? {
            expired += left_out;
            done.set((done.get().0 + span.len(), expired));
            for entry in span {
                position += entry.bytes;
                progress.advance(entry.keys, position);
            }
        }
        Ok(expired)
    }

    /// Only for speed: regions split by themselves too.
    async fn split(&self, spans: &[&[ChunkEntry]]) {
        for keys in plan::borders(spans, &self.prefix).chunks(SPLIT_KEYS) {
            let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
            if let Err(error) = self.client.placement().split_region(request).await {
                return output::note(&format!("going on without splitting first: {error}"));
            }
        }
    }

    /// Restores a span; returns how many of its keys have expired.
    async fn fill(&self, span: &[ChunkEntry]) -> CliResult<usize> {
        let bytes: u64 = span.iter().map(|chunk| chunk.bytes).sum();
        // Only writes heed the locks and snapshots of those who use the keys that are there.
        if self.overwrites.get() || bytes < FILE_BYTES {
            return self.write(span).await;
        }
        let mut pauses = PAUSES_MS.into_iter().filter(|_| !self.is_falling_back.get());
        let error = loop {
            match (self.ingest(span).await?, pauses.next()) {
                (Ok(expired), _) => {
                    self.ingested_bytes.update(|before| before + bytes);
                    self.is_falling_back.set(false);
                    return Ok(expired);
                }
                (Err(_), Some(ms)) => tokio::time::sleep(Duration::from_millis(ms)).await,
                (Err(error), None) => break error,
            }
        };
        if !self.is_falling_back.replace(true) {
            output::note(&format!("going on by writes, which is slower: {error}"));
        }
        self.write(span).await
    }

    /// The outer failure ends the restore, the inner one this attempt.
    async fn ingest(&self, span: &[ChunkEntry]) -> CliResult<quorate_client::Result<usize>> {
        let mut ingestion = match span[0].kind {
            DataKind::Raw => Ingestion::raw(&self.client),
            DataKind::Transactional => Ingestion::transactional(&self.client),
        };
        let now_ms = self.client.placement().timestamp().await?.physical_ms;
        let (mut chunks, mut expired) = (std::pin::pin!(self.read(span)), 0);
        while let Some(mut records) = chunks.try_next().await? {
            expired +=
                records.extract_if(.., |it| it.expires_ms.is_some_and(|ms| ms <= now_ms)).count();
            if let Err(error) = ingestion.add(records).await {
                return Ok(Err(error));
            }
        }
        Ok(ingestion.finish().await.map(|()| expired))
    }

    async fn write(&self, span: &[ChunkEntry]) -> CliResult<usize> {
        let (mut chunks, mut expired) = (std::pin::pin!(self.read(span)), 0);
        while let Some(records) = chunks.try_next().await? {
            match span[0].kind {
                DataKind::Raw => expired += self.client.load_raw(records).await?,
                DataKind::Transactional => self.client.load_transactional(&records).await?,
            }
        }
        Ok(expired)
    }

    /// Chunk after chunk, checked and within the rate.
    fn read(&self, span: &[ChunkEntry]) -> impl Stream<Item = CliResult<Vec<BulkRecord>>> {
        stream::iter(span).then(move |entry| async move {
            let turn = self.throttle.borrow_mut().admit(entry.bytes);
            turn.await;
            let mut records = self.repository.chunk(entry).await?;
            if !self.prefix.is_empty() {
                for record in &mut records {
                    record.key = self.prefixed(&record.key);
                }
            }
            Ok(records)
        })
    }

    async fn keep_recording(
        &self,
        mut checkpoint: RestoreCheckpoint,
        done: &Cell<(usize, usize)>,
    ) -> CliFailure {
        loop {
            tokio::time::sleep(CHECKPOINT_EVERY).await;
            let before = checkpoint.encode();
            (checkpoint.chunks, checkpoint.expired) = done.get();
            if let Err(failure) = self.record(Some(before), &checkpoint).await {
                return failure;
            }
        }
    }

    /// By a swap, so that one which arrives late does not bring the key back.
    async fn record(&self, before: Option<Bytes>, checkpoint: &RestoreCheckpoint) -> CliResult {
        match self.client.compare_and_swap(self.prefixed(MARKER), before, checkpoint.encode()).await
        {
            Ok(Swap::Swapped) => Ok(()),
            Ok(Swap::Found(_)) => {
                Err(CliFailure::error("another restore into this cluster has taken over"))
            }
            Err(error) => Err(resumable(error.into())),
        }
    }

    fn prefixed(&self, key: &[u8]) -> Bytes {
        [&self.prefix, key].concat().into()
    }
}
