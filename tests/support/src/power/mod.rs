//! Power cuts that tear unsynced writes.
//!
//! A preloaded library records every file operation of a real process below one directory. A
//! [`DiskModel`] replays that trace, and can write out a seeded crash state after any operation.
//! This needs Linux and a C compiler, but no root.

mod model;
mod trace;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

pub use self::model::{DiskModel, Unsynced};
pub use self::trace::{Event, Operation};
use crate::{TestProcess, preload};

/// A directory whose changes are recorded. One process at a time may use it.
pub struct RecordedDisk {
    root: PathBuf,
    library: PathBuf,
    /// The contents of `root` when the trace was empty.
    initial: DiskModel,
}

impl RecordedDisk {
    /// Starts to record the existing directory `root`. The trace is kept in the directory `home`.
    ///
    /// # Errors
    /// If there is no C compiler or no `LD_PRELOAD` support.
    pub fn new(root: &Path, home: &Path) -> io::Result<Self> {
        let home = tempfile::Builder::new().prefix("trace-").tempdir_in(home)?.keep();
        let library = preload::build(&home, "recorder", include_str!("recorder.c"))?;
        let disk = Self { root: root.canonicalize()?, library, initial: DiskModel::load(root)? };
        fs::write(disk.trace(), "").map(|()| disk)
    }

    /// Returns the recorded directory. Processes must name their files by this path.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Records a process from its next start.
    pub fn install(&self, process: &mut TestProcess) {
        process.preload(&self.library);
        self.variables().into_iter().for_each(|(name, value)| process.set_variable(name, value));
    }

    /// Records a command, and kills it when it calls fsync for the `syncs`th time.
    pub fn apply_to(&self, command: &mut Command, syncs: u32) {
        command.env("LD_PRELOAD", &self.library).env("DISK_KILL_AT_SYNC", syncs.to_string());
        command.envs(self.variables());
    }

    /// Returns the directory as it was at the start of the trace, and the operations since.
    ///
    /// # Errors
    /// If the trace cannot be read.
    pub fn history(&self) -> io::Result<(DiskModel, Vec<Event>)> {
        Ok((self.initial.clone(), trace::decode(fs::read(self.trace())?.into())))
    }

    /// Returns the directory as it is after all operations so far.
    ///
    /// # Errors
    /// If the trace cannot be read.
    pub fn model(&self) -> io::Result<DiskModel> {
        let (mut model, events) = self.history()?;
        events.iter().for_each(|event| model.apply(event));
        Ok(model)
    }

    /// Blocks every fsync until the next trace starts, so that unsynced writes accumulate.
    ///
    /// # Errors
    /// If the marker file cannot be created.
    pub fn hold_syncs(&self) -> io::Result<()> {
        fs::write(self.hold_marker(), "")
    }

    /// Replaces the directory's contents with a crash state of `model`, and starts a new trace. The
    /// process must have ended.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub fn cut_power(&mut self, model: &DiskModel, seed: u64) -> io::Result<()> {
        for entry in fs::read_dir(&self.root)? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        model.write_crash_state(&self.root, &mut SmallRng::seed_from_u64(seed))?;
        self.restart_trace()
    }

    /// Starts a new trace, for which the directory's present contents are durable. The process must
    /// have ended.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub fn restart_trace(&mut self) -> io::Result<()> {
        self.initial = DiskModel::load(&self.root)?;
        if self.hold_marker().exists() {
            fs::remove_file(self.hold_marker())?;
        }
        fs::write(self.trace(), "")
    }

    fn variables(&self) -> [(&'static str, OsString); 3] {
        [
            ("DISK_ROOT", self.root.clone().into()),
            ("DISK_TRACE", self.trace().into()),
            ("DISK_HOLD", self.hold_marker().into()),
        ]
    }

    fn trace(&self) -> PathBuf {
        self.library.with_file_name("trace")
    }

    fn hold_marker(&self) -> PathBuf {
        self.library.with_file_name("hold")
    }
}
