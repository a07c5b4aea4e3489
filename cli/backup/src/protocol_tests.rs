//! Runs the protocol between backups and prunes on an in-memory repository. A seeded scheduler
//! interleaves, pauses and crashes backups and prunes between any two file operations, and fails
//! some of those operations.

#[path = "change_log_tests.rs"]
mod change_log_tests;

use std::cell::{Cell, RefCell};
use std::task::{Context, Waker};

use futures::FutureExt as _;
use quorate_client::{Timestamp, bulk::BulkRecord};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::*;
use crate::chunk;
use crate::manifest::{BackupFormat, DataKind};

const SEEDS: u64 = 3_000;
const CHUNKS_PER_BACKUP: usize = 2;

/// A deliberate bug that disables one of the protocol's safeguards.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mutant {
    /// A claim, the copy of its manifest that a backup writes before publishing, lists no chunks.
    EmptyClaims,
    /// This directory always appears empty.
    Unlisted(&'static str),
    DeletedChunksAreListed,
    UnreadableManifestsAreEmpty,
}

struct Model {
    rng: RefCell<SmallRng>,
    mutant: Option<Mutant>,
    has_faults: Cell<bool>,
    last_id: Cell<u64>,
    /// The version and contents of each file.
    files: RefCell<BTreeMap<String, (u64, Bytes)>>,
    /// The chunks of each published manifest.
    published: RefCell<BTreeMap<String, Vec<String>>>,
    /// Manifests whose claim a user deleted. They may lack chunks, unless their backup then
    /// reported success.
    revoked: RefCell<BTreeSet<String>>,
    deleted: RefCell<BTreeSet<String>>,
}

fn new_manifest(cluster_id: u64, ms: u64) -> BackupManifest {
    BackupManifest::new(BackupFormat::LATEST, cluster_id, Timestamp::from_u64(ms << 18))
}

impl SharedFiles for Model {
    async fn list(&self, dir: &'static str) -> BackupResult<Vec<ListedFile>> {
        self.step().await?;
        let files = self.files.borrow();
        let listed = files.iter().filter_map(|(path, (version, _))| {
            let name = path.strip_prefix(dir)?[1..].to_owned();
            Some(ListedFile { dir, name, version: version.to_string() })
        });
        Ok(listed.filter(|_| self.mutant != Some(Mutant::Unlisted(dir))).collect())
    }

    async fn load(&self, path: &str) -> BackupResult<Option<BackupResult<Bytes>>> {
        self.step().await?;
        let is_unreadable = self.has_faults.get() && self.random_below(40) == 0;
        let is_empty = (is_unreadable && self.mutant == Some(Mutant::UnreadableManifestsAreEmpty))
            || (path.starts_with("claims") && self.mutant == Some(Mutant::EmptyClaims));
        Ok(self.files.borrow().get(path).map(|(_, file)| match (is_empty, is_unreadable) {
            (true, _) => Ok(new_manifest(0, 0).encode().into()),
            (false, true) => Ok(file.slice(file.len().min(1)..)),
            (false, false) => Ok(file.clone()),
        }))
    }

    async fn create(&self, path: &str, file: Bytes) -> BackupResult<bool> {
        self.step().await?;
        let is_new = !self.has(path);
        if is_new {
            self.write(path, file);
        }
        self.step().await.map(|()| is_new)
    }

    async fn remove(&self, paths: &[&str]) -> BackupResult {
        for path in paths {
            self.step().await?;
            self.files.borrow_mut().remove(*path);
            self.published.borrow_mut().remove(*path);
            self.deleted.borrow_mut().insert((*path).to_owned());
        }
        Ok(())
    }

    async fn stored_chunks(&self) -> BackupResult<BTreeMap<String, u64>> {
        let mut paths: Vec<_> = self.list("chunks").await?.iter().map(ListedFile::path).collect();
        if self.mutant == Some(Mutant::DeletedChunksAreListed) {
            paths.extend(
                self.deleted.borrow().iter().filter(|it| it.starts_with("chunks")).cloned(),
            );
        }
        Ok(paths.into_iter().map(|path| (path, 1)).collect())
    }

    fn chunk_path(&self, entry: &ChunkEntry) -> String {
        entry.path()
    }

    fn file_error(&self, path: &str, what: impl std::fmt::Display) -> BackupError {
        BackupError::new(format!("{path} {what}"))
    }
}

