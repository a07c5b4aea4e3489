//! `backup create`: scans all keys once and uploads the chunks during the scan.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::bulk::{BulkRecord, BulkScan};
use quorate_client::history::{HistoryGuard, is_fork};
use quorate_client::{Client, Error};
use quorate_proto::Tso;
use quorate_proto::access::{BACKUP_HOLD, BACKUP_SERVICE};
use quorate_proto::limits::{RAW_EXTENSIONS_SINCE, TRANSACTIONS_SINCE};
use quorate_server::background;
use serde_json::json;
use tokio::{sync::mpsc, task::JoinHandle};

use super::chunk::{self, Chunker};
use super::manifest::{BackupFormat, BackupManifest, ChunkEntry, DataKind};
use super::marker::EncryptionGuard;
use super::protocol::{self, ChunkPaths, Publication, SharedFiles as _};
use super::repository::{Repository, RepositoryArgs};
use super::restore::CHECKPOINT_KEY;
use super::{
    ByteThrottle, CHECKPOINT_EVERY, MAX_TRANSFERS, STEP_TIMEOUT, join_task, marker, report,
    require_version, with_resume_hint,
};
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::kv::progress::FileProgress;
use crate::output::{self, OutputArgs};

/// How long an interrupted backup holds back the GC safe point and can be resumed.
const HOLD_TTL: Duration = BACKUP_HOLD;
const RENEW_HOLD_EVERY: Duration = Duration::from_secs(30);
/// Pages per second of a rate-limited scan. Pages are kept small because each one delays writers.
const PAGES_PER_SEC: usize = 256;
/// Minimum page size of a rate-limited scan.
const MIN_PAGE_BYTES: usize = 64 << 10;
/// Default CPU share in percent. It barely affects writers on two cores (`docs/benchmarks.md`).
const CPU_PERCENT: u8 = 3;
/// Maximum number of scans in one run. A scan is repeated if one of its chunks has been deleted.
const MAX_SCANS: usize = 5;

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
pub struct BackupCreateArgs {
    #[command(flatten)]
    source: BackupSourceArgs,
    /// Start over, verify the existing chunks, and rewrite damaged ones
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    output_args: OutputArgs,
}

/// The arguments that `backup create` and `backup stream` share.
#[derive(Debug, clap::Args)]
pub(super) struct BackupSourceArgs {
    #[command(flatten)]
    to: RepositoryArgs,
    /// Maximum read rate of a full backup in MiB of keys and values per second; 0 for no limit
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    mib_per_sec: u32,
    /// Maximum share of a store's CPU while it serves other requests [default: 3, or 100 with
    /// --mib-per-sec 0]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    cpu_percent: Option<u8>,
    /// Average chunk size; only backups with the same value share chunks
    #[arg(long, value_name = "KIB", default_value_t = 4096, value_parser = clap::value_parser!(u64).range(16..=16_384))]
    chunk_kib: u64,
    #[command(flatten)]
    pub(super) connection: ConnectArgs,
}

/// A chunk upload in flight. Yields the manifest entry and the number of bytes written.
type ChunkUpload = JoinHandle<CliResult<(ChunkEntry, u64)>>;

/// Takes full backups of one cluster into one repository.
pub(super) struct BackupJob<'a> {
    args: &'a BackupSourceArgs,
    repair: bool,
    client: Client,
    cluster_version: u32,
    pub(super) repository: Repository,
    pub(super) encryption: EncryptionGuard,
}

/// The result of [`BackupJob::run`].
pub(super) struct CreatedBackup {
    manifest: BackupManifest,
    written_bytes: u64,
    resumed_keys: u64,
}

