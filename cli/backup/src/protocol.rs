//! The protocol that lets backups and prunes share a repository without locks or clocks
//! (`docs/design/feeds.md#pruning`). Its only IO is the `SharedFiles` trait.
//!
//! Each side announces its intent, and then reads the other side's announcements:
//!
//! - A backup writes a *claim*, which is a copy of its manifest. It publishes the manifest only if
//!   none of its chunks is in a deletion list, and all of them exist.
//! - A prune writes a *deletion list*. It deletes only those of the listed chunks that no claim or
//!   manifest references.
//!
//! Whichever side writes second sees the other. Announcements never expire, because a paused
//! process cannot be distinguished from a crashed one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::error::{BackupError, BackupResult};
use crate::manifest::{BackupManifest, ChunkEntry, verify_checksum, with_checksum};

/// The directories of manifests, in the order in which a backup moves through them. Reading them
/// in this order cannot miss a backup that moves meanwhile.
const MANIFEST_DIRS: [&str; 3] = ["pending", "claims", "backups"];
/// Maximum number of chunks in a deletion list.
const MAX_BATCH: usize = 256;

/// Paths of chunk files.
pub(crate) type ChunkPaths = BTreeSet<String>;

/// The repository operations that the protocol needs. Each must observe all completed writes.
pub(crate) trait SharedFiles {
    /// Lists the validly named files in `dir`.
    async fn list(&self, dir: &'static str) -> BackupResult<Vec<ListedFile>>;
    /// Reads a file if it exists. Separates repository errors (outer) from file errors (inner).
    async fn load(&self, path: &str) -> BackupResult<Option<BackupResult<Bytes>>>;
    /// Writes a file atomically. Returns false if it already exists.
    async fn create(&self, path: &str, file: Bytes) -> BackupResult<bool>;
    /// Deletes those of the files that exist, in any order. The deletion of a backup is durable.
    async fn remove(&self, paths: &[&str]) -> BackupResult;
    /// Returns the paths and sizes of all chunk files.
    async fn stored_chunks(&self) -> BackupResult<BTreeMap<String, u64>>;
    /// Returns the path of a chunk's file.
    fn chunk_path(&self, entry: &ChunkEntry) -> String;
    /// Creates an error that consists of the file's full name and `what`.
    fn file_error(&self, path: &str, what: impl std::fmt::Display) -> BackupError;
}

/// A file in a directory listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListedFile {
    pub(crate) dir: &'static str,
    pub(crate) name: String,
    /// Changes when the file is replaced.
    pub(crate) version: String,
}

impl ListedFile {
    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.dir, self.name)
    }

    /// Reads and parses the file. Returns `None` if it has been deleted since it was listed.
    async fn parse<T>(
        &self,
        files: &impl SharedFiles,
        parse: impl Fn(&[u8]) -> Result<T, String>,
    ) -> BackupResult<Option<BackupResult<T>>> {
        let error = |why: String| files.file_error(&self.path(), why);
        Ok(match files.load(&self.path()).await? {
            Some(file) => Some(file.and_then(|file| parse(&file).map_err(error))),
            // A dangling symbolic link, for example, must not count as a deleted backup.
            None if files.list(self.dir).await?.contains(self) => {
                Some(Err(error("is listed, but cannot be opened".to_owned())))
            }
            None => None,
        })
    }
}

/// The outcome of [`publish`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Publication {
    Published,
    /// Another run has published a manifest with the same name.
    NameTaken,
    /// The chunk at this index is missing or may be deleted, so nothing was published.
    LostChunk(usize),
    /// The backup was deleted while it was being published.
    Deleted,
}

/// Publishes a manifest if all its chunks exist and no prune can delete them. `id` must be unique.
pub(crate) async fn publish(
    files: &impl SharedFiles,
    manifest: &BackupManifest,
    id: u64,
) -> BackupResult<Publication> {
    let (name, file) = (manifest.name(), Bytes::from(manifest.encode()));
    let (claim, path) = (format!("claims/{name}-{id:016x}"), format!("backups/{name}"));
    announce(files, &claim, file.clone()).await?;
    let outcome = match first_lost_chunk(files, manifest).await {
        Err(failure) => Err(failure),
        Ok(Some(index)) => Ok(Publication::LostChunk(index)),
        Ok(None) => {
            // After an error the claim stays, because the write may still take effect.
            let is_written = files.create(&path, file).await?;
            let claims = files.list("claims").await.map_err(|failure| match is_written {
                true => failure.after("the backup is written"),
                false => failure,
            })?;
            let is_claimed = claims.iter().any(|file| file.path() == claim);
            match (is_claimed, is_written) {
                (true, true) => Ok(Publication::Published),
                (true, false) => Ok(Publication::NameTaken),
                (false, true) => files.remove(&[&path]).await.map(|()| Publication::Deleted),
                (false, false) => Ok(Publication::Deleted),
            }
        }
    };
    // Ignore a failure, because the backup's credentials may not allow deletion. A leftover claim
    // is deleted with its backup.
    let _ = files.remove(&[&claim]).await;
    outcome
}

