//! `backup create`: one scan of all keys, whose chunks are stored while it goes on.

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_client::bulk::{BulkRecord, BulkScan};
use quorate_consensus::node::background;
use quorate_proto::access::{BACKUP_HOLD, BACKUP_SERVICE};
use quorate_proto::limits::{EXPIRY_CF, TRANSACTIONS_SINCE};
use serde_json::json;
use tokio::{sync::mpsc, task::JoinHandle};

use super::chunk::{self, Chunker};
use super::manifest::{BackupFormat, BackupManifest, ChunkEntry, DataKind};
use super::repository::{Repository, RepositoryArgs};
use super::restore::MARKER;
use super::{
    ByteThrottle, CHECKPOINT_EVERY, TIMEOUTS, TRANSFERS, joined, report, require_version, resumable,
};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::kv::progress::FileProgress;
use crate::output::{self, OutputArgs};

/// For how long a backup that was killed keeps old versions, and is resumed.
const HOLD: Duration = BACKUP_HOLD;
const RENEW_EVERY: Duration = Duration::from_secs(30);
/// A limited rate is read in so many pages a second, of at least so many bytes: writers wait behind each.
const PAGES: (usize, usize) = (256, 64 << 10);
/// With that, writers on a machine of two cores hardly notice a backup (`docs/benchmarks.md`).
const CPU_PERCENT: u8 = 3;

/// What `backup create` takes.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupCreateArgs {
    #[command(flatten)]
    to: RepositoryArgs,
    /// Most keys and values to read in a second; 0 for no limit
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    mib_per_sec: u32,
    /// Share of a store's cores to take while others use it [default: 3, with --mib-per-sec 0: 100]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    cpu_percent: Option<u8>,
    /// Average size of a chunk; backups share chunks only where this is the same
    #[arg(long, value_name = "KIB", default_value_t = 4096, value_parser = clap::value_parser!(u64).range(16..=16_384))]
    chunk_kib: u64,
    /// Start over, read the chunks that are there already, and write damaged ones anew
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    shape: OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// A chunk on its way; in the end, with the bytes that had to be written.
type ChunkUpload = JoinHandle<CliResult<(ChunkEntry, u64)>>;

struct BackupJob<'a> {
    args: &'a BackupCreateArgs,
    client: Client,
    repository: Repository,
}

pub(super) async fn create(args: &BackupCreateArgs) -> CliResult {
    // It may share its processors with a store.
    background::yield_to_others();
    let deadline = Duration::from_secs(args.connection.timeout * TIMEOUTS);
    let percent = args.cpu_percent.unwrap_or(if args.mib_per_sec == 0 { 100 } else { CPU_PERCENT });
    let job = BackupJob {
        args,
        repository: args.to.create()?,
        client: args.connection.client().await?.with_deadline(deadline).in_background(percent),
    };
    require_version(&job.client, TRANSACTIONS_SINCE).await?;
    if job.client.get(MARKER).await?.is_some() {
        return Err(CliFailure::error(format!(
            "a restore into this cluster is unfinished: resume it, or delete the key `{}`",
            quorate_proto::key::display(MARKER)
        )));
    }
    let (started, begun) = (Instant::now(), job.begin().await?);
    let (uploads, uploading) = mpsc::channel(TRANSFERS);
    let work =
        futures::future::try_join(job.read(&begun, uploads), job.record(begun.clone(), uploading));
    let ((), (manifest, written)) = tokio::select! {
        done = work => done.map_err(explained)?,
        failure = job.keep_holding(&begun) => return Err(failure),
    };
    let name = manifest.name();
    let path = format!("backups/{name}");
    // Another run may have resumed this one, and ended first: a restore may rest on its manifest.
    let manifest = match job
        .repository
        .put_new(&path, manifest.encode())
        .await
        .map_err(resumable)?
    {
        true => manifest,
        false => Some(job.repository.manifest(&path).await?)
            .filter(|other| (other.cluster_id, other.at()) == (manifest.cluster_id, manifest.at()))
            .ok_or_else(|| {
                CliFailure::error(format!("another backup is called {name}: run the command again"))
            })?,
    };
    let released = job.hold(&manifest, Duration::ZERO).await;
    let tidied = job.repository.delete(&job.pending()).await.and(job.repository.sweep(HOLD).await);
    if let Err(failure) = released.and(tidied) {
        output::note(&format!(
            "the backup is complete, but was not tidied up after: {}",
            failure.words
        ));
    }
    let (keys, bytes) = (manifest.sum(|chunk| chunk.keys), manifest.sum(|chunk| chunk.bytes));
    let sentence = format!(
        "backup {name}: {}, {}; {} written in {}",
        output::plural(keys, "key"),
        output::bytes(bytes),
        output::bytes(written),
        output::time(started.elapsed())
    );
    let fields = vec![
        ("name", json!(name)),
        ("keys", json!(keys)),
        ("bytes", json!(bytes)),
        ("written_bytes", json!(written)),
        ("resumed_keys", json!(begun.sum(|chunk| chunk.keys))),
        ("seconds", json!(started.elapsed().as_secs_f64())),
    ];
    report(args.shape, &sentence, fields)
}