pub(super) async fn create(args: &BackupCreateArgs) -> CliResult {
    // This process may share its CPUs with a store.
    background::lower_priority();
    let (job, started) = (BackupJob::open(&args.source, args.repair).await?, Instant::now());
    job.warn_of_fork().await?;
    let CreatedBackup { manifest, written_bytes: written, resumed_keys } =
        job.run(Tso::ZERO).await?;
    let name = manifest.name();
    let (keys, bytes) = (manifest.sum(|chunk| chunk.keys), manifest.sum(|chunk| chunk.bytes));
    let sentence = format!(
        "backup {name}: {}, {}; {} written in {}",
        output::plural(keys, "key"),
        output::bytes(bytes),
        output::bytes(written),
        output::format_duration(started.elapsed())
    );
    let fields = vec![
        ("name", json!(name)),
        ("keys", json!(keys)),
        ("bytes", json!(bytes)),
        ("written_bytes", json!(written)),
        ("resumed_keys", json!(resumed_keys)),
        ("seconds", json!(started.elapsed().as_secs_f64())),
    ];
    report(args.output_args, &sentence, fields)
}

impl<'a> BackupJob<'a> {
    /// Opens or creates the repository, and checks that the cluster can be backed up.
    pub(super) async fn open(args: &'a BackupSourceArgs, repair: bool) -> CliResult<Self> {
        let deadline = args.connection.given_timeout().unwrap_or(STEP_TIMEOUT);
        let percent =
            args.cpu_percent.unwrap_or(if args.mib_per_sec == 0 { 100 } else { CPU_PERCENT });
        let key = args.to.key()?;
        let root = args.to.create_root().await?;
        let repository = marker::unlock(&root, key.as_ref()).await?;
        let client = args.connection.client().await?.with_deadline(deadline).in_background(percent);
        let cluster_version = require_version(&client, TRANSACTIONS_SINCE).await?;
        let encryption = EncryptionGuard::new(root, key, client.cluster_id()).await?;
        Ok(Self { args, repair, client, cluster_version, repository, encryption })
    }

    /// Warns if the cluster has lost the history that its newest backup belongs to.
    async fn warn_of_fork(&self) -> CliResult {
        if let Some(name) = self.repository.manifest_names("backups").await?.pop()
            && let Ok(newest) = self.repository.load_backup(&name).await
            && newest.cluster_id == self.client.cluster_id()
            && self.has_forked_since(&newest).await?
        {
            output::note(&format!(
                "warning: the cluster's history has forked since backup {name}, which may hold \
                 writes that this backup will lack"
            ));
        }
        Ok(())
    }

    /// Returns whether the cluster may have lost data that `backup` has read.
    async fn has_forked_since(&self, backup: &BackupManifest) -> CliResult<bool> {
        let started = Tso(backup.snapshot_ts().as_u64());
        let response = self.client.placement().history(started).await?;
        let position = backup.history_position.or(backup.finished).map_or(started, Tso);
        Ok(response.last_recovery > backup.last_recovery.unwrap_or(0)
            || response.history.unwrap_or_default().excludes(position))
    }

    async fn save_checkpoint(&self, manifest: &BackupManifest) -> CliResult {
        self.encryption.check().await?;
        self.repository.put(&self.checkpoint_path(), manifest.encode()).await
    }

    /// Takes a backup. Resumes an unfinished one only if its timestamp is at least `not_before`.
    pub(super) async fn run(&self, not_before: Tso) -> CliResult<CreatedBackup> {
        if self.client.get(CHECKPOINT_KEY).await?.is_some() {
            return Err(CliFailure::error(format!(
                "a restore into this cluster is unfinished: resume it, or delete the key `{}`",
                quorate_proto::key::display(CHECKPOINT_KEY)
            )));
        }
        let initial = self.begin(not_before).await?;
        let (manifest, written) = tokio::select! {
            done = self.complete(initial.clone()) => done?,
            failure = self.renew_hold_loop(&initial) => return Err(failure),
        };
        let released = self.hold_safe_point(&manifest, Duration::ZERO).await;
        let cleaned_up = self
            .repository
            .remove(&[&self.checkpoint_path()])
            .await
            .and(self.repository.remove_partial_chunks(HOLD_TTL).await);
        if let Err(failure) = released.and(cleaned_up) {
            output::note(&format!(
                "the backup is complete, but its cleanup failed: {}",
                failure.message
            ));
        }
        Ok(CreatedBackup {
            manifest,
            written_bytes: written,
            resumed_keys: initial.sum(|chunk| chunk.keys),
        })
    }

