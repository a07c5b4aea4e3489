//! Takes a full backup: scans all keys once and uploads the chunks during the scan.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_client::bulk::{BulkRecord, BulkScan};
use quorate_client::history::{HistoryGuard, is_fork};
use quorate_proto::Tso;
use quorate_proto::access::{BACKUP_HOLD, BACKUP_SERVICE};
use tokio::{sync::mpsc, task::JoinHandle};

use crate::chunk::Chunker;
use crate::encryption::RepositoryKey;
use crate::error::{BackupError, BackupResult, with_required_role, with_resume_hint};
use crate::integrity::{ChunkChecker, Evidence};
use crate::manifest::{BackupManifest, ChunkEntry, DataKind};
use crate::marker::EncryptionGuard;
use crate::protocol::{self, Publication, SharedFiles as _};
use crate::repository::{Repository, RepositoryOptions};
use crate::restore::CHECKPOINT_KEY;
use crate::revisions::EtcdRevisions;
use crate::throttle::ByteThrottle;
use crate::upload::ChunkUploader;
use crate::{CHECKPOINT_EVERY, configuration, join_task, marker, max_transfers};

/// How long an interrupted backup holds back the GC safe point and can be resumed.
const HOLD_TTL: Duration = BACKUP_HOLD;
const RENEW_HOLD_EVERY: Duration = Duration::from_secs(30);
/// Pages per second of a rate-limited scan. Pages are kept small because each one delays writers.
const PAGES_PER_SEC: usize = 256;
/// Minimum page size of a rate-limited scan.
const MIN_PAGE_BYTES: usize = 64 << 10;
/// Maximum number of scans in one run. A scan is repeated if one of its chunks has been deleted.
const MAX_SCANS: usize = 5;

/// How full backups are taken.
#[derive(Clone, Copy, Debug)]
pub struct BackupOptions {
    /// Maximum read rate in MiB of keys and values per second; 0 for no limit.
    pub mib_per_sec: u32,
    /// Average chunk size in KiB, from 16 to 16,384.
    pub chunk_kib: u64,
    /// Whether to start over, and to read existing chunks even if a bucket's checksums match.
    pub repair: bool,
}

/// A repository that has accepted its key, and can receive backups.
pub struct BackupTarget {
    root: Repository,
    key: Option<RepositoryKey>,
    repository: Repository,
}

impl BackupTarget {
    /// Opens or creates the repository. For a directory, sets the umask of the process so that only
    /// the owner can access new files.
    pub async fn open(options: &RepositoryOptions) -> BackupResult<Self> {
        let key = options.key()?;
        let root = options.create_root().await?;
        let repository = marker::unlock(&root, key.as_ref()).await?;
        Ok(Self { root, key, repository })
    }
}

/// A chunk upload in flight. Yields the manifest entry and the number of bytes written.
type ChunkUpload = JoinHandle<BackupResult<(ChunkEntry, u64)>>;

/// Takes full backups of one cluster into one repository.
pub struct BackupJob {
    options: BackupOptions,
    client: Client,
    pub(crate) repository: Repository,
    pub(crate) encryption: EncryptionGuard,
}

/// The result of [`BackupJob::create`].
pub struct CreatedBackup {
    /// The name of the backup.
    pub name: String,
    /// The number of keys.
    pub keys: u64,
    /// The size of the keys and values.
    pub bytes: u64,
    /// The size of the chunk files that this run has written.
    pub written_bytes: u64,
    /// The number of keys that an interrupted run had stored.
    pub resumed_keys: u64,
}

impl BackupJob {
    /// Prepares the repository for the cluster's backups.
    pub async fn open(
        target: BackupTarget,
        client: Client,
        options: BackupOptions,
    ) -> BackupResult<Self> {
        let BackupTarget { root, key, repository } = target;
        let encryption = EncryptionGuard::new(root, key, client.cluster_id()).await?;
        Ok(Self { options, client, repository, encryption })
    }

    /// Takes a backup, or resumes an unfinished one.
    pub async fn create(&self) -> BackupResult<CreatedBackup> {
        self.warn_of_fork().await?;
        self.run(Tso::ZERO).await
    }

    /// Warns if the cluster has lost the history that its newest backup belongs to.
    async fn warn_of_fork(&self) -> BackupResult {
        if let Some(name) = self.repository.manifest_names("backups").await?.pop()
            && let Ok(newest) = self.repository.load_backup(&name).await
            && newest.cluster_id == self.client.cluster_id()
            && self.has_forked_since(&newest).await?
        {
            self.repository.note(&format!(
                "warning: the cluster's history has forked since backup {name}, which may hold \
                 writes that this backup will lack"
            ));
        }
        Ok(())
    }