async fn first_lost_chunk(
    files: &impl SharedFiles,
    manifest: &BackupManifest,
) -> BackupResult<Option<usize>> {
    // Read the deletion lists first. A prune removes its list after the chunks, so a chunk that it
    // deletes is then seen as either listed or missing.
    let condemned = condemned_chunks(files).await?;
    let stored = files.stored_chunks().await?;
    let mut paths = manifest.chunks.iter().map(|entry| files.chunk_path(entry));
    Ok(paths.position(|path| condemned.contains(&path) || !stored.contains_key(&path)))
}

/// Returns the chunks in all deletion lists. A prune may delete them at any time.
pub(crate) async fn condemned_chunks(files: &impl SharedFiles) -> BackupResult<ChunkPaths> {
    let parse = |file: &[u8]| {
        serde_json::from_slice::<ChunkPaths>(verify_checksum(file)?)
            .map_err(|error| format!("is not a deletion list: {error}"))
    };
    let mut condemned = ChunkPaths::new();
    for file in files.list("deleting").await? {
        let paths = file.parse(files, parse).await?.transpose().map_err(|failure| {
            BackupError::new(format!("{}; remove it while no prune is running", failure.message))
        })?;
        condemned.extend(paths.into_iter().flatten());
    }
    Ok(condemned)
}

/// Writes a file with a unique name, and returns once other processes can see it.
pub(crate) async fn announce(files: &impl SharedFiles, path: &str, file: Bytes) -> BackupResult {
    // A retried write can conflict with its own first attempt.
    match files.create(path, file).await? || files.load(path).await?.is_some() {
        true => Ok(()),
        false => Err(files.file_error(path, "cannot be written: the server reports a conflict")),
    }
}

/// A manifest file of a complete or unfinished backup.
#[derive(Clone, Debug)]
pub struct StoredBackup {
    pub(crate) file: ListedFile,
    /// The name of the backup.
    pub name: String,
    /// The contents, or the reason why the file is unreadable.
    pub summary: BackupResult<BackupSummary>,
}

impl StoredBackup {
    /// Returns whether the backup is complete.
    pub fn is_published(&self) -> bool {
        self.file.dir == "backups"
    }

    /// Reads the manifest. Returns `None` if it has been deleted since it was listed.
    pub(crate) async fn manifest(
        &self,
        files: &impl SharedFiles,
    ) -> BackupResult<Option<BackupManifest>> {
        self.file.parse(files, BackupManifest::decode).await?.transpose()
    }
}

/// A manifest with totals instead of chunks.
#[derive(Clone, Debug)]
pub struct BackupSummary {
    /// The cluster that was backed up.
    pub cluster_id: u64,
    /// The snapshot timestamp of the transactional data.
    pub snapshot_ts: quorate_client::Timestamp,
    /// When the progress was last saved, in Unix milliseconds by placement's clock.
    pub checkpoint_ms: u64,
    pub(crate) finished_ts: Option<u64>,
    /// The number of keys.
    pub keys: u64,
    /// The size of the keys and values.
    pub bytes: u64,
    /// The size of the chunk files.
    pub stored_bytes: u64,
}

/// The manifests of a repository, and the chunks that they reference.
#[derive(Default)]
pub(crate) struct Inventory {
    /// In the order of [`MANIFEST_DIRS`].
    pub(crate) backups: Vec<StoredBackup>,
    /// Also includes the chunks of manifests that only an earlier refresh found.
    referenced: ChunkPaths,
}

impl Inventory {
    /// Reads all manifests except those in `ignored`.
    pub(crate) async fn read(
        files: &impl SharedFiles,
        ignored: &[StoredBackup],
    ) -> BackupResult<Self> {
        let mut inventory = Self::default();
        inventory.refresh(files, ignored).await?;
        Ok(inventory)
    }

    /// Lists the manifests again, and reads those that are new or have changed.
    async fn refresh(
        &mut self,
        files: &impl SharedFiles,
        ignored: &[StoredBackup],
    ) -> BackupResult {
        let mut known: BTreeMap<_, _> =
            self.backups.drain(..).map(|backup| (backup.file.clone(), backup)).collect();
        for dir in MANIFEST_DIRS {
            for file in files.list(dir).await? {
                if let Some(backup) = known.remove(&file) {
                    self.backups.push(backup);
                } else if !ignored.iter().any(|backup| backup.file.path() == file.path())
                    && let Some(manifest) = file.parse(files, BackupManifest::decode).await?
                {
                    let chunks = manifest.iter().flat_map(|manifest| &manifest.chunks);
                    self.referenced.extend(chunks.map(|entry| files.chunk_path(entry)));
                    self.backups.push(summarize(file, manifest));
                }
            }
        }
        Ok(())
    }

    /// Returns whether a manifest with this name has been published.
    fn is_published(&self, name: &str) -> bool {
        self.backups.iter().any(|backup| backup.is_published() && backup.name == name)
    }

