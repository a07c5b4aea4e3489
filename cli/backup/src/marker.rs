//! Marks a repository as encrypted, checks its key, and keeps older releases out of it.
//!
//! The data of an encrypted repository is under `encrypted/`, which older releases never access.
//! The paths that they do access hold files that make their commands fail.

use quorate_client::{Timestamp, bulk::BulkRecord};
use serde::{Deserialize, Serialize};

use crate::chunk;
use crate::encryption::RepositoryKey;
use crate::error::BackupResult;
use crate::manifest::{BackupFormat, BackupManifest, DataKind, verify_checksum, with_checksum};
use crate::protocol::{Inventory, SharedFiles as _};
use crate::repository::Repository;

/// The path of the *marker*, the file that declares the repository encrypted and identifies its
/// key. Older releases read it as the latest manifest, and report that its format is too new.
const MARKER_PATH: &str = "backups/99991231T235959.999Z";
const ENCRYPTED_FORMAT: u32 = 3;
const NEEDS_KEY: &str = "is encrypted: pass its key with --key-file";

#[derive(Serialize, Deserialize)]
struct EncryptionMarker {
    format: u32,
    #[serde(default)]
    key_id: String,
}

/// Returns the view of the repository at `root` for `key`. Fails if the key is wrong, missing or
/// superfluous. With a key, the view is encrypted even if the marker has been removed.
pub(crate) async fn unlock(
    root: &Repository,
    key: Option<&RepositoryKey>,
) -> BackupResult<Repository> {
    let expected = read_key_id(root).await?;
    let Some(key) = key else {
        return match expected {
            Some(_) => Err(root.error(NEEDS_KEY)),
            // An older release may have written unencrypted backups here. They stay readable.
            None if !root.list("backups").await?.is_empty() => Ok(root.clone()),
            None => refuse_encrypted_data(root).await.map(|()| root.clone()),
        };
    };
    let encrypted = root.encrypted(Some(key.clone()));
    let has_plaintext = root.list("backups").await?.iter().any(|file| file.path() != MARKER_PATH);
    let is_right_key = match expected {
        Some(id) => id == key.id(),
        None => {
            let backups = Inventory::read(&encrypted, &[]).await?.backups;
            if backups.is_empty() && (has_plaintext || !root.stored_chunks().await?.is_empty()) {
                return Err(root.error(
                    "is not encrypted: omit --key-file, or use a new directory or prefix for \
                     encrypted backups",
                ));
            }
            backups.is_empty() || backups.iter().any(|backup| backup.summary.is_ok())
        }
    };
    if !is_right_key {
        return Err(root.error("is encrypted with a different key than the one in --key-file"));
    }
    if has_plaintext {
        let warning = root.error("also holds unencrypted backups, which are ignored");
        root.note(&format!("warning: {}", warning.message));
    }
    Ok(encrypted)
}

/// Keeps a command from writing unencrypted files to an encrypted repository, and encrypted files
/// to an unmarked one. A repository can be replaced while a command runs, as when its volume is
/// mounted or unmounted.
pub(crate) struct EncryptionGuard {
    root: Repository,
    key: Option<RepositoryKey>,
    cluster_id: u64,
}

impl EncryptionGuard {
    /// Prepares a repository that [`unlock`] has accepted for backups of this cluster.
    pub(crate) async fn new(
        root: Repository,
        key: Option<RepositoryKey>,
        cluster_id: u64,
    ) -> BackupResult<Self> {
        match &key {
            Some(key) => mark_encrypted(&root, key, cluster_id).await?,
            None => refuse_encrypted_data(&root).await?,
        }
        Ok(Self { root, key, cluster_id })
    }

    /// Fails if the repository no longer matches the key. Writes a missing marker again.
    pub(crate) async fn check(&self) -> BackupResult {
        if read_key_id(&self.root).await? != self.key.as_ref().map(RepositoryKey::id) {
            unlock(&self.root, self.key.as_ref()).await?;
            if let Some(key) = &self.key {
                mark_encrypted(&self.root, key, self.cluster_id).await?;
            }
        }
        Ok(())
    }
}

/// Returns whether `root` is known to have a marker.
pub(crate) async fn is_marked(root: &Repository) -> bool {
    root.size(MARKER_PATH).await.is_ok_and(|size| size.is_some())
}

/// Fails if a repository holds encrypted files, although it has lost its marker.
async fn refuse_encrypted_data(root: &Repository) -> BackupResult {
    let data = root.encrypted(None);
    // A directory with a marker of its own is a separate repository that has this name by chance.
    if data.local_dir().is_some_and(|dir| !dir.is_dir()) || is_marked(&data).await {
        return Ok(());
    }
    for dir in ["backups", "pending", "log"] {
        if !data.list(dir).await?.is_empty() {
            return Err(root.error(NEEDS_KEY));
        }
    }
    Ok(())
}

/// Marks the repository as encrypted with `key`, before a backup of this cluster. Safe to repeat.
async fn mark_encrypted(root: &Repository, key: &RepositoryKey, cluster_id: u64) -> BackupResult {
    let marker = serde_json::json!(EncryptionMarker { format: ENCRYPTED_FORMAT, key_id: key.id() });
    root.put_new(MARKER_PATH, with_checksum(&marker.to_string())).await?;
    if read_key_id(root).await? != Some(key.id()) {
        return Err(root.error("is being created by another command: run this one again"));
    }
    // In older releases, `backup create` skips unreadable manifests, including the marker. It does
    // fail if it cannot open or resume its checkpoint, `pending/CLUSTER`. So put a regular file in
    // place of the `pending` directory if possible, and otherwise write an unresumable checkpoint.
    if root.local_dir().is_some_and(|dir| !dir.join("pending").is_dir()) {
        let text = "This file keeps older releases from writing to this encrypted repository.\n";
        root.put_new("pending", text).await.map(drop)
    } else {
        let checkpoint = unresumable_checkpoint(cluster_id).encode();
        root.put_new(&format!("pending/{cluster_id}"), checkpoint).await.map(drop)
    }
}

/// Returns a backup checkpoint that never expires and cannot be resumed. Placement rejects its
/// future timestamp. If a placement version accepts the timestamp, resuming still fails, because
/// the checkpoint's last key is too long to start a scan from.
fn unresumable_checkpoint(cluster_id: u64) -> BackupManifest {
    let (format, at) = (BackupFormat::V1, Timestamp::from_u64(u64::MAX >> 1));
    let key = "encrypted-".repeat(2 << 10).into();
    let records = vec![BulkRecord { key, value: "".into(), expires_ms: None }];
    let mut manifest = BackupManifest::new(format, cluster_id, at);
    manifest.chunks.push(chunk::encode(format, DataKind::Raw, records, |_| true).0);
    manifest
}

async fn read_key_id(root: &Repository) -> BackupResult<Option<String>> {
    let Some(file) = root.get(MARKER_PATH).await? else { return Ok(None) };
    match verify_checksum(&file).ok().and_then(|line| serde_json::from_slice(line).ok()) {
        Some(EncryptionMarker { format: ENCRYPTED_FORMAT, key_id }) => Ok(Some(key_id)),
        Some(EncryptionMarker { format, .. }) => {
            Err(root.error(format!("has format {format}: use a newer release")))
        }
        None => Err(root.file_error(
            MARKER_PATH,
            "is damaged. It only marks the repository as encrypted: remove it, and the next backup \
             with --key-file writes it again",
        )),
    }
}