    /// Resumes the unfinished backup if possible, or starts a new one. Holds its GC safe point.
    async fn begin(&self, not_before: Tso) -> CliResult<BackupManifest> {
        let file = self.repository.read_decrypted(&self.checkpoint_path()).await?;
        match file.map(|file| BackupManifest::decode(&file?)) {
            None => {}
            Some(Err(why)) => {
                output::note(&format!("starting over: {} {why}", self.checkpoint_path()))
            }
            Some(Ok(earlier)) => {
                let name = earlier.name();
                let is_complete = self.repository.size(&format!("backups/{name}")).await?.is_some();
                let now = self.client.placement().timestamp().await?;
                if is_complete || self.repair {
                    self.hold_safe_point(&earlier, Duration::ZERO).await?;
                } else if self.has_forked_since(&earlier).await? {
                    output::note(&format!(
                        "starting over: the cluster's history has forked since backup {name} began"
                    ));
                } else if earlier.snapshot_ts().as_u64() < not_before.0 {
                    // That backup may still be running, so it must keep holding back the GC safe
                    // point.
                    output::note(&format!(
                        "not resuming backup {name}: it is older than the change log"
                    ));
                } else if earlier.idle_for(now) > HOLD_TTL {
                    // A resumed backup keeps its old timestamp, so a periodic job would get old
                    // data instead of a current backup.
                    output::note(&format!(
                        "starting over: backup {name} was abandoned too long ago"
                    ));
                } else if self.hold_safe_point(&earlier, HOLD_TTL).await? {
                    output::note(&format!("resuming backup {name}"));
                    return Ok(earlier.resumed(now));
                } else {
                    output::note(&format!(
                        "starting over: the safe point has passed the timestamp of backup {name}"
                    ));
                }
            }
        }
        let format = self.repository.format().await?;
        loop {
            let at = self.client.placement().timestamp().await?;
            let mut manifest = BackupManifest::new(format, self.client.cluster_id(), at);
            let last_recovery = self.client.placement().history(Tso::MAX).await?.last_recovery;
            manifest.last_recovery = (last_recovery != 0).then_some(last_recovery);
            manifest.keyspaces = super::keyspaces::read(&self.client).await?;
            if !self.hold_safe_point(&manifest, HOLD_TTL).await? {
                continue;
            }
            if let Err(failure) = self.save_checkpoint(&manifest).await {
                // There is nothing to resume. If the release fails too, the hold expires.
                let _ = self.hold_safe_point(&manifest, Duration::ZERO).await;
                return Err(failure);
            }
            return Ok(manifest);
        }
    }

