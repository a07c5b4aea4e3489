//! The revisions that `kv watch` prints and accepts (`docs/design/feeds.md#revisions`).
//!
//! The SDK's revision grows with the number of regions, but an event must stay small, and Linux
//! limits an argument to 128 KiB. So a large revision is appended to a file in the state directory,
//! and printed as a reference: `FILE.CHECKSUM.RANGE`. The file is written before the reference is
//! printed. If it is lost, a watch resumes from `RANGE`, which reports all keys as missed.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use quorate_client::watch::RevisionLog;
use quorate_client::{Error, Revision, Watcher};

use crate::exit::{CliFailure, CliResult};
use crate::output;

/// A file that has not been modified for this long is deleted. Stores retain changes for an hour.
const RETENTION: Duration = Duration::from_hours(2);
/// How often a watch without events must call [`RevisionFiles::renew`].
pub(super) const RENEW_INTERVAL: Duration = Duration::from_mins(10);
/// Minimum size at which a file is followed by a new one.
const MIN_FILE_BYTES: usize = 1 << 20;

/// A revision in the form that the command prints.
#[derive(Clone, Debug)]
pub(super) struct PrintedRevision {
    /// The revision itself, or only its range if there is a `reference`.
    revision: Revision,
    reference: Option<Reference>,
}

/// The place of a revision in the state directory.
#[derive(Clone, Copy, Debug)]
struct Reference {
    file_id: u64,
    checksum: u64,
}

/// The files that hold the large revisions of one watch.
pub(super) struct RevisionFiles {
    /// The state directory, if the environment names one.
    state_dir: Option<PathBuf>,
    current: LogFile,
    /// The file before `current`, to which the last event may refer.
    previous: Option<File>,
    /// The file from which this watch has resumed. Until the first event, its consumer has no later
    /// revision.
    resumed_from: Option<File>,
}

struct LogFile {
    id: u64,
    log: RevisionLog,
    /// Created by the first save.
    file: Option<File>,
    unsaved: Vec<u8>,
    saved_bytes: usize,
    /// The size at which the file is full, once it has its first revision.
    max_bytes: Option<usize>,
}

impl PrintedRevision {
    /// Parses the argument of `--revision`: a revision, or `@` and the path of a file that has one.
    ///
    /// # Errors
    /// The file cannot be read, or the revision is invalid.
    pub(super) fn from_argument(argument: &str) -> Result<Self, String> {
        let text = match argument.strip_prefix('@') {
            Some(path) => fs::read_to_string(path).map_err(|error| error.to_string())?,
            None => argument.to_owned(),
        };
        text.parse().map_err(|error: Error| error.to_string())
    }
}

impl RevisionFiles {
    pub(super) fn new(state_dir: Option<PathBuf>) -> Self {
        Self { state_dir, current: LogFile::new(), previous: None, resumed_from: None }
    }