    /// Returns whether the cluster may have lost data that `backup` has read.
    async fn has_forked_since(&self, backup: &BackupManifest) -> BackupResult<bool> {
        let started = Tso(backup.snapshot_ts().as_u64());
        let response = self.client.placement().history(started).await?;
        let position = backup.history_position.or(backup.finished).map_or(started, Tso);
        Ok(response.last_recovery > backup.last_recovery.unwrap_or(0)
            || response.history.unwrap_or_default().excludes(position))
    }

    async fn save_checkpoint(&self, manifest: &BackupManifest) -> BackupResult {
        self.encryption.check().await?;
        self.repository.put(&self.checkpoint_path(), manifest.encode()).await.map(drop)
    }

    /// Takes a backup. Resumes an unfinished one only if its timestamp is at least `not_before`.
    pub(crate) async fn run(&self, not_before: Tso) -> BackupResult<CreatedBackup> {
        if self.client.get(CHECKPOINT_KEY).await.map_err(with_required_role)?.is_some() {
            return Err(unfinished_restore_error());
        }
        let initial = self.begin(not_before).await?;
        let work = async {
            let intact = self.without_damage(initial.clone()).await.map_err(with_resume_hint)?;
            BackupResult::Ok((intact.sum(|chunk| chunk.keys), self.complete(intact).await?))
        };
        let (resumed_keys, (manifest, written)) = tokio::select! {
            done = work => done?,
            failure = self.renew_hold_loop(&initial) => return Err(failure),
        };
        let released = self.hold_safe_point(&manifest, Duration::ZERO).await;
        let cleaned_up = self
            .repository
            .remove(&[&self.checkpoint_path()])
            .await
            .and(self.repository.remove_partial_chunks(HOLD_TTL).await);
        if let Err(failure) = released.and(cleaned_up) {
            self.repository.note(&format!(
                "the backup is complete, but its cleanup failed: {}",
                failure.message
            ));
        }
        Ok(CreatedBackup {
            name: manifest.name(),
            keys: manifest.sum(|chunk| chunk.keys),
            bytes: manifest.sum(|chunk| chunk.bytes),
            written_bytes: written,
            resumed_keys,
        })
    }