    /// Returns the unreadable and unfinished backups. They block garbage collection, because their
    /// full set of chunks is unknown: an unfinished backup may have written chunks since its last
    /// checkpoint. If those were deleted, the backup would have to scan their keys again, and an
    /// older release, which writes no claim, could publish a manifest with missing chunks.
    pub(crate) fn blockers(&self) -> Vec<StoredBackup> {
        let blocks = |backup: &&StoredBackup| {
            backup.summary.is_err()
                || (backup.file.dir == "pending" && !self.is_published(&backup.name))
        };
        self.backups.iter().filter(blocks).cloned().collect()
    }

    /// Returns the paths and sizes of the unreferenced chunks, or none if there is a blocker.
    pub(crate) async fn garbage(
        &self,
        files: &impl SharedFiles,
    ) -> BackupResult<Vec<(String, u64)>> {
        if !self.blockers().is_empty() {
            return Ok(Vec::new());
        }
        let stored = files.stored_chunks().await?.into_iter();
        Ok(stored.filter(|(path, _)| !self.referenced.contains(path)).collect())
    }
}

/// Reads the manifests of the complete backups, oldest first.
pub(crate) async fn published_backups(files: &impl SharedFiles) -> BackupResult<Vec<StoredBackup>> {
    let mut backups = Vec::new();
    for file in files.list("backups").await? {
        if let Some(manifest) = file.parse(files, BackupManifest::decode).await? {
            backups.push(summarize(file, manifest));
        }
    }
    Ok(backups)
}

fn summarize(file: ListedFile, manifest: BackupResult<BackupManifest>) -> StoredBackup {
    let name = match &manifest {
        Ok(manifest) if file.dir == "pending" => manifest.name(),
        Ok(_) | Err(_) => file.name.split('-').next().unwrap_or_default().to_owned(),
    };
    let summary = manifest.map(|manifest| BackupSummary {
        cluster_id: manifest.cluster_id,
        snapshot_ts: manifest.snapshot_ts(),
        checkpoint_ms: manifest.checkpoint_ms,
        finished_ts: manifest.finished,
        keys: manifest.sum(|chunk| chunk.keys),
        bytes: manifest.sum(|chunk| chunk.bytes),
        stored_bytes: manifest.sum(|chunk| chunk.stored_bytes),
    });
    StoredBackup { file, name, summary }
}

/// Deletes manifest files, which must be in the order of [`Inventory::backups`]. The published
/// manifest is then deleted last, so an interruption cannot make a complete backup look unfinished.
pub(crate) async fn delete_backups(
    files: &impl SharedFiles,
    backups: &[StoredBackup],
) -> BackupResult {
    for StoredBackup { file, name, .. } in backups {
        // A newer backup of the same cluster may have replaced the manifest in `pending/`.
        let is_replaced = file.dir == "pending"
            && (file.parse(files, BackupManifest::decode).await?)
                .is_none_or(|current| current.is_ok_and(|current| current.name() != *name));
        if !is_replaced {
            files.remove(&[&file.path()]).await?;
        }
    }
    Ok(())
}

/// The result of [`collect_garbage`].
pub(crate) struct GarbageCollectionResult {
    /// The paths and sizes of the deleted chunks.
    pub(crate) chunks: Vec<(String, u64)>,
    /// The backups that stopped the collection; see [`Inventory::blockers`].
    pub(crate) blockers: Vec<StoredBackup>,
}

/// Deletes the chunks that no backup needs. `new_id` must return unique numbers.
pub(crate) async fn collect_garbage(
    files: &impl SharedFiles,
    mut new_id: impl FnMut() -> u64,
) -> BackupResult<GarbageCollectionResult> {
    let mut inventory = Inventory::read(files, &[]).await?;
    let mut garbage = inventory.garbage(files).await?;
    // The first deletion lists are small, so that they fit on a nearly full disk.
    let (mut deleted, mut batch_size) = (Vec::new(), 2);
    while !garbage.is_empty() && inventory.blockers().is_empty() {
        let mut batch = garbage.split_off(garbage.len().saturating_sub(batch_size));
        let list = format!("deleting/{:016x}", new_id());
        let line = serde_json::json!(paths(&batch)).to_string();
        announce(files, &list, with_checksum(&line).into()).await?;
        let refreshed = inventory.refresh(files, &[]).await;
        if refreshed.is_ok() && inventory.blockers().is_empty() {
            batch.retain(|(path, _)| !inventory.referenced.contains(path));
            // After an error the list stays, because the deletion may still take effect.
            files.remove(&paths(&batch)).await?;
            deleted.extend(batch);
        }
        refreshed.and(files.remove(&[&list]).await)?;
        batch_size = (batch_size * 8).min(MAX_BATCH);
    }
    Ok(GarbageCollectionResult { chunks: deleted, blockers: inventory.blockers() })
}

fn paths(chunks: &[(String, u64)]) -> Vec<&str> {
    chunks.iter().map(|(path, _)| path.as_str()).collect()
}

#[cfg(test)]
#[path = "protocol_tests.rs"]
mod tests;