    /// Returns the revision that `printed` stands for, or only its range if that revision is lost.
    ///
    /// # Errors
    /// The revision's file exists, but cannot be read.
    pub(super) fn load(&mut self, printed: PrintedRevision) -> CliResult<Revision> {
        let Some(Reference { file_id, checksum }) = printed.reference else {
            return Ok(printed.revision);
        };
        let path = self.path(file_id)?;
        let mut bytes = Vec::new();
        match File::open(&path).and_then(|mut file| file.read_to_end(&mut bytes).map(|_| file)) {
            Ok(file) => self.resumed_from = Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                return Err(CliFailure::error(format!("cannot read {}: {error}", path.display())));
            }
        }
        self.renew();
        Ok(RevisionLog::find(&bytes, checksum, &printed.revision).unwrap_or_else(|| {
            output::note(&format!(
                "the revision is not in {}, so all keys are reported as missed: it has expired, or \
                 the earlier watch had another machine, user or XDG_STATE_HOME",
                path.display()
            ));
            printed.revision
        }))
    }

    /// Returns the watcher's revision, as a reference if its cursors exceed `max_bytes`. A reference
    /// may be printed only after [`Self::save`].
    pub(super) fn revision(&mut self, watcher: &mut Watcher, max_bytes: usize) -> PrintedRevision {
        if let Some(revision) = watcher.revision_within(max_bytes) {
            return PrintedRevision { revision, reference: None };
        }
        let current = &mut self.current;
        let checksum = current.log.append(watcher, &mut current.unsaved);
        // The next file lists all regions again. Waiting for as many bytes of events keeps the cost
        // of each event constant.
        current.max_bytes.get_or_insert(MIN_FILE_BYTES.max(2 * current.unsaved.len()));
        let reference = Some(Reference { file_id: current.id, checksum });
        PrintedRevision { revision: watcher.range_revision(), reference }
    }

    /// Returns the text of a revision from the current file, after saving it if necessary.
    ///
    /// # Errors
    /// As [`Self::save`].
    pub(super) fn saved_text(&mut self, printed: &PrintedRevision) -> CliResult<String> {
        if printed.reference.is_some() {
            self.save()?;
        }
        Ok(printed.to_string())
    }

    /// Writes the revisions of all references so far. It does not sync them, because a power cut
    /// can only make a later watch report missed changes.
    ///
    /// # Errors
    /// The state directory cannot be written.
    pub(super) fn save(&mut self) -> CliResult {
        if self.current.unsaved.is_empty() {
            return Ok(());
        }
        let path = self.path(self.current.id)?;
        self.current.save(&path).map_err(|error| {
            CliFailure::error(format!(
                "cannot save the watch's revision in {}: {error}; set XDG_STATE_HOME to a writable \
                 directory",
                path.display()
            ))
        })
    }

    /// Continues in a new file if the current one is full. Unsaved references become invalid.
    pub(super) fn rotate_if_full(&mut self) {
        let bytes = self.current.saved_bytes + self.current.unsaved.len();
        if self.current.max_bytes.is_some_and(|max_bytes| bytes >= max_bytes) {
            let full = std::mem::replace(&mut self.current, LogFile::new());
            self.previous = full.file.or(self.previous.take());
        }
    }

    /// Keeps the files that the consumer may still need from expiring.
    pub(super) fn renew(&self) {
        for file in [&self.current.file, &self.previous, &self.resumed_from].into_iter().flatten() {
            // If this fails, the file only expires sooner.
            let _ = file.set_modified(SystemTime::now());
        }
    }

    fn path(&self, file_id: u64) -> CliResult<PathBuf> {
        let state_dir = self.state_dir.as_ref().ok_or_else(|| {
            CliFailure::error(
                "a watch of many regions keeps its revisions in files; set XDG_STATE_HOME to a \
                 writable directory",
            )
        })?;
        Ok(state_dir.join("watches").join(format!("{file_id:016x}")))
    }
}

impl LogFile {
    fn new() -> Self {
        Self {
            id: rand::random(),
            log: RevisionLog::default(),
            file: None,
            unsaved: Vec::new(),
            saved_bytes: 0,
            max_bytes: None,
        }
    }

    fn save(&mut self, path: &Path) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(create(path)?),
        };
        file.write_all(&self.unsaved)?;
        self.saved_bytes += self.unsaved.len();
        self.unsaved.clear();
        Ok(())
    }
}

/// Creates a file, and deletes the expired files beside it.
fn create(path: &Path) -> io::Result<File> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
        for entry in fs::read_dir(directory)?.flatten() {
            let modified = entry.metadata().and_then(|metadata| metadata.modified());
            if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > RETENTION)) {
                // Another watch may have deleted it first.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
    // The bounds of regions reveal keys.
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

impl fmt::Display for PrintedRevision {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Reference { file_id, checksum }) = self.reference {
            write!(to, "{file_id:016x}.{checksum:016x}.")?;
        }
        write!(to, "{}", self.revision)
    }
}

impl FromStr for PrintedRevision {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let number =
            |digits: &str| u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 16);
        if let [file_id, checksum, range] = Vec::from_iter(text.trim().split('.'))[..]
            && let Some(file_id) = number(file_id)
            && let Some(checksum) = number(checksum)
        {
            let reference = Some(Reference { file_id, checksum });
            return Ok(Self { revision: range.parse()?, reference });
        }
        Ok(Self { revision: text.parse()?, reference: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_file_deletes_the_expired_ones_but_not_those_of_a_running_watch() {
        let state = tempfile::tempdir().unwrap();
        let saved = || {
            let mut files = RevisionFiles::new(Some(state.path().into()));
            files.current.unsaved.push(1);
            files.save().unwrap();
            (files.path(files.current.id).unwrap(), files)
        };
        let (ended_path, ended) = saved();
        let (running_path, mut running) = saved();
        for files in [&ended, &running] {
            let file = files.current.file.as_ref().unwrap();
            file.set_modified(SystemTime::now() - 2 * RETENTION).unwrap();
        }
        running.current.max_bytes = Some(1);
        running.rotate_if_full();
        assert_ne!(running.path(running.current.id).unwrap(), running_path);
        running.renew();
        saved();
        assert!(running_path.exists() && !ended_path.exists());
    }
}
