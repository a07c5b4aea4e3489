//! The backup repository: a directory or an S3 bucket.
//!
//! ```text
//! backups/NAME       a manifest; written last, and never overwritten
//! chunks/AB/DIGEST   a chunk, shared by all backups that contain it
//! pending/CLUSTER    the partial manifest of that cluster's unfinished backup
//! pending/.chunk-ID  a chunk that is being written (directories only)
//! ```
//!
//! Files are created atomically and durably. Files with other names are ignored.

use std::{error::Error, fmt::Display, fs, io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use object_store::{
    Error::{AlreadyExists, NotFound},
    ObjectStore, ObjectStoreExt as _, PutMode,
    local::LocalFileSystem,
};
use quorate_client::bulk::BulkRecord;
use quorate_engine::writeback;

use super::bucket::BucketArgs;
use super::manifest::{BackupFormat, BackupManifest, ChunkEntry};
use super::{chunk, http, join_task};
use crate::exit::{CliFailure, CliResult};

/// File name prefix of a chunk that is being written.
const PARTIAL_PREFIX: &str = ".chunk-";

/// The location of a repository.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RepositoryArgs {
    /// A directory, or s3://BUCKET/PREFIX (with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION)
    #[arg(value_hint = clap::ValueHint::DirPath, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    repository: String,
    #[command(flatten)]
    bucket: BucketArgs,
}

/// An open repository. Cheap to clone.
#[derive(Clone)]
pub(super) struct Repository {
    store: Arc<dyn ObjectStore>,
    location: String,
    /// The root directory, or `None` for a bucket.
    dir: Option<PathBuf>,
}

impl RepositoryArgs {
    /// Opens the repository, creating its directory if needed. Sets the umask so that only the
    /// owner can access the files and directories that this process creates.
    pub(super) fn create(&self) -> CliResult<Repository> {
        if !self.repository.contains("://") {
            // object_store has no option for file permissions.
            // SAFETY: umask has no preconditions and cannot fail.
            unsafe { libc::umask(0o077) };
            std::fs::create_dir_all(&self.repository).map_err(|error| self.unusable(error))?;
        }
        self.open()
    }

    pub(super) fn open(&self) -> CliResult<Repository> {
        let store = match self.repository.split_once("://") {
            Some(("s3", rest)) => self.bucket.open(rest).map_err(|why| self.unusable(why))?,
            Some(_) => return Err(self.unusable("expected a directory or s3://BUCKET/PREFIX")),
            None => {
                std::fs::read_dir(&self.repository).map_err(|error| self.unusable(error))?;
                let dir = LocalFileSystem::new_with_prefix(&self.repository);
                Arc::new(dir.map_err(|error| self.unusable(error))?.with_fsync(true))
            }
        };
        let location = self.repository.trim_end_matches('/').to_owned();
        let dir = (!self.repository.contains("://")).then(|| self.repository.clone().into());
        Ok(Repository { store, location, dir })
    }

    fn unusable(&self, why: impl Display) -> CliFailure {
        CliFailure::error(format!("{} cannot be used: {why}", self.repository))
    }
}

/// Returns whether `name` has the form of [`BackupManifest::name`].
fn is_backup_name(name: &str) -> bool {
    let form = name.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    form.eq(*b"00000000T000000.000Z")
}

impl Repository {
    /// Returns the names of the manifests in `backups` or `pending`, sorted.
    pub(super) async fn names(&self, dir: &str) -> CliResult<Vec<String>> {
        Ok(self.listing(dir).await?.0)
    }

    /// Lists `backups` or `pending`. Returns the sorted names of the manifests, and of all other
    /// files that are not hidden.
    pub(super) async fn listing(&self, dir: &str) -> CliResult<(Vec<String>, Vec<String>)> {
        let mut names = self.files(dir).await?;
        names.retain(|name| !name.starts_with('.'));
        names.sort();
        Ok(names.into_iter().partition(|name| match dir {
            "pending" => name.parse::<u64>().is_ok(),
            _ => is_backup_name(name),
        }))
    }

    async fn files(&self, dir: &str) -> CliResult<Vec<String>> {
        let Some(root) = &self.dir else {
            let listed = self.store.list_with_delimiter(Some(&dir.into())).await;
            let files = listed.map_err(|error| self.failed(dir, "listed", &error))?.objects;
            // S3 lists a directory marker under the path of the directory itself.
            let files = files.iter().filter(|file| file.location.as_ref() != dir);
            return Ok(files.filter_map(|file| file.location.filename()).map(Into::into).collect());
        };
        // object_store fails a whole listing if one file name has a control character or is not
        // UTF-8.
        let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        let entries = fs::read_dir(root.join(dir));
        match entries.and_then(|entries| entries.map(|entry| entry.map(name)).collect()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names.map_err(|error| self.failed(dir, "listed", &error)),
        }
    }