    /// Resumes the unfinished backup if possible, or starts a new one. Holds its GC safe point.
    async fn begin(&self, not_before: Tso) -> BackupResult<BackupManifest> {
        let file = self.repository.read_decrypted(&self.checkpoint_path()).await?;
        match file.map(|file| BackupManifest::decode(&file?)) {
            None => {}
            Some(Err(why)) => {
                self.repository.note(&format!("starting over: {} {why}", self.checkpoint_path()))
            }
            Some(Ok(earlier)) => {
                let name = earlier.name();
                let is_complete = self.repository.size(&format!("backups/{name}")).await?.is_some();
                let now = self.client.placement().timestamp().await?;
                if is_complete || self.options.repair {
                    self.hold_safe_point(&earlier, Duration::ZERO).await?;
                } else if self.has_forked_since(&earlier).await? {
                    self.repository.note(&format!(
                        "starting over: the cluster's history has forked since backup {name} began"
                    ));
                } else if earlier.snapshot_ts().as_u64() < not_before.0 {
                    // That backup may still be running, so it must keep holding back the GC safe
                    // point.
                    self.repository.note(&format!(
                        "not resuming backup {name}: it is older than the change log"
                    ));
                } else if earlier.idle_for(now) > HOLD_TTL {
                    // A resumed backup keeps its old timestamp, so a periodic job would get old
                    // data instead of a current backup.
                    self.repository
                        .note(&format!("starting over: backup {name} was abandoned too long ago"));
                } else if self.hold_safe_point(&earlier, HOLD_TTL).await? {
                    self.repository.note(&format!("resuming backup {name}"));
                    let mut resumed = earlier.resumed(now);
                    if resumed.configuration.is_none() {
                        resumed.configuration =
                            configuration::read(&self.client, &self.repository).await?;
                    }
                    return Ok(resumed);
                } else {
                    self.repository.note(&format!(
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
            manifest.configuration = configuration::read(&self.client, &self.repository).await?;
            manifest.keyspaces = crate::keyspaces::read(&self.client).await?;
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

    /// Cuts a resumed backup off before its first damaged chunk, so that the scan stores it again.
    async fn without_damage(&self, mut manifest: BackupManifest) -> BackupResult<BackupManifest> {
        // An older release recorded no ETags. The scan can check its chunks without downloads.
        if self.repository.local_dir().is_none()
            && let Some(index) = manifest.chunks.iter().position(|chunk| chunk.etag.is_none())
        {
            manifest.chunks.truncate(index);
        }
        if manifest.chunks.is_empty() {
            return Ok(manifest);
        }
        let mut checker = ChunkChecker::new(&self.repository);
        if let Some(first) = checker.check(&manifest, Evidence::Checksum).await?.first() {
            self.repository.note(&format!("{}; reading its data again", first.problem));
            manifest.chunks.truncate(first.index);
        }
        Ok(manifest)
    }

    /// Stores the rest of the backup and publishes it. Also returns the bytes written.
    async fn complete(&self, mut manifest: BackupManifest) -> BackupResult<(BackupManifest, u64)> {
        let (name, mut written) = (manifest.name(), 0);
        let position = manifest.history_position.unwrap_or(manifest.snapshot_ts().as_u64());
        let history = HistoryGuard::new(&self.client, Tso(position));
        for _ in 0..MAX_SCANS {
            let (uploads, uploading) = mpsc::channel(max_transfers());
            let scan = futures::future::try_join(
                self.read(&manifest, &history, uploads),
                self.record(manifest.clone(), &history, uploading),
            );
            let ((), (scanned, bytes)) = scan.await.map_err(with_hint)?;
            (manifest, written) = (scanned, written + bytes);
            // Without placement, the backup could neither be checked for a fork nor be a base.
            let finished = self.client.placement().timestamp().await;
            let finished = finished.map_err(|error| with_resume_hint(error.into()))?;
            manifest.history_position = Some(history.position().0);
            if self.has_forked_since(&manifest).await? {
                return Err(forked_error());
            }
            self.encryption.check().await?;
            manifest.history_position = None;
            manifest.finished = Some(finished.as_u64());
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
                    return Err(BackupError::new(format!(
                        "a different backup named {name} already exists: run the command again"
                    )));
                }
                Publication::LostChunk(index) => {
                    self.repository
                        .note("a chunk is missing or being pruned: reading its data again");
                    manifest.chunks.truncate(index);
                }
                Publication::Deleted => {
                    return Err(BackupError::new(format!(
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
    ) -> BackupResult {
        let uploader = ChunkUploader::new(&self.repository, initial, self.options.repair).await?;
        let mut throttle = ByteThrottle::new(self.options.mib_per_sec);
        let page_bytes = match self.options.mib_per_sec as usize {
            0 => usize::MAX,
            rate => (rate.saturating_mul(1 << 20) / PAGES_PER_SEC).max(MIN_PAGE_BYTES),
        };
        let mut revisions = EtcdRevisions::new(&self.client, initial.snapshot_ts());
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
                    permit.send(tokio::spawn(Arc::clone(&uploader).upload(kind, records)));
                }
            };
            let mut chunker = Chunker::new(self.options.chunk_kib << 10);
            while let Some(mut page) = scan.next_page().await? {
                if kind == DataKind::Transactional {
                    revisions.stamp(&mut page).await?;
                }
                history.check_responses().await?;
                throttle.admit(page.iter().map(|record| record.size() as u64).sum()).await;
                for record in page {
                    if kind == DataKind::Raw && record.key == CHECKPOINT_KEY {
                        return Err(unfinished_restore_error());
                    }
                    if kind == DataKind::Raw
                        && let Some(prefix) = record.key.strip_suffix(CHECKPOINT_KEY)
                    {
                        self.repository.note(&format!(
                            "the restore under the prefix `{}` is unfinished, and is backed up as \
                             far as it has come",
                            quorate_proto::key::display(prefix)
                        ));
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
    ) -> BackupResult<(BackupManifest, u64)> {
        let mut progress = self.repository.observer.progress("backup", None);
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
    async fn renew_hold_loop(&self, manifest: &BackupManifest) -> BackupError {
        loop {
            tokio::time::sleep(RENEW_HOLD_EVERY).await;
            if self.hold_safe_point(manifest, HOLD_TTL).await == Ok(false) {
                return BackupError::new(
                    "the safe point has passed this backup's timestamp: run the command again",
                );
            }
        }
    }

    /// Holds the GC safe point at the backup's timestamp for `ttl`; a zero `ttl` releases the hold.
    /// Returns false if the safe point is already past that timestamp.
    async fn hold_safe_point(
        &self,
        manifest: &BackupManifest,
        ttl: Duration,
    ) -> BackupResult<bool> {
        let (service, at) =
            (format!("{BACKUP_SERVICE}{}", manifest.name()), manifest.snapshot_ts());
        Ok(self.client.placement().hold_safe_point(&service, at, ttl).await? <= at)
    }

    fn checkpoint_path(&self) -> String {
        format!("pending/{}", self.client.cluster_id())
    }
}

fn unfinished_restore_error() -> BackupError {
    BackupError::new(format!(
        "a restore into this cluster is unfinished: resume it, or delete the key `{}`",
        quorate_proto::key::display(CHECKPOINT_KEY)
    ))
}

fn forked_error() -> BackupError {
    BackupError::new("the cluster's history has forked during the backup: run the command again")
}

/// Adds advice to a failed backup.
fn with_hint(failure: BackupError) -> BackupError {
    if failure.cause.as_deref().is_some_and(is_fork) {
        return forked_error();
    }
    with_resume_hint(failure)
}
