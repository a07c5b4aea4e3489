//! How far an import or export got, kept in the user's state folder so that `--resume` goes on there.
//!
//! A checkpoint may lag behind the work, never be ahead of it. Losing one costs time, never data.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::find;
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Between two checkpoints.
const EVERY: Duration = Duration::from_millis(500);

/// The checkpoint of one file. The default keeps nothing: for pipes.
#[derive(Default)]
pub(super) struct FileCheckpoint {
    path: Option<PathBuf>,
    /// All that has to be the same for a later run to go on.
    job: String,
    saved: Option<Instant>,
}

impl FileCheckpoint {
    pub(super) fn new(command: &str, file: &Metadata, job: String) -> Self {
        let name = format!("{command}-{}-{}", file.dev(), file.ino());
        let path = find::state().map(|state| state.join("checkpoints").join(name));
        Self { path, job, saved: None }
    }

    /// What an earlier run saved, if that is to be resumed; else it is forgotten.
    ///
    /// # Errors
    /// The earlier run did something else.
    pub(super) fn begin<T: DeserializeOwned>(&self, resume: bool) -> CliResult<Option<T>> {
        if !resume {
            self.remove();
            return Ok(None);
        }
        let text = self.path.as_ref().and_then(|path| fs::read(path).ok());
        match text.and_then(|text| serde_json::from_slice::<(String, T)>(&text).ok()) {
            Some((job, reached)) if job == self.job => Ok(Some(reached)),
            Some((job, _)) => Err(CliFailure::error(format!(
                "cannot resume: the earlier run had {job}, this one has {}; leave --resume out to \
                 start over",
                self.job
            ))),
            None => {
                output::note("nothing to resume: starting at the beginning");
                Ok(None)
            }
        }
    }

    /// True where it is time to save.
    pub(super) fn is_due(&self) -> bool {
        self.path.is_some() && self.saved.is_none_or(|saved| saved.elapsed() >= EVERY)
    }

    /// Saves how far the work got. Where that fails it says so once, and the work goes on.
    pub(super) fn save(&mut self, reached: &impl Serialize) {
        let Some(path) = &self.path else { return };
        let write = || -> io::Result<()> {
            path.parent().map(fs::create_dir_all).transpose()?;
            let new = path.with_extension("new");
            fs::write(&new, serde_json::to_vec(&(&self.job, reached))?)?;
            fs::rename(new, path)
        };
        if let Err(error) = write() {
            let path = path.display();
            output::note(&format!("cannot write {path}: {error}; going on without checkpoints"));
            self.path = None;
        }
        self.saved = Some(Instant::now());
    }

    /// Leaves nothing to resume.
    pub(super) fn remove(&self) {
        // Mostly there is none.
        let _ = self.path.as_ref().map(fs::remove_file);
    }
}