    /// Stores the rest of the backup and publishes it. Also returns the bytes written.
    async fn complete(&self, mut manifest: BackupManifest) -> CliResult<(BackupManifest, u64)> {
        let (name, mut written) = (manifest.name(), 0);
        let position = manifest.history_position.unwrap_or(manifest.snapshot_ts().as_u64());
        let history = HistoryGuard::new(&self.client, Tso(position));
        for _ in 0..MAX_SCANS {
            let (uploads, uploading) = mpsc::channel(MAX_TRANSFERS);
            let scan = futures::future::try_join(
                self.read(&manifest, &history, uploads),
                self.record(manifest.clone(), &history, uploading),
            );
            let ((), (scanned, bytes)) =
                scan.await.map_err(|failure| with_hint(failure, self.cluster_version))?;
            (manifest, written) = (scanned, written + bytes);
            // If placement is unavailable, the backup is still valid, but a point-in-time restore
            // cannot start from it.
            let finished = self.client.placement().timestamp().await;
            if let Err(error) = &finished {
                output::note(&format!(
                    "warning: `restore --at` cannot use backup {name}, because placement did not \
                     provide its end time: {error}"
                ));
            }
            manifest.history_position = Some(history.position().0);
            if finished.is_ok() && self.has_forked_since(&manifest).await? {
                return Err(forked_error());
            }
            self.encryption.check().await?;
            manifest.history_position = None;
            manifest.finished = finished.ok().map(|at| at.as_u64());
            let outcome = protocol::publish(&self.repository, &manifest, rand::random()).await;
            match outcome.map_err(with_resume_hint)? {
                Publication::Published => return Ok((manifest, written)),
                // Another run may have resumed this backup and finished first. Keep its manifest,
                // because a restore may depend on it.
                Publication::NameTaken => {
                    let other = self.repository.load_backup(&name).await?;
                    if (other.cluster_id, other.snapshot_ts())
                        == (manifest.cluster_id, manifest.snapshot_ts())
                    {
                        return Ok((other, written));
                    }
                    return Err(CliFailure::error(format!(
                        "a different backup named {name} already exists: run the command again"
                    )));
                }
                Publication::LostChunk(index) => {
                    output::note("a chunk is missing or being pruned: reading its data again");
                    manifest.chunks.truncate(index);
                }
                Publication::Deleted => {
                    return Err(CliFailure::error(format!(
                        "backup {name} was deleted before it finished: run the command again"
                    )));
                }
            }
        }
        Err(with_resume_hint(
            self.repository
                .error("still lacks chunks of this backup after retries (is a prune running?)"),
        ))
    }

