//! The backup repository: a directory or an S3 bucket.
//!
//! ```text
//! backups/NAME       a manifest; written last, and never overwritten
//! chunks/AB/DIGEST   a chunk, shared by all backups that contain it
//! claims/NAME-ID     a manifest that is about to be written to backups/
//! deleting/ID        a list of chunks that a prune is about to delete
//! floors/CLUSTER-TS  an empty file: that cluster's change log has been pruned up to this timestamp
//! log/CLUSTER-…      a segment of that cluster's change log
//! pending/CLUSTER    the partial manifest of that cluster's unfinished backup
//! streams/CLUSTER    the id of that cluster's most recently started change log stream
//! ```
//!
//! Files are created atomically and durably. In a directory, a chunk or a segment is first written
//! as `.chunk-ID` beside its final name, because the subdirectories may be on different file
//! systems. Files with other names are ignored. An encrypted repository has the same layout under
//! `encrypted/`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::{error::Error, fmt::Display, fs, io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use md5::{Digest as _, Md5};
use object_store::{
    Error::{AlreadyExists, Generic, NotFound},
    ObjectStore, ObjectStoreExt as _, PutMode,
    local::LocalFileSystem,
    prefix::PrefixStore,
};
use quorate_client::bulk::BulkRecord;
use quorate_engine::{create_dir_durably, rename_durably, sync_dir, writeback};
use ring::rand::SystemRandom;
use rustix::fs::Mode;

use crate::bucket::{Bucket, BucketOptions};
use crate::encryption::{self, RepositoryKey};
use crate::error::{BackupError, BackupResult};
use crate::manifest::{BackupFormat, BackupManifest, ChunkEntry, chunk_path, is_hex};
use crate::observer::Observer;
use crate::protocol::{ListedFile, SharedFiles};
use crate::segment::{SegmentName, parse_numbers};
use crate::{chunk, fstab, http, join_task, marker};

/// File name prefix of a chunk that is being written.
const PARTIAL_PREFIX: &str = ".chunk-";
/// The directory that holds the data of an encrypted repository.
const ENCRYPTED_DIR: &str = "encrypted";

/// The location and key of a repository.
#[derive(Clone, Debug)]
pub struct RepositoryOptions {
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub repository: String,
    /// The file with the key of an encrypted repository.
    pub key_file: Option<PathBuf>,
    /// Ignored for a directory.
    pub bucket: BucketOptions,
    /// Receives the notes and the progress of all work on this repository.
    pub observer: Arc<dyn Observer>,
}

/// An open repository. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    location: String,
    /// The root directory, or `None` for a bucket.
    dir: Option<PathBuf>,
    /// See [`Bucket::deletes_in_bulk`]. False for a directory.
    deletes_in_bulk: bool,
    /// If set, files are encrypted when written and decrypted when read.
    key: Option<RepositoryKey>,
    pub(crate) observer: Arc<dyn Observer>,
}

impl RepositoryOptions {
    /// Opens an existing repository, and checks the key.
    pub async fn open(&self) -> BackupResult<Repository> {
        self.refuse_inner_dir().await?;
        marker::unlock(&self.open_root()?, self.key()?.as_ref()).await
    }

