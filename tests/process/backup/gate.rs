//! Holds a backup or a restore at one file of its repository.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_test_support::Cluster;
use serde_json::Value;
use tempfile::TempDir;

use super::{backup, json};

/// A FIFO in place of a file, which blocks every process that opens it.
///
/// Dropping the gate puts the file back. Kill or stop the blocked process first: a stopped process
/// opens the path again when it continues.
pub(super) struct FileGate {
    path: PathBuf,
    /// Keeps the original file, if there was one.
    saved: TempDir,
}

impl FileGate {
    pub(super) fn at(path: PathBuf) -> Self {
        let saved = tempfile::tempdir().unwrap();
        if path.exists() {
            fs::rename(&path, saved.path().join("file")).unwrap();
        }
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
        Self { path, saved }
    }

    /// Holds the next backup with 16 KiB chunks at its second chunk, after its first checkpoint.
    pub(super) fn for_backup(cluster: &Cluster) -> Self {
        // Chunks are named by their content, so a backup elsewhere shows the name.
        let created = json(backup(cluster, "create probe --chunk-kib 16 --mib-per-sec 0"));
        let probe = cluster.home().join("probe");
        let second = chunk_paths(&probe, created["name"].as_str().unwrap()).remove(1);
        fs::remove_dir_all(probe).unwrap();
        Self::at(cluster.home().join("repo").join(second))
    }

    /// Holds a resumed restore of the backup `name` at its last chunk. A new one would be held
    /// earlier, while it checks the chunks.
    pub(super) fn for_restore(repository: &Path, name: &str) -> Self {
        Self::at(repository.join(chunk_paths(repository, name).pop().unwrap()))
    }
}

impl Drop for FileGate {
    fn drop(&mut self) {
        if fs::rename(self.saved.path().join("file"), &self.path).is_err() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns the relative paths of a backup's chunks, in the manifest's order.
fn chunk_paths(repository: &Path, name: &str) -> Vec<String> {
    let text = fs::read_to_string(repository.join("backups").join(name)).unwrap();
    let manifest: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
    let path = |chunk: &Value| {
        let digest = chunk["blake3"].as_str().unwrap();
        format!("chunks/{}/{digest}", &digest[..2])
    };
    manifest["chunks"].as_array().unwrap().iter().map(path).collect()
}
