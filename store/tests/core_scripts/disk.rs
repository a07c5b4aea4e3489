//! The engines that tests run on: the memory engine, and RocksDB in a temporary directory. A test
//! that is generic over [`Disk`] runs on both: see [`on_both`](crate::on_both).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_engine::{Engine, MemoryEngine, RocksEngine, RocksOptions};
use tempfile::TempDir;

/// An engine that can be restarted and crashed.
pub(crate) trait Disk: Engine + Clone {
    /// Keeps the engine's directory alive.
    type Dir;
    fn fresh() -> (Self, Self::Dir);
    /// Simulates a clean restart.
    fn reopened(self, dir: Self::Dir) -> (Self, Self::Dir);
    /// Simulates a crash. The first `keep` unsynced writes survive, if the engine can control that.
    fn crashed(self, dir: &Self::Dir, keep: usize) -> (Self, Self::Dir);
    /// Returns the number of writes that a crash can lose individually.
    fn losable_writes(&self) -> usize;
}

impl Disk for MemoryEngine {
    type Dir = ();
    fn fresh() -> (Self, ()) {
        (MemoryEngine::new(), ())
    }
    fn reopened(self, _dir: ()) -> (Self, ()) {
        (self, ())
    }
    fn crashed(self, _dir: &(), keep: usize) -> (Self, ()) {
        (self.crash(|_| keep), ())
    }
    fn losable_writes(&self) -> usize {
        self.unsynced()
    }
}

fn open(dir: TempDir) -> (RocksEngine, TempDir) {
    (RocksEngine::open(dir.path(), &RocksOptions::default()).unwrap(), dir)
}

/// Copies a directory, and returns the paths in it.
fn copy(from: &Path, to: &Path) -> std::io::Result<BTreeSet<PathBuf>> {
    std::fs::create_dir_all(to)?;
    let mut paths = BTreeSet::new();
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            paths.extend(copy(&entry.path(), &target)?);
        } else {
            std::fs::copy(entry.path(), target)?;
        }
        paths.insert(entry.path());
    }
    Ok(paths)
}

/// Returns a point-in-time copy of a directory. Retries if RocksDB adds or removes files meanwhile.
fn consistent_copy(dir: &Path) -> TempDir {
    for _ in 0..100 {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let copies = [&first, &second].map(|to| copy(dir, to.path()).ok());
        if copies[0].is_some() && copies[0] == copies[1] {
            return first;
        }
    }
    panic!("{} keeps changing", dir.display());
}

impl Disk for RocksEngine {
    type Dir = TempDir;
    fn fresh() -> (Self, TempDir) {
        open(tempfile::tempdir().unwrap())
    }
    /// Panics if another handle to the engine is still alive.
    fn reopened(self, dir: TempDir) -> (Self, TempDir) {
        drop(self);
        open(dir)
    }
    /// Reopens a copy of the files, as after a killed process. Unsynced writes survive only if they
    /// have left the process's buffers.
    fn crashed(self, dir: &TempDir, _keep: usize) -> (Self, TempDir) {
        open(consistent_copy(dir.path()))
    }
    fn losable_writes(&self) -> usize {
        0
    }
}

/// Generates two tests for each function: one on the memory engine and one on RocksDB.
#[macro_export]
macro_rules! on_both {
    ($($script:ident),+ $(,)?) => {
        mod memory {
            $(#[test]
            fn $script() {
                super::$script::<quorate_engine::MemoryEngine>();
            })+
        }
        mod rocks {
            $(#[test]
            fn $script() {
                super::$script::<quorate_engine::RocksEngine>();
            })+
        }
    };
}