impl Model {
    fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        Self {
            rng: SmallRng::seed_from_u64(seed).into(),
            mutant,
            has_faults: Cell::default(),
            last_id: Cell::default(),
            files: RefCell::default(),
            published: RefCell::default(),
            revoked: RefCell::default(),
            deleted: RefCell::default(),
        }
    }

    /// Returns a random number below `bound`.
    fn random_below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().random_range(0..bound)
    }

    fn new_id(&self) -> u64 {
        self.last_id.replace(self.last_id.get() + 1)
    }

    fn has(&self, prefix: &str) -> bool {
        self.files.borrow().keys().any(|path| path.starts_with(prefix))
    }

    fn write(&self, path: &str, file: Bytes) {
        if path.starts_with("backups") {
            let chunks = BackupManifest::decode(&file).unwrap().chunks;
            let paths = chunks.iter().map(ChunkEntry::path).collect();
            self.published.borrow_mut().insert(path.to_owned(), paths);
        }
        self.files.borrow_mut().insert(path.to_owned(), (self.new_id(), file));
    }

    /// Yields to the scheduler, and sometimes fails.
    async fn step(&self) -> BackupResult {
        if self.has_faults.get() {
            futures::pending!();
            if self.random_below(300) == 0 {
                return Err(BackupError::new("injected failure"));
            }
        }
        Ok(())
    }

    /// Fills the manifest with chunks from a small set, so that backups often share them.
    async fn upload(&self, manifest: &mut BackupManifest, condemned: &ChunkPaths) -> BackupResult {
        while manifest.chunks.len() < CHUNKS_PER_BACKUP {
            let pending = format!("pending/{}", manifest.cluster_id);
            self.write(&pending, manifest.encode().into());
            let key = self.random_below(5).to_string().into();
            let records = vec![BulkRecord { key, value: Bytes::new(), expires_ms: None }];
            let is_usable = |entry: &ChunkEntry| !condemned.contains(&entry.path());
            let (entry, file) = chunk::encode(manifest.format, DataKind::Raw, records, is_usable);
            self.create(&entry.path(), file).await?;
            manifest.chunks.push(entry);
        }
        Ok(())
    }

    /// Backs up cluster 0. Resumes the unfinished backup or replaces it, even if it is running.
    async fn back_up(&self) -> BackupResult {
        let file = self.load("pending/0").await?.transpose()?.filter(|_| self.random_below(2) == 0);
        let earlier = file.and_then(|file| BackupManifest::decode(&file).ok());
        let mut manifest = earlier.unwrap_or_else(|| new_manifest(0, self.new_id()));
        loop {
            self.upload(&mut manifest, &condemned_chunks(self).await?).await?;
            match publish(self, &manifest, self.new_id()).await? {
                Publication::LostChunk(index) => manifest.chunks.truncate(index),
                Publication::Published => {
                    let path = format!("backups/{}", manifest.name());
                    if self.files.borrow().get(&path).is_some_and(|it| it.1 == manifest.encode()) {
                        self.write(&format!("reported/{path}"), Bytes::new());
                    }
                    break;
                }
                Publication::NameTaken | Publication::Deleted => break,
            }
        }
        self.remove(&["pending/0"]).await
    }

    /// Backs up cluster 1 without a claim, as older releases do. That is safe only if no prune is
    /// deleting chunks and the cluster has no unfinished backup, so it does nothing otherwise.
    async fn back_up_without_claim(&self) -> BackupResult {
        if self.has("deleting") || self.has("pending/1") {
            return Ok(());
        }
        let mut manifest = new_manifest(1, self.new_id());
        self.upload(&mut manifest, &ChunkPaths::new()).await?;
        self.create(&format!("backups/{}", manifest.name()), manifest.encode().into()).await?;
        self.remove(&["pending/1"]).await
    }

    /// Deletes random manifest files, including those of running backups, and collects garbage.
    async fn prune(&self) -> BackupResult {
        let mut backups = Inventory::read(self, &[]).await?.backups;
        backups.retain(|backup| backup.file.path() != "pending/1" && self.random_below(3) != 0);
        let claims = backups.iter().filter(|backup| backup.file.dir == "claims");
        self.revoked.borrow_mut().extend(claims.map(|claim| format!("backups/{}", claim.name)));
        delete_backups(self, &backups).await?;
        collect_garbage(self, || self.new_id()).await.map(drop)
    }

    /// Checks that every published backup has all its chunks.
    fn check(&self) -> Result<(), String> {
        let files = self.files.borrow();
        for (path, chunks) in self.published.borrow().iter() {
            let is_reported =
                || files.get(&format!("reported/{path}")).is_some_and(|it| it.0 > files[path].0);
            if let Some(chunk) = chunks.iter().find(|chunk| !files.contains_key(*chunk))
                && (!self.revoked.borrow().contains(path) || is_reported())
            {
                return Err(format!("{path} lacks {chunk}"));
            }
        }
        Ok(())
    }

    fn run(&self) -> Result<(), String> {
        self.back_up().now_or_never().unwrap().unwrap();
        self.has_faults.set(true);
        let start = |_| match self.random_below(7) {
            0 => self.back_up_without_claim().boxed_local(),
            1..=3 => self.back_up().boxed_local(),
            _ => self.prune().boxed_local(),
        };
        let mut processes: Vec<_> = (0..5).map(start).collect();
        let mut context = Context::from_waker(Waker::noop());
        while !processes.is_empty() {
            // All other processes are paused during these steps.
            let index = self.random_below(processes.len());
            for _ in 0..=self.random_below([4, 20, 60][self.random_below(3)]) {
                let has_ended = processes[index].poll_unpin(&mut context).is_ready();
                self.check()?;
                if has_ended || self.random_below(200) == 0 {
                    drop(processes.remove(index));
                    break;
                }
            }
        }
        self.has_faults.set(false);
        Ok(())
    }
}

#[test]
fn no_interleaving_loses_a_chunk_or_blocks_later_runs() {
    for seed in 0..SEEDS {
        let model = Model::new(seed, None);
        assert_eq!(model.run(), Ok(()), "seed {seed}");
        let afterwards = async {
            model.back_up().await?;
            assert_eq!(model.check(), Ok(()), "seed {seed}");
            delete_backups(&model, &Inventory::read(&model, &[]).await?.backups).await?;
            collect_garbage(&model, || model.new_id()).await.map(drop)
        };
        assert_eq!(afterwards.now_or_never(), Some(Ok(())), "seed {seed}");
        assert!(!model.has("chunks"), "seed {seed} leaks chunks");
    }
}

#[test]
fn the_model_detects_each_missing_safeguard() {
    for mutant in [
        Mutant::EmptyClaims,
        Mutant::Unlisted("deleting"),
        Mutant::Unlisted("pending"),
        Mutant::DeletedChunksAreListed,
        Mutant::UnreadableManifestsAreEmpty,
    ] {
        assert!((0..SEEDS).any(|seed| Model::new(seed, Some(mutant)).run().is_err()), "{mutant:?}");
    }
}