impl BackupJob<'_> {
    /// The unfinished backup where it can be gone on with, else a new one. Its versions are held.
    async fn begin(&self) -> CliResult<BackupManifest> {
        let file = self.repository.get(&self.pending()).await?;
        match file.map(|file| BackupManifest::decode(&file)) {
            None => {}
            Some(Err(why)) => output::note(&format!("starting over: {} {why}", self.pending())),
            Some(Ok(earlier)) => {
                let name = earlier.name();
                let is_complete = self.repository.size(&format!("backups/{name}")).await?.is_some();
                let now = self.client.placement().timestamp().await?;
                if is_complete || self.args.repair {
                    self.hold(&earlier, Duration::ZERO).await?;
                } else if earlier.idle_for(now) > HOLD {
                    // Tonight's run must not pass last night's data off as new.
                    output::note(&format!("starting over: backup {name} was given up long ago"));
                } else if self.hold(&earlier, HOLD).await? {
                    output::note(&format!("resuming backup {name}"));
                    return Ok(earlier.resumed(now));
                } else {
                    output::note(&format!(
                        "starting over: the safe point has passed backup {name}"
                    ));
                }
            }
        }
        let format = self.repository.format().await?;
        loop {
            let at = self.client.placement().timestamp().await?;
            let mut manifest = BackupManifest::new(format, self.client.cluster_id(), at);
            manifest.keyspaces = super::keyspaces::read(&self.client).await?;
            if !self.hold(&manifest, HOLD).await? {
                continue;
            }
            if let Err(failure) = self.repository.put(&self.pending(), manifest.encode()).await {
                // Nothing can be resumed. Where this fails too, the hold ends by itself.
                let _ = self.hold(&manifest, Duration::ZERO).await;
                return Err(failure);
            }
            return Ok(manifest);
        }
    }

    /// Reads what `begun` lacks; waits while the repository is behind.
    async fn read(&self, begun: &BackupManifest, uploads: mpsc::Sender<ChunkUpload>) -> CliResult {
        let mut throttle = ByteThrottle::new(self.args.mib_per_sec);
        let page_bytes = match self.args.mib_per_sec as usize {
            0 => usize::MAX,
            rate => (rate.saturating_mul(1 << 20) / PAGES.0).max(PAGES.1),
        };
        for (kind, range) in begun.remaining() {
            let scan = match kind {
                DataKind::Transactional => {
                    BulkScan::transactional(&self.client, range, begun.at())?
                }
                DataKind::Raw => BulkScan::raw(&self.client, range)?,
            };
            let mut scan = scan.with_page_bytes(page_bytes);
            let send = async |chunk: Option<Vec<BulkRecord>>| {
                // Where nobody receives, the backup has failed there.
                if let Some(records) = chunk
                    && let Ok(place) = uploads.reserve().await
                {
                    let repository = self.repository.clone();
                    let upload = upload(repository, begun.format, kind, records, self.args.repair);
                    place.send(tokio::spawn(upload));
                }
            };
            let mut chunker = Chunker::new(self.args.chunk_kib << 10);
            while let Some(page) = scan.next_page().await? {
                throttle.admit(page.iter().map(|record| record.size() as u64).sum()).await;
                for record in page {
                    if kind == DataKind::Raw && record.key.ends_with(MARKER) {
                        output::note(
                            "a restore into this cluster is unfinished: so is its data in this backup",
                        );
                    } else {
                        send(chunker.push(record)).await;
                    }
                }
            }
            send(chunker.flush()).await;
        }
        Ok(())
    }

    /// Lists chunks in their order as they become durable. Also returns the bytes written.
    async fn record(
        &self,
        mut manifest: BackupManifest,
        mut uploads: mpsc::Receiver<ChunkUpload>,
    ) -> CliResult<(BackupManifest, u64)> {
        let mut progress = FileProgress::new("backup", None);
        // Placement is not asked again: a backup outlasts its elections.
        let (begun_ms, begun) = (manifest.checkpoint_ms, Instant::now());
        let (mut read, mut written, mut due) = (0, 0, begun);
        while let Some(upload) = uploads.recv().await {
            let (entry, bytes) = joined(upload).await??;
            read += entry.bytes;
            written += bytes;
            progress.advance(entry.keys, read);
            manifest.chunks.push(entry);
            let now = Instant::now();
            if now >= due {
                manifest.checkpoint_ms = begun_ms + now.duration_since(begun).as_millis() as u64;
                self.repository.put(&self.pending(), manifest.encode()).await?;
                // However long the manifest grows, it takes a twentieth of the time at most.
                due = now + CHECKPOINT_EVERY.max(now.elapsed() * 20);
            }
        }
        Ok((manifest, written))
    }

    /// Ends only where the versions are lost. A renewal that fails is followed by many more in time.
    async fn keep_holding(&self, manifest: &BackupManifest) -> CliFailure {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            if self.hold(manifest, HOLD).await == Ok(false) {
                return CliFailure::error(
                    "the safe point has passed this backup: run the command again",
                );
            }
        }
    }

    /// False where it is too late.
    async fn hold(&self, manifest: &BackupManifest, ttl: Duration) -> CliResult<bool> {
        let (service, at) = (format!("{BACKUP_SERVICE}{}", manifest.name()), manifest.at());
        Ok(self.client.placement().hold_safe_point(&service, at, ttl).await? <= at)
    }

    fn pending(&self) -> String {
        format!("pending/{}", self.client.cluster_id())
    }
}

async fn upload(
    to: Repository,
    format: BackupFormat,
    kind: DataKind,
    records: Vec<BulkRecord>,
    repair: bool,
) -> CliResult<(ChunkEntry, u64)> {
    let (entry, file) =
        joined(tokio::task::spawn_blocking(move || chunk::encode(format, kind, records))).await?;
    let (path, size) = (entry.path(), entry.stored_bytes);
    let is_there = match repair {
        // One that cannot be read is written anew, too.
        true => to.get(&path).await.is_ok_and(|there| there.as_ref() == Some(&file)),
        false => to.size(&path).await? == Some(size),
    };
    if is_there {
        return Ok((entry, 0));
    }
    to.put_chunk(&path, file).await?;
    Ok((entry, size))
}

fn explained(failure: CliFailure) -> CliFailure {
    resumable(match failure.words.contains(EXPIRY_CF) {
        true => {
            CliFailure::error("a store runs a program from before backups, and must be upgraded")
        }
        false => failure,
    })
}
