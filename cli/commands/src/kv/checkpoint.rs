//! Checkpoints of imports and exports, kept in the user's state directory for `--resume`.
//!
//! A checkpoint may lag behind the work but is never ahead of it. Losing one costs time, never
//! data.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_engine::{remove_durably, write_durably};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::find;
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Minimum interval between checkpoints.
const INTERVAL: Duration = Duration::from_millis(500);

/// The checkpoint of one file. The default value saves nothing, which suits pipes.
#[derive(Default)]
pub(super) struct FileCheckpoint {
    path: Option<PathBuf>,
    /// Describes the parameters that must match for a later run to resume.
    job: String,
    saved_at: Option<Instant>,
}

impl FileCheckpoint {
    pub(super) fn new(command: &str, file: &Metadata, job: String) -> Self {
        let name = format!("{command}-{}-{}", file.dev(), file.ino());
        let path = find::state_dir().map(|state| state.join("checkpoints").join(name));
        Self { path, job, saved_at: None }
    }

    /// Returns the earlier run's checkpoint if `resume` is set, and otherwise deletes it.
    ///
    /// # Errors
    /// The earlier run had different parameters.
    pub(super) fn begin<T: DeserializeOwned>(&self, resume: bool) -> CliResult<Option<T>> {
        if !resume {
            self.remove();
            return Ok(None);
        }
        let text = self.path.as_ref().and_then(|path| fs::read(path).ok());
        let saved = text.and_then(|text| serde_json::from_slice::<(String, T)>(&text).ok());
        // Older releases stored another wording for an import without `--format`.
        let reword = |job: String| job.replace("read as it looks", "read as the detected format");
        match saved.map(|(job, progress)| (reword(job), progress)) {
            Some((job, progress)) if job == self.job => Ok(Some(progress)),
            Some((job, _)) => Err(CliFailure::error(format!(
                "cannot resume: the earlier run had {job}, this one has {}; omit --resume to \
                 start over",
                self.job
            ))),
            None => {
                output::note("nothing to resume: starting at the beginning");
                Ok(None)
            }
        }
    }

    /// Returns whether it is time to save a checkpoint.
    pub(super) fn is_due(&self) -> bool {
        self.path.is_some() && self.saved_at.is_none_or(|saved_at| saved_at.elapsed() >= INTERVAL)
    }

    /// Saves the progress. On failure, warns once and continues without checkpoints.
    pub(super) fn save(&mut self, progress: &impl Serialize) {
        let Some(path) = &self.path else { return };
        let write = || -> io::Result<()> {
            path.parent().map(fs::create_dir_all).transpose()?;
            write_durably(path, &serde_json::to_vec(&(&self.job, progress))?)
        };
        if let Err(error) = write() {
            let path = path.display();
            output::note(&format!("cannot write {path}: {error}; continuing without checkpoints"));
            self.path = None;
        }
        self.saved_at = Some(Instant::now());
    }

    /// Deletes the checkpoint.
    pub(super) fn remove(&self) {
        // A checkpoint that came back after a power cut would be ahead of the next run's work.
        let _ = self.path.as_deref().map(remove_durably);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_of_an_older_release_is_resumed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, r#"["read as it looks", 7]"#).unwrap();
        let path = Some(file.path().into());
        let job = "read as the detected format".to_owned();
        assert_eq!(FileCheckpoint { path, job, saved_at: None }.begin(true), Ok(Some(7)));
    }
}
