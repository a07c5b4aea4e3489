//! Stores the chunks of a backup, and decides whether an existing file can be reused
//! (`docs/design/feeds.md#reusing-chunks`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_client::bulk::BulkRecord;

use crate::error::BackupResult;
use crate::manifest::{BackupFormat, BackupManifest, ChunkEntry, DataKind};
use crate::protocol::{self, ChunkPaths, SharedFiles as _};
use crate::repository::{FileState, Repository};
use crate::{chunk, join_task};

/// Stores the chunks of one scan.
pub(crate) struct ChunkUploader {
    repository: Repository,
    format: BackupFormat,
    /// The paths to avoid, because a prune may be about to delete them.
    condemned: ChunkPaths,
    /// The ETags that earlier backups have recorded, by path.
    recorded: BTreeMap<String, String>,
    /// Whether to read existing chunks even if their ETags match.
    repair: bool,
}

/// The state of the file that a chunk would reuse.
enum ExistingChunk {
    Absent,
    Damaged,
    Intact { etag: Option<String> },
}

impl ChunkUploader {
    /// Prepares the uploads of `backup`.
    pub(crate) async fn new(
        repository: &Repository,
        backup: &BackupManifest,
        repair: bool,
    ) -> BackupResult<Arc<Self>> {
        Ok(Arc::new(Self {
            repository: repository.clone(),
            format: backup.format,
            condemned: protocol::condemned_chunks(repository).await?,
            recorded: recorded_etags(repository, backup.cluster_id).await?,
            repair,
        }))
    }

    /// Stores a chunk unless an intact copy exists. Also returns the number of bytes written.
    pub(crate) async fn upload(
        self: Arc<Self>,
        kind: DataKind,
        records: Vec<BulkRecord>,
    ) -> BackupResult<(ChunkEntry, u64)> {
        let this = Arc::clone(&self);
        let encode = tokio::task::spawn_blocking(move || {
            let is_usable =
                |entry: &ChunkEntry| !this.condemned.contains(&this.repository.chunk_path(entry));
            chunk::encode(this.format, kind, records, is_usable)
        });
        let (entry, file) = join_task(encode).await?;
        let path = self.repository.chunk_path(&entry);
        let size = self.repository.chunk_size(&entry);
        match self.check(&path, size, &file).await? {
            ExistingChunk::Intact { etag } => return Ok((ChunkEntry { etag, ..entry }, 0)),
            ExistingChunk::Absent => {}
            ExistingChunk::Damaged => {
                let finding = self.repository.file_error(&path, "is damaged: writing it again");
                self.repository.note(&finding.message);
            }
        }
        let etag = self.repository.put_chunk(&path, file).await?;
        Ok((ChunkEntry { etag, ..entry }, size))
    }

    /// Checks whether the file at `path` holds `file`, and has the stored size `expected_size`.
    async fn check(
        &self,
        path: &str,
        expected_size: u64,
        file: &Bytes,
    ) -> BackupResult<ExistingChunk> {
        let FileState { size, etag } = match self.repository.state(path).await {
            Ok(Some(state)) => state,
            Ok(None) => return Ok(ExistingChunk::Absent),
            // In a directory, an error concerns this file; in a bucket, usually the network.
            Err(_) if self.repository.local_dir().is_some() => return Ok(ExistingChunk::Damaged),
            Err(failure) => return Err(failure),
        };
        if size != expected_size {
            return Ok(ExistingChunk::Damaged);
        }
        if !self.repair
            && let Some(reported) = &etag
            && (self.recorded.get(path) == Some(reported)
                || self.repository.matches_md5(path, file.clone(), reported).await)
        {
            return Ok(ExistingChunk::Intact { etag });
        }
        Ok(match self.repository.load(path).await? {
            Some(Ok(stored)) if stored == file => ExistingChunk::Intact { etag },
            Some(_) => ExistingChunk::Damaged,
            None => ExistingChunk::Absent,
        })
    }
}

/// Returns the ETags in the cluster's newest readable manifest, and in all later ones.
async fn recorded_etags(
    repository: &Repository,
    cluster_id: u64,
) -> BackupResult<BTreeMap<String, String>> {
    let mut etags = BTreeMap::new();
    if repository.local_dir().is_some() {
        return Ok(etags);
    }
    for name in repository.manifest_names("backups").await?.iter().rev() {
        let Ok(manifest) = repository.load_backup(name).await else { continue };
        for entry in &manifest.chunks {
            if let Some(etag) = &entry.etag {
                etags.entry(repository.chunk_path(entry)).or_insert_with(|| etag.clone());
            }
        }
        if manifest.cluster_id == cluster_id {
            break;
        }
    }
    Ok(etags)
}