    /// Returns the names of all complete backups, oldest first. Fails if there is none.
    pub(super) async fn backups(&self) -> CliResult<Vec<String>> {
        let none = || CliFailure::error(format!("{} holds no complete backup", self.location));
        Some(self.names("backups").await?).filter(|names| !names.is_empty()).ok_or_else(none)
    }

    /// Loads the manifest of the complete backup `name`, which may be `latest`.
    pub(super) async fn backup(&self, name: &str) -> CliResult<BackupManifest> {
        if name != "latest" {
            return self.manifest(&format!("backups/{name}")).await;
        }
        let mut names = self.backups().await?;
        let latest = self.manifest(&format!("backups/{}", names.pop().unwrap_or_default())).await?;
        // After a disaster, the newest backup may be of the replacement cluster, which is still
        // empty.
        for name in names.iter().rev() {
            let file = self.get(&format!("backups/{name}")).await?.unwrap_or_default();
            if BackupManifest::decode(&file).is_ok_and(|one| one.cluster_id != latest.cluster_id) {
                return Err(CliFailure::error(format!(
                    "{} and {name} are the latest backups of different clusters: name one",
                    latest.name()
                )));
            }
        }
        Ok(latest)
    }

    /// Returns the format of the oldest intact manifest. A backup in another format would share no
    /// chunks with earlier ones.
    pub(super) async fn format(&self) -> CliResult<BackupFormat> {
        for dir in ["backups", "pending"] {
            for name in self.names(dir).await? {
                if let Ok(file) = self.read(&format!("{dir}/{name}")).await?
                    && let Ok(manifest) = BackupManifest::decode(&file)
                {
                    return Ok(manifest.format);
                }
            }
        }
        Ok(BackupFormat::LATEST)
    }

    pub(super) async fn manifest(&self, path: &str) -> CliResult<BackupManifest> {
        let missing =
            || self.file_error(path, "is missing: `quorate backup list` lists the backups");
        let file = self.get(path).await?.ok_or_else(missing)?;
        BackupManifest::decode(&file).map_err(|why| self.file_error(path, why))
    }

    /// Reads and verifies a chunk, and returns its records.
    pub(super) async fn chunk(&self, entry: &ChunkEntry) -> CliResult<Vec<BulkRecord>> {
        self.check(entry).await?
    }

    /// Like [`Self::chunk`], but separates repository errors (outer) from chunk errors (inner).
    pub(super) async fn check(&self, entry: &ChunkEntry) -> CliResult<CliResult<Vec<BulkRecord>>> {
        let (path, entry) = (entry.path(), entry.clone());
        let file = match self.read(&path).await? {
            Ok(file) => file,
            Err(failure) => return Ok(Err(failure)),
        };
        let records =
            join_task(tokio::task::spawn_blocking(move || chunk::decode(&entry, &file))).await?;
        Ok(records.map_err(|why| self.file_error(&path, format!("is damaged: {why}"))))
    }

    /// Reads a file that should exist. Separates repository errors (outer) from file errors
    /// (inner).
    async fn read(&self, path: &str) -> CliResult<CliResult<Bytes>> {
        match self.get(path).await {
            Ok(file) => Ok(file.ok_or_else(|| self.file_error(path, "is missing"))),
            // In a directory, a read error concerns this file; in a bucket, usually the network.
            Err(failure) if self.dir.is_some() => Ok(Err(failure)),
            Err(failure) => Err(failure),
        }
    }

    pub(super) async fn get(&self, path: &str) -> CliResult<Option<Bytes>> {
        let read = async { self.store.get(&path.into()).await?.bytes().await };
        self.if_found(path, "read", read.await)
    }

    pub(super) async fn size(&self, path: &str) -> CliResult<Option<u64>> {
        self.if_found(path, "read", self.store.head(&path.into()).await.map(|file| file.size))
    }

    pub(super) async fn put(&self, path: &str, file: impl Into<Bytes>) -> CliResult {
        let put = self.store.put(&path.into(), file.into().into()).await;
        put.map(drop).map_err(|error| self.failed(path, "written", &error))
    }

    /// Like [`Self::put`], but returns false if the file already exists.
    pub(super) async fn put_new(&self, path: &str, file: impl Into<Bytes>) -> CliResult<bool> {
        let file = file.into();
        // Some servers ignore the conditional PUT below.
        if self.size(path).await?.is_some() {
            return Ok(false);
        }
        match self.store.put_opts(&path.into(), file.clone().into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            // Also returned while a concurrent upload is in flight and the file is not visible yet.
            Err(AlreadyExists { .. }) => Ok(false),
            // Some servers reject conditional PUT, as do file systems without hard links. Check
            // again, because the failed attempt may have taken a long time.
            Err(_) if self.size(path).await?.is_some() => Ok(false),
            Err(_) => self.put(path, file).await.map(|()| true),
        }
    }

