//! Determines whether a running process belongs to a given data directory.
//!
//! A directory may be moved while its processes run. A copy of it holds the pids of the original's
//! processes, which must not be stopped through the copy and do not count as running there.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Which data directory a process uses, relative to that of a cluster member (a store or a
/// placement node).
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProcessLocation {
    /// The member's directory.
    Here,
    /// The member's directory, which had this other path when the process started.
    Moved(PathBuf),
    /// A different directory.
    Elsewhere,
}

impl ProcessLocation {
    /// Locates the process of a member with data directory `data` and log file `log`. Returns
    /// `Here` if the OS does not reveal the process's arguments.
    pub(super) fn of(pid: u32, data: &Path, log: &Path) -> Self {
        let Some(started_with) = data_dir_of(pid) else {
            // A gateway has only its log.
            let is_ours = uses_files(pid, data, log).unwrap_or(true);
            return if is_ours { Self::Here } else { Self::Elsewhere };
        };
        let (theirs, ours) = (started_with.metadata(), data.metadata());
        let is_in_place = matches!((&theirs, &ours), (Ok(a), Ok(b)) if is_same(a, b));
        // Open files follow a renamed directory, so they are better evidence than the path.
        match uses_files(pid, data, log).unwrap_or(is_in_place || theirs.is_err()) {
            true if is_in_place => Self::Here,
            true => Self::Moved(started_with),
            false => Self::Elsewhere,
        }
    }
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// Returns the data directory that a process was started with.
fn data_dir_of(pid: u32) -> Option<PathBuf> {
    arguments(pid)?.iter().find_map(|argument| argument.strip_prefix("--data=").map(PathBuf::from))
}

#[cfg(target_os = "linux")]
fn arguments(pid: u32) -> Option<Vec<String>> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let decode = |argument: &[u8]| String::from_utf8_lossy(argument).into_owned();
    Some(line.split(|byte| *byte == 0).map(decode).collect())
}

/// Splits the output of `ps` before each flag, for systems without `/proc`.
#[cfg(not(target_os = "linux"))]
fn arguments(pid: u32) -> Option<Vec<String>> {
    let mut command = std::process::Command::new("ps");
    let output = command.args(["-ww", "-o", "args=", "-p", &pid.to_string()]).output().ok()?;
    let line = String::from_utf8(output.stdout).ok()?;
    Some(line.trim().split(" --").map(|flag| format!("--{flag}")).collect())
}

/// Returns whether the process has a file open in `data` or in the directory of `log`. Returns
/// `None` on a system without `/proc`, or if the process's own directory has been deleted, as by a
/// move to another file system.
fn uses_files(pid: u32, data: &Path, log: &Path) -> Option<bool> {
    let ours: Vec<Metadata> = [data, log.parent()?].iter().flat_map(|dir| dir.metadata()).collect();
    let is_ours =
        |dir: &Path| dir.metadata().is_ok_and(|dir| ours.iter().any(|it| is_same(it, &dir)));
    let descriptors = PathBuf::from(format!("/proc/{pid}/fd"));
    let mut files = descriptors.read_dir().ok()?.flatten().flat_map(|fd| fd.path().read_link());
    if files.any(|file| file.ancestors().any(is_ours)) {
        return Some(true);
    }
    let stdout = descriptors.join("1").read_link().ok()?;
    stdout.parent()?.exists().then_some(false)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::process::{Child, Command, Stdio};

    use super::*;

    struct Process(Child);

    impl Drop for Process {
        fn drop(&mut self) {
            // The child may have exited already.
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    /// Starts a process with the command line of a store.
    fn start(dir: &Path) -> Process {
        fs::create_dir_all(dir.join("store-1")).unwrap();
        let log = File::create(dir.join("log")).unwrap();
        let data = format!("--data={}", dir.join("store-1").display());
        let mut command = Command::new("sh");
        command.args(["-c", "read -r _", "store", &data]).stdin(Stdio::piped()).stdout(log);
        let process = Process(command.spawn().unwrap());
        // The arguments become readable shortly after the process starts.
        while data_dir_of(process.0.id()).is_none() {
            std::thread::yield_now();
        }
        process
    }

    fn location(process: &Process, dir: &Path) -> ProcessLocation {
        ProcessLocation::of(process.0.id(), &dir.join("store-1"), &dir.join("log"))
    }

    #[test]
    fn a_moved_directory_owns_its_processes_and_a_copy_does_not() {
        let root = tempfile::tempdir().unwrap();
        let (first, moved, copy) =
            (root.path().join("a b"), root.path().join("c"), root.path().join("d"));
        let process = start(&first);
        assert_eq!(location(&process, &first), ProcessLocation::Here);
        fs::create_dir_all(copy.join("store-1")).unwrap();
        File::create(copy.join("log")).unwrap();
        assert_eq!(location(&process, &copy), ProcessLocation::Elsewhere);
        fs::rename(&first, &moved).unwrap();
        let expected = ProcessLocation::Moved(first.join("store-1"));
        assert_eq!(location(&process, &moved), expected);
        if cfg!(target_os = "linux") {
            assert_eq!(location(&process, &copy), ProcessLocation::Elsewhere);
            fs::rename(&copy, &first).unwrap();
            assert_eq!(location(&process, &first), ProcessLocation::Elsewhere);
            // Another cluster now uses the old path.
            let _other = start(&first);
            assert_eq!(location(&process, &moved), expected);
        }
    }
}