    /// Fails if the location is the data directory of an encrypted repository, which would pass for
    /// an unencrypted repository.
    async fn refuse_inner_dir(&self) -> BackupResult {
        let path = fs::canonicalize(&self.repository).unwrap_or_else(|_| (&self.repository).into());
        let Some(outer) = path.parent().filter(|_| path.ends_with(ENCRYPTED_DIR)) else {
            return Ok(());
        };
        match (Self { repository: outer.display().to_string(), ..self.clone() }).open_root() {
            Ok(outer) if marker::is_marked(&outer).await => Err(self.open_error(format!(
                "it is part of {}, which is encrypted: name that repository, with --key-file",
                outer.location
            ))),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Reads the key file. Call this only once, because the file may be a pipe.
    pub(crate) fn key(&self) -> BackupResult<Option<RepositoryKey>> {
        self.key_file.as_deref().map(RepositoryKey::read).transpose()
    }

    /// Like [`Self::open_root`], but creates the directory if needed. Sets the umask so that only
    /// the owner can access the files and directories that this process creates.
    pub(crate) async fn create_root(&self) -> BackupResult<Repository> {
        self.refuse_inner_dir().await?;
        if !self.repository.contains("://") {
            fstab::require_mounted(self.repository.as_ref()).map_err(|why| self.open_error(why))?;
            // object_store has no option for file permissions.
            rustix::process::umask(Mode::RWXG | Mode::RWXO);
            create_dir_durably(self.repository.as_ref()).map_err(|error| self.open_error(error))?;
        }
        self.open_root()
    }

    /// Opens the top level of the repository, without encryption.
    fn open_root(&self) -> BackupResult<Repository> {
        let (store, deletes_in_bulk) = match self.repository.split_once("://") {
            Some(("s3", rest)) => {
                let bucket = self.bucket.open(rest, Arc::clone(&self.observer));
                let Bucket { store, deletes_in_bulk } =
                    bucket.map_err(|why| self.open_error(why))?;
                (store, deletes_in_bulk)
            }
            Some(_) => return Err(self.open_error("expected a directory or s3://BUCKET/PREFIX")),
            None => {
                std::fs::read_dir(&self.repository).map_err(|error| self.open_error(error))?;
                let dir = LocalFileSystem::new_with_prefix(&self.repository);
                let dir = dir.map_err(|error| self.open_error(error))?.with_fsync(true);
                (Arc::new(dir) as Arc<dyn ObjectStore>, false)
            }
        };
        let location = self.repository.trim_end_matches('/').to_owned();
        let dir = (!self.repository.contains("://")).then(|| self.repository.clone().into());
        let observer = Arc::clone(&self.observer);
        Ok(Repository { store, location, dir, deletes_in_bulk, key: None, observer })
    }

    fn open_error(&self, why: impl Display) -> BackupError {
        BackupError::new(format!("backup repository {} cannot be used: {why}", self.repository))
    }
}

/// Returns whether `name` has the form of [`BackupManifest::name`].
fn is_backup_name(name: &str) -> bool {
    let form = name.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    form.eq(*b"00000000T000000.000Z")
}

/// Returns whether this program could have written a file called `name` in `dir`.
fn is_valid_name(dir: &str, name: &str) -> bool {
    match dir {
        "pending" => name.parse::<u64>().is_ok(),
        "claims" => {
            name.split_once('-').is_some_and(|(name, id)| is_backup_name(name) && is_hex(id, 16))
        }
        "deleting" => is_hex(name, 16),
        "floors" => parse_numbers::<2>(name).is_some(),
        "log" => SegmentName::parse(name).is_some(),
        _ => is_backup_name(name),
    }
}

/// An entry of a directory listing.
struct FileInfo {
    name: String,
    size: u64,
    /// See [`ListedFile::version`].
    version: String,
}

/// What the storage reports about a file without reading it.
pub(crate) struct FileState {
    pub(crate) size: u64,
    /// The ETag, without quotes, which changes with the contents. `None` in a directory.
    pub(crate) etag: Option<String>,
}

impl Repository {
    /// Returns the encrypted repository inside this top-level one. Listing it needs no key.
    pub(crate) fn encrypted(&self, key: Option<RepositoryKey>) -> Self {
        Self {
            store: Arc::new(PrefixStore::new(Arc::clone(&self.store), ENCRYPTED_DIR)),
            location: format!("{}/{ENCRYPTED_DIR}", self.location),
            dir: self.dir.as_ref().map(|dir| dir.join(ENCRYPTED_DIR)),
            deletes_in_bulk: self.deletes_in_bulk,
            key,
            observer: Arc::clone(&self.observer),
        }
    }

    /// Returns whether the files that are written here are encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// Passes a note to the observer.
    pub(crate) fn note(&self, text: &str) {
        self.observer.note(text);
    }

    /// Returns the directory, or `None` for a bucket.
    pub(crate) fn local_dir(&self) -> Option<&std::path::Path> {
        self.dir.as_deref()
    }

    /// Returns the names of the manifests in `backups` or `pending`, sorted.
    pub(crate) async fn manifest_names(&self, dir: &str) -> BackupResult<Vec<String>> {
        Ok(self.listing(dir).await?.0)
    }

    /// Lists `backups` or `pending`. Returns the sorted names of the manifests, and of all other
    /// files that are not hidden.
    pub(crate) async fn listing(&self, dir: &str) -> BackupResult<(Vec<String>, Vec<String>)> {
        let mut names: Vec<_> = self.files(dir).await?.into_iter().map(|file| file.name).collect();
        names.retain(|name| !name.starts_with('.'));
        names.sort();
        Ok(names.into_iter().partition(|name| is_valid_name(dir, name)))
    }

    async fn files(&self, dir: &str) -> BackupResult<Vec<FileInfo>> {
        let Some(root) = &self.dir else {
            let listed = self.store.list_with_delimiter(Some(&dir.into())).await;
            let files = listed.map_err(|error| self.io_error(dir, "listed", &error))?.objects;
            // S3 lists a directory marker under the path of the directory itself.
            let files = files.iter().filter(|file| file.location.as_ref() != dir);
            let files = files.filter_map(|file| {
                let version = format!("{:?} {}", file.e_tag, file.last_modified);
                Some(FileInfo { name: file.location.filename()?.into(), size: file.size, version })
            });
            return Ok(files.collect());
        };
        // Read the directory directly, because object_store fails a whole listing if one file name
        // has a control character or is not UTF-8.
        let info = |entry: fs::DirEntry| {
            // The file may have been deleted since the directory was read.
            let metadata = entry.metadata().ok();
            FileInfo {
                name: entry.file_name().to_string_lossy().into_owned(),
                size: metadata.as_ref().map_or(0, fs::Metadata::len),
                version: format!("{:?}", metadata.map(|it| (it.ino(), it.modified().ok()))),
            }
        };
        let entries = fs::read_dir(root.join(dir));
        match entries.and_then(|entries| entries.map(|entry| entry.map(info)).collect()) {
            // A link whose target is missing, as on an unmounted volume, is not an empty directory.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && !root.join(dir).is_symlink() =>
            {
                Ok(Vec::new())
            }
            files => files.map_err(|error| self.io_error(dir, "listed", &error)),
        }
    }

    /// Returns the names of all complete backups, oldest first. Fails if there is none.
    pub(crate) async fn backups(&self) -> BackupResult<Vec<String>> {
        let none = || self.error("holds no complete backup");
        Some(self.manifest_names("backups").await?)
            .filter(|names| !names.is_empty())
            .ok_or_else(none)
    }

    /// Loads the manifest of the complete backup `name`, which may be `latest`.
    pub(crate) async fn load_backup(&self, name: &str) -> BackupResult<BackupManifest> {
        if name != "latest" {
            return self.manifest(&format!("backups/{name}")).await;
        }
        let mut names = self.backups().await?;
        let latest = self.manifest(&format!("backups/{}", names.pop().unwrap_or_default())).await?;
        // Reject `latest` if the backups are of several clusters: after a disaster, the newest
        // backup may be of the replacement cluster, which is still empty.
        for name in names.iter().rev() {
            let file = self.read_decrypted(&format!("backups/{name}")).await?;
            let file = file.and_then(Result::ok).unwrap_or_default();
            if BackupManifest::decode(&file)
                .is_ok_and(|older| older.cluster_id != latest.cluster_id)
            {
                return Err(BackupError::new(format!(
                    "{} and {name} are the latest backups of different clusters: specify a \
                     backup by name instead of `latest`",
                    latest.name()
                )));
            }
        }
        Ok(latest)
    }

    /// Returns the format of the oldest intact manifest. A backup in another format would share no
    /// chunks with earlier ones.
    pub(crate) async fn format(&self) -> BackupResult<BackupFormat> {
        for dir in ["backups", "pending"] {
            for name in self.manifest_names(dir).await? {
                if let Ok(file) = self.read(&format!("{dir}/{name}")).await?
                    && let Ok(manifest) = BackupManifest::decode(&file)
                {
                    return Ok(manifest.format);
                }
            }
        }
        Ok(BackupFormat::LATEST)
    }

    async fn manifest(&self, path: &str) -> BackupResult<BackupManifest> {
        let missing =
            || self.file_error(path, "is missing: `quorate backup list` lists the backups");
        let file = self.get(path).await?.ok_or_else(missing)?;
        BackupManifest::decode(&file).map_err(|why| self.file_error(path, why))
    }

    /// Reads and verifies a chunk, and returns its records.
    pub(crate) async fn read_chunk(&self, entry: &ChunkEntry) -> BackupResult<Vec<BulkRecord>> {
        self.try_read_chunk(entry).await?
    }

    /// Like [`Self::read_chunk`], but separates repository errors (outer) from chunk errors
    /// (inner).
    pub(crate) async fn try_read_chunk(
        &self,
        entry: &ChunkEntry,
    ) -> BackupResult<BackupResult<Vec<BulkRecord>>> {
        let (path, entry) = (self.chunk_path(entry), entry.clone());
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
    async fn read(&self, path: &str) -> BackupResult<BackupResult<Bytes>> {
        Ok(self.load(path).await?.unwrap_or_else(|| Err(self.file_error(path, "is missing"))))
    }

    pub(crate) async fn get(&self, path: &str) -> BackupResult<Option<Bytes>> {
        self.load(path).await?.transpose()
    }

    /// Reads a file if it exists. If decryption fails, the inner error is a message to append to
    /// the file's name ("is damaged ...").
    pub(crate) async fn read_decrypted(
        &self,
        path: &str,
    ) -> BackupResult<Option<Result<Bytes, &'static str>>> {
        let read = async { self.store.get(&path.into()).await?.bytes().await };
        let Some(file) = self.if_found(path, "read", read.await)? else { return Ok(None) };
        let Some(key) = self.key.clone() else { return Ok(Some(Ok(file))) };
        let path = path.to_owned();
        let plain =
            join_task(tokio::task::spawn_blocking(move || key.decrypt(&path, &file))).await?;
        Ok(Some(plain.ok_or("is damaged or was tampered with: its authentication failed")))
    }

    /// Encrypts a file if the repository has a key.
    async fn encrypt(&self, path: &str, file: Bytes) -> BackupResult<Bytes> {
        let Some(key) = self.key.clone() else { return Ok(file) };
        let salt = ring::rand::generate(&SystemRandom::new())
            .map_err(|_| BackupError::new("the system's random number generator failed"))?;
        let (path, salt) = (path.to_owned(), salt.expose());
        join_task(tokio::task::spawn_blocking(move || key.encrypt(&path, &file, salt))).await
    }

    /// Returns the size that a chunk's file has in this repository.
    pub(crate) fn chunk_size(&self, entry: &ChunkEntry) -> u64 {
        entry.stored_bytes + if self.key.is_some() { encryption::OVERHEAD as u64 } else { 0 }
    }

    pub(crate) async fn size(&self, path: &str) -> BackupResult<Option<u64>> {
        Ok(self.state(path).await?.map(|state| state.size))
    }

    pub(crate) async fn state(&self, path: &str) -> BackupResult<Option<FileState>> {
        let file = self.if_found(path, "read", self.store.head(&path.into()).await)?;
        Ok(file.map(|file| FileState { size: file.size, etag: self.etag(file.e_tag) }))
    }

    /// Keeps only a bucket's ETag. object_store derives that of a local file from its metadata.
    fn etag(&self, reported: Option<String>) -> Option<String> {
        let etag = reported.filter(|_| self.dir.is_none())?;
        Some(etag.trim_matches('"').to_owned()).filter(|etag| !etag.is_empty())
    }

    /// Returns whether `etag` is the MD5 of the file that holds `plain`. Downloads only the header
    /// of an encrypted file.
    pub(crate) async fn matches_md5(&self, path: &str, plain: Bytes, etag: &str) -> bool {
        let Ok(reported) = u128::from_str_radix(etag, 16) else { return false };
        let mut header = Bytes::new();
        if self.key.is_some() {
            let read = self.store.get_range(&path.into(), 0..encryption::HEADER_BYTES as u64).await;
            header = read.unwrap_or_default();
        }
        let key = self.key.clone();
        let path = path.to_owned();
        let digest = tokio::task::spawn_blocking(move || {
            let file = match key {
                Some(key) => key.expected_file(&path, &plain, &header)?,
                None => plain,
            };
            Some(u128::from_be_bytes(Md5::digest(file).into()))
        });
        digest.await.is_ok_and(|digest| digest == Some(reported))
    }

    /// Fails if the volume of a file that is about to be written is not mounted.
    fn require_mounted(&self, path: &str) -> BackupResult {
        let Some(dir) = &self.dir else { return Ok(()) };
        fstab::require_mounted(&dir.join(path))
            .map_err(|why| self.file_error(path, format!("cannot be written: {why}")))
    }

    /// Writes a file. Returns its ETag in a bucket.
    pub(crate) async fn put(
        &self,
        path: &str,
        file: impl Into<Bytes>,
    ) -> BackupResult<Option<String>> {
        self.require_mounted(path)?;
        let file = self.encrypt(path, file.into()).await?;
        let put = self.store.put(&path.into(), file.into()).await;
        put.map(|put| self.etag(put.e_tag))
            .map_err(|error| self.change_error(path, "written", &error))
    }

    /// Like [`Self::put`], but returns false if the file already exists.
    pub(crate) async fn put_new(&self, path: &str, file: impl Into<Bytes>) -> BackupResult<bool> {
        self.require_mounted(path)?;
        let file = file.into();
        // Some servers ignore the conditional PUT below.
        if self.size(path).await?.is_some() {
            return Ok(false);
        }
        let stored = self.encrypt(path, file.clone()).await?;
        match self.store.put_opts(&path.into(), stored.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            // Also returned while a concurrent upload is in flight and the file is not visible yet.
            Err(AlreadyExists { .. }) => Ok(false),
            // Some servers reject conditional PUT, as do file systems without hard links. Before
            // falling back to a plain PUT, check that no other process created the file during the
            // failed attempt, which may have taken a long time.
            Err(error) => match self.size(path).await {
                Ok(Some(_)) => Ok(false),
                Ok(None) => self.put(path, file).await.map(|_| true),
                Err(_) => Err(self.change_error(path, "written", &error)),
            },
        }
    }

    /// Like [`Self::put`], but flushes the file to disk in pieces if the repository is a directory.
    /// The disk may be shared with a store, whose log fsync would otherwise wait for the whole
    /// file.
    pub(crate) async fn put_chunk(&self, path: &str, file: Bytes) -> BackupResult<Option<String>> {
        let Some(dir) = &self.dir else { return self.put(path, file).await };
        self.require_mounted(path)?;
        let file = self.encrypt(path, file).await?;
        let target = dir.join(path);
        let partial =
            target.with_file_name(format!("{PARTIAL_PREFIX}{:016x}", rand::random::<u64>()));
        let write = tokio::task::spawn_blocking(move || {
            target.parent().filter(|dir| !dir.is_dir()).map_or(Ok(()), create_dir_durably)?;
            writeback::write_in_pieces(&fs::File::create_new(&partial)?, &file)
                .and_then(|()| rename_durably(&partial, &target))
                .inspect_err(|_| drop(fs::remove_file(&partial)))
        });
        join_task(write).await?.map_err(|error| self.io_error(path, "written", &error))?;
        Ok(None)
    }

    /// Removes partial chunks and segments older than `age`, left behind by interrupted runs.
    pub(crate) async fn remove_partial_chunks(&self, age: Duration) -> BackupResult {
        let Some(root) = &self.dir else { return Ok(()) };
        // Older releases wrote all partial files to `pending`.
        for dir in self.chunk_dirs().await?.iter().map(String::as_str).chain(["log", "pending"]) {
            let files = self.files(dir).await?;
            for file in files.iter().filter(|file| file.name.starts_with(PARTIAL_PREFIX)) {
                let path = format!("{dir}/{}", file.name);
                let modified = fs::metadata(root.join(&path)).and_then(|file| file.modified());
                if modified.is_ok_and(|at| at.elapsed().is_ok_and(|elapsed| elapsed > age)) {
                    self.remove(&[&path]).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the paths of the subdirectories of `chunks` in a directory.
    async fn chunk_dirs(&self) -> BackupResult<Vec<String>> {
        let dirs = self.files("chunks").await?.into_iter().filter(|dir| is_hex(&dir.name, 2));
        Ok(dirs.map(|dir| format!("chunks/{}", dir.name)).collect())
    }

    /// Lists all chunk files, by path.
    pub(crate) async fn chunk_states(&self) -> BackupResult<BTreeMap<String, FileState>> {
        let mut chunks = BTreeMap::new();
        if self.dir.is_some() {
            for dir in self.chunk_dirs().await? {
                for FileInfo { name, size, .. } in self.files(&dir).await? {
                    chunks.insert(format!("{dir}/{name}"), FileState { size, etag: None });
                }
            }
        } else {
            let files = self.store.list(Some(&"chunks".into())).map_ok(|file| {
                let state = FileState { size: file.size, etag: self.etag(file.e_tag) };
                (file.location.to_string(), state)
            });
            let listed = files.try_collect().await;
            chunks = listed.map_err(|error| self.io_error("chunks", "listed", &error))?;
        }
        chunks.retain(|path, _| {
            path.rsplit('/')
                .next()
                .is_some_and(|name| is_hex(name, 64) && chunk_path(name) == *path)
        });
        Ok(chunks)
    }

    fn if_found<T>(
        &self,
        path: &str,
        verb: &str,
        result: object_store::Result<T>,
    ) -> BackupResult<Option<T>> {
        match result {
            Ok(found) => Ok(Some(found)),
            Err(NotFound { .. }) => Ok(None),
            Err(error) => Err(self.io_error(path, verb, &error)),
        }
    }

    fn io_error(&self, path: &str, verb: &str, error: &(dyn Error + 'static)) -> BackupError {
        self.file_error(path, format!("cannot be {verb}: {}", http::describe(error)))
    }

    /// Like [`Self::io_error`], for a write or a deletion. A backup exists if its manifest does, so
    /// the command's outcome is unknown if a bucket fails such a request without refusing it.
    fn change_error(&self, path: &str, verb: &str, error: &object_store::Error) -> BackupError {
        let failure = self.io_error(path, verb, error);
        let may_be_applied = self.dir.is_none() && matches!(error, Generic { .. });
        match may_be_applied && path.starts_with("backups") {
            true => failure.after(&format!("the backup may have been {verb}")),
            false => failure,
        }
    }

    /// Creates an error that consists of the repository's location and `what`.
    pub(crate) fn error(&self, what: impl Display) -> BackupError {
        BackupError::new(format!("{} {what}", self.location))
    }
}

impl SharedFiles for Repository {
    async fn list(&self, dir: &'static str) -> BackupResult<Vec<ListedFile>> {
        let files = self.files(dir).await?.into_iter().filter(|it| is_valid_name(dir, &it.name));
        let mut files: Vec<_> =
            files.map(|FileInfo { name, version, .. }| ListedFile { dir, name, version }).collect();
        files.sort();
        Ok(files)
    }

    async fn load(&self, path: &str) -> BackupResult<Option<BackupResult<Bytes>>> {
        match self.read_decrypted(path).await {
            Ok(file) => Ok(file.map(|file| file.map_err(|why| self.file_error(path, why)))),
            // In a directory, a read error concerns this file; in a bucket, usually the network.
            Err(failure) if self.dir.is_some() => Ok(Some(Err(failure))),
            Err(failure) => Err(failure),
        }
    }

    async fn create(&self, path: &str, file: Bytes) -> BackupResult<bool> {
        self.put_new(path, file).await
    }

    async fn remove(&self, paths: &[&str]) -> BackupResult {
        let locations: Vec<_> = paths.iter().map(|path| Ok((*path).into())).collect();
        let mut results = self.store.delete_stream(stream::iter(locations).boxed());
        let subject = match paths {
            [path] => *path,
            _ => paths.first().and_then(|path| path.split('/').next()).unwrap_or_default(),
        };
        while let Some(result) = results.next().await {
            match result {
                Ok(_) => {}
                // A bulk deletion accepts missing files, so even status 404 refuses the request.
                Err(error) if self.deletes_in_bulk => {
                    let mut failure = self.change_error(subject, "removed", &error);
                    failure.message += "; if the server lacks bulk deletion (DeleteObjects), set \
                                        AWS_DISABLE_BULK_DELETE=true";
                    return Err(failure);
                }
                Err(NotFound { .. }) => {}
                Err(error) => return Err(self.change_error(subject, "removed", &error)),
            }
        }
        // object_store does not fsync a deletion. After a power failure, a manifest could
        // otherwise reappear without its chunks. A chunk that reappears is only unused.
        let Some(root) = &self.dir else { return Ok(()) };
        let dirs: BTreeSet<_> = paths.iter().filter_map(|path| path.split('/').next()).collect();
        for dir in dirs.into_iter().filter(|dir| *dir != "chunks" && root.join(dir).is_dir()) {
            sync_dir(&root.join(dir)).map_err(|error| self.io_error(dir, "synced", &error))?;
        }
        Ok(())
    }

    async fn stored_chunks(&self) -> BackupResult<BTreeMap<String, u64>> {
        let chunks = self.chunk_states().await?.into_iter();
        Ok(chunks.map(|(path, state)| (path, state.size)).collect())
    }

    fn chunk_path(&self, entry: &ChunkEntry) -> String {
        match &self.key {
            Some(key) => chunk_path(&key.chunk_name(entry.digest.text())),
            None => entry.path(),
        }
    }

    fn file_error(&self, path: &str, what: impl Display) -> BackupError {
        BackupError::new(format!("{}/{path} {what}", self.location))
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::Timestamp;

    use super::*;
    use crate::observer::Silent;

    fn repository_in(dir: &tempfile::TempDir) -> Repository {
        let repository = dir.path().to_str().unwrap().to_owned();
        RepositoryOptions {
            repository,
            key_file: None,
            bucket: BucketOptions::default(),
            observer: Arc::new(Silent),
        }
        .open_root()
        .unwrap()
    }

    #[tokio::test]
    async fn the_oldest_intact_manifest_determines_the_format() {
        let dir = tempfile::tempdir().unwrap();
        let repository = repository_in(&dir);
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
        let repository = repository_in(&dir);
        let manifest = BackupManifest::new(BackupFormat::LATEST, 1, Timestamp::from_u64(1));
        let name = manifest.name();
        repository.put(&format!("backups/{name}"), manifest.encode()).await.unwrap();
        let strays = [format!("{name}.bak"), "Icon\r".to_owned(), "Thumbs.db".to_owned()];
        for stray in strays.iter().map(String::as_str).chain([".DS_Store"]) {
            fs::write(dir.path().join("backups").join(stray), "").unwrap();
        }
        assert_eq!(repository.listing("backups").await.unwrap(), (vec![name], strays.to_vec()));
        assert_eq!(repository.load_backup("latest").await.unwrap(), manifest);
    }

    #[tokio::test]
    async fn put_new_never_overwrites_and_reports_write_errors() {
        let dir = tempfile::tempdir().unwrap();
        let repository = repository_in(&dir);
        assert!(repository.put_new("backups/1", "first").await.unwrap());
        assert!(!repository.put_new("backups/1", "second").await.unwrap());
        assert_eq!(repository.get("backups/1").await.unwrap().unwrap(), "first");
        let below_a_file = repository.put_new("backups/1/2", "third").await.unwrap_err();
        assert!(format!("{below_a_file:?}").contains("backups/1/2 cannot be"), "{below_a_file:?}");
    }
}