    /// Like [`Self::put`], but writes to a directory in pieces. The disk may be shared with a
    /// store, whose log fsync would otherwise wait for the whole file.
    pub(super) async fn put_chunk(&self, path: &str, file: Bytes) -> CliResult {
        let Some(dir) = &self.dir else { return self.put(path, file).await };
        let name = format!("pending/{PARTIAL_PREFIX}{:016x}", rand::random::<u64>());
        let (partial, target) = (dir.join(&name), dir.join(&name));
        let write = tokio::task::spawn_blocking(move || {
            writeback::write_in_pieces(&fs::File::create_new(target)?, &file)
        });
        let put = match join_task(write).await? {
            Ok(()) => {
                let renamed = self.store.rename(&name.into(), &path.into()).await;
                renamed.map_err(|error| self.failed(path, "written", &error))
            }
            Err(error) => Err(self.failed(path, "written", &error)),
        };
        put.inspect_err(|_| drop(fs::remove_file(partial)))
    }

    /// Removes partial chunks older than `age`, left behind by interrupted runs.
    pub(super) async fn sweep(&self, age: Duration) -> CliResult {
        let Some(dir) = &self.dir else { return Ok(()) };
        for name in
            self.files("pending").await?.iter().filter(|name| name.starts_with(PARTIAL_PREFIX))
        {
            let path = format!("pending/{name}");
            let modified = fs::metadata(dir.join(&path)).and_then(|file| file.modified());
            if modified.is_ok_and(|at| at.elapsed().is_ok_and(|elapsed| elapsed > age)) {
                self.delete(&path).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, path: &str) -> CliResult {
        self.if_found(path, "removed", self.store.delete(&path.into()).await).map(drop)
    }

    fn if_found<T>(
        &self,
        path: &str,
        verb: &str,
        result: object_store::Result<T>,
    ) -> CliResult<Option<T>> {
        match result {
            Ok(found) => Ok(Some(found)),
            Err(NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(path, verb, &error)),
        }
    }

    fn failed(&self, path: &str, verb: &str, error: &(dyn Error + 'static)) -> CliFailure {
        self.file_error(path, format!("cannot be {verb}: {}", http::describe(error)))
    }

    fn file_error(&self, path: &str, what: impl Display) -> CliFailure {
        CliFailure::error(format!("{}/{path} {what}", self.location))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_client::Timestamp;

    use super::*;

    fn in_dir(dir: &tempfile::TempDir) -> Repository {
        let repository = dir.path().to_str().unwrap().to_owned();
        RepositoryArgs { repository, bucket: BucketArgs::default() }.open().unwrap()
    }

    #[tokio::test]
    async fn the_oldest_intact_manifest_determines_the_format() {
        let dir = tempfile::tempdir().unwrap();
        let repository = in_dir(&dir);
        let manifest = |format| BackupManifest::new(format, 1, Timestamp::from_u64(1)).encode();
        repository.put("backups/20260101T000000.000Z", "no manifest").await.unwrap();
        assert_eq!(repository.format().await.unwrap(), BackupFormat::LATEST);
        repository.put("pending/1", manifest(BackupFormat::V1)).await.unwrap();
        assert_eq!(repository.format().await.unwrap(), BackupFormat::V1);
        repository.put("backups/20260301T000000.000Z", manifest(BackupFormat::V2)).await.unwrap();
        assert_eq!(repository.format().await.unwrap(), BackupFormat::V2);
        repository.put("backups/20260201T000000.000Z", manifest(BackupFormat::V1)).await.unwrap();
        assert_eq!(repository.format().await.unwrap(), BackupFormat::V1);
    }

    #[tokio::test]
    async fn stray_files_are_not_backups() {
        let dir = tempfile::tempdir().unwrap();
        let repository = in_dir(&dir);
        let manifest = BackupManifest::new(BackupFormat::LATEST, 1, Timestamp::from_u64(1));
        let name = manifest.name();
        repository.put(&format!("backups/{name}"), manifest.encode()).await.unwrap();
        let strays = [format!("{name}.bak"), "Icon\r".to_owned(), "Thumbs.db".to_owned()];
        for stray in strays.iter().map(String::as_str).chain([".DS_Store"]) {
            fs::write(dir.path().join("backups").join(stray), "").unwrap();
        }
        assert_eq!(repository.listing("backups").await.unwrap(), (vec![name], strays.to_vec()));
        assert_eq!(repository.backup("latest").await.unwrap(), manifest);
    }

    #[tokio::test]
    async fn put_new_never_overwrites_and_reports_write_errors() {
        let dir = tempfile::tempdir().unwrap();
        let repository = in_dir(&dir);
        assert!(repository.put_new("backups/1", "first").await.unwrap());
        assert!(!repository.put_new("backups/1", "second").await.unwrap());
        assert_eq!(repository.get("backups/1").await.unwrap().unwrap(), "first");
        let below_a_file = repository.put_new("backups/1/2", "third").await.unwrap_err();
        assert!(format!("{below_a_file:?}").contains("backups/1/2 cannot be"), "{below_a_file:?}");
    }
}