    /// Reads the key ranges that the manifest `initial` does not cover yet. Waits if the uploads
    /// fall behind.
    async fn read(
        &self,
        initial: &BackupManifest,
        history: &HistoryGuard,
        uploads: mpsc::Sender<ChunkUpload>,
    ) -> CliResult {
        let condemned = Arc::new(protocol::condemned_chunks(&self.repository).await?);
        let mut throttle = ByteThrottle::new(self.args.mib_per_sec);
        let page_bytes = match self.args.mib_per_sec as usize {
            0 => usize::MAX,
            rate => (rate.saturating_mul(1 << 20) / PAGES_PER_SEC).max(MIN_PAGE_BYTES),
        };
        for (kind, range) in initial.remaining_ranges() {
            let scan = match kind {
                DataKind::Transactional => {
                    BulkScan::transactional(&self.client, range, initial.snapshot_ts())?
                }
                DataKind::Raw => BulkScan::raw(&self.client, range)?,
            };
            let mut scan = scan.with_page_bytes(page_bytes);
            let send = async |chunk: Option<Vec<BulkRecord>>| {
                // A closed channel means that the receiver has already failed the backup.
                if let Some(records) = chunk
                    && let Ok(permit) = uploads.reserve().await
                {
                    let (to, condemned) = (self.repository.clone(), Arc::clone(&condemned));
                    let upload = upload(to, condemned, initial.format, kind, records, self.repair);
                    permit.send(tokio::spawn(upload));
                }
            };
            let mut chunker = Chunker::new(self.args.chunk_kib << 10);
            while let Some(page) = scan.next_page().await? {
                history.check_responses().await?;
                throttle.admit(page.iter().map(|record| record.size() as u64).sum()).await;
                for record in page {
                    if kind == DataKind::Raw && record.key.ends_with(CHECKPOINT_KEY) {
                        output::note(
                            "a restore into this cluster is unfinished: this backup will contain partial data",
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

    /// Adds chunks to the manifest in order as they become durable. Also returns the bytes written.
    async fn record(
        &self,
        mut manifest: BackupManifest,
        history: &HistoryGuard,
        mut uploads: mpsc::Receiver<ChunkUpload>,
    ) -> CliResult<(BackupManifest, u64)> {
        let mut progress = FileProgress::new("backup", None);
        // Use the local clock rather than the TSO, so that a backup survives placement elections.
        let (begun_ms, started_at) = (manifest.checkpoint_ms, Instant::now());
        let (mut read, mut written, mut due) = (0, 0, started_at);
        while let Some(upload) = uploads.recv().await {
            let (entry, bytes) = join_task(upload).await??;
            read += entry.bytes;
            written += bytes;
            progress.advance(entry.keys, read);
            manifest.chunks.push(entry);
            let now = Instant::now();
            if now >= due {
                manifest.checkpoint_ms =
                    begun_ms + now.duration_since(started_at).as_millis() as u64;
                manifest.history_position = Some(history.position().0);
                self.save_checkpoint(&manifest).await?;
                // Spend at most 5 % of the time on checkpoints, however large the manifest grows.
                due = now + CHECKPOINT_EVERY.max(now.elapsed() * 20);
            }
        }
        Ok((manifest, written))
    }

    /// Renews the safe point hold. Returns only if GC has passed the backup's timestamp. A failed
    /// renewal is harmless, because many more follow before the hold expires.
    async fn renew_hold_loop(&self, manifest: &BackupManifest) -> CliFailure {
        loop {
            tokio::time::sleep(RENEW_HOLD_EVERY).await;
            if self.hold_safe_point(manifest, HOLD_TTL).await == Ok(false) {
                return CliFailure::error(
                    "the safe point has passed this backup's timestamp: run the command again",
                );
            }
        }
    }

    /// Holds the GC safe point at the backup's timestamp for `ttl`; a zero `ttl` releases the hold.
    /// Returns false if the safe point is already past that timestamp.
    async fn hold_safe_point(&self, manifest: &BackupManifest, ttl: Duration) -> CliResult<bool> {
        let (service, at) =
            (format!("{BACKUP_SERVICE}{}", manifest.name()), manifest.snapshot_ts());
        Ok(self.client.placement().hold_safe_point(&service, at, ttl).await? <= at)
    }

    fn checkpoint_path(&self) -> String {
        format!("pending/{}", self.client.cluster_id())
    }
}

/// Stores a chunk unless it already exists. Avoids the paths in `condemned`, because a prune may be
/// about to delete them.
async fn upload(
    to: Repository,
    condemned: Arc<ChunkPaths>,
    format: BackupFormat,
    kind: DataKind,
    records: Vec<BulkRecord>,
    repair: bool,
) -> CliResult<(ChunkEntry, u64)> {
    let repository = to.clone();
    let is_usable = move |entry: &ChunkEntry| !condemned.contains(&repository.chunk_path(entry));
    let encode = move || chunk::encode(format, kind, records, is_usable);
    let (entry, file) = join_task(tokio::task::spawn_blocking(encode)).await?;
    let (path, size) = (to.chunk_path(&entry), to.chunk_size(&entry));
    let exists = match repair {
        // An unreadable chunk is rewritten too.
        true => to.get(&path).await.is_ok_and(|stored| stored.as_ref() == Some(&file)),
        false => to.size(&path).await? == Some(size),
    };
    if exists {
        return Ok((entry, 0));
    }
    to.put_chunk(&path, file).await?;
    Ok((entry, size))
}

fn forked_error() -> CliFailure {
    CliFailure::error("the cluster's history has forked during the backup: run the command again")
}

/// Adds advice to a failed backup. Below cluster version [`RAW_EXTENSIONS_SINCE`], a store may be
/// too old to return expiry times, and then rejects the scan.
fn with_hint(mut failure: CliFailure, cluster_version: u32) -> CliFailure {
    if failure.cause.as_deref().is_some_and(is_fork) {
        return forked_error();
    }
    let is_refused = matches!(failure.cause.as_deref(), Some(Error::Refused { .. }));
    if is_refused && cluster_version < RAW_EXTENSIONS_SINCE {
        failure.message +=
            "; a store may run a version without backup support and must be upgraded";
    }
    with_resume_hint(failure)
}
