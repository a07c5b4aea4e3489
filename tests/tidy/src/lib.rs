//! Repository lints: no IO in cores (the deterministic state machines), dependency direction,
//! module docs, and valid links and names in the documentation.
//!
//! Each rule is a pure function from text to problems, so it can be unit tested. [`Workspace`] only
//! reads files.

pub mod crates;
pub mod docs;
pub mod layers;
pub mod names;
pub mod packages;
pub mod source;
pub mod tables;
pub mod tiers;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Directories that contain no source files of the project.
const SKIPPED: [&str; 4] = [".git", "target", "data", "node_modules"];

/// The files of the workspace, as text.
pub struct Workspace {
    root: PathBuf,
    files: Vec<PathBuf>,
}

impl Workspace {
    /// Lists the files of the workspace that contains this package.
    ///
    /// # Errors
    /// If a directory cannot be read.
    pub fn open() -> io::Result<Self> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
        let mut files = Vec::new();
        collect(&root, &mut files)?;
        let mut files: Vec<PathBuf> =
            files.iter().filter_map(|path| path.strip_prefix(&root).ok()).map(Into::into).collect();
        files.sort();
        Ok(Self { root, files })
    }

    /// Returns the root-relative path and the text of each file with this extension.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn texts(&self, extension: &str) -> io::Result<Vec<(String, String)>> {
        let chosen =
            self.files.iter().filter(|path| path.extension().is_some_and(|e| e == extension));
        chosen
            .map(|path| {
                let name = path.to_string_lossy().replace('\\', "/");
                Ok((name, fs::read_to_string(self.root.join(path))?))
            })
            .collect()
    }

    /// Returns the root-relative and the absolute path of each file under a directory.
    pub fn files_under(&self, dir: &str) -> Vec<(String, PathBuf)> {
        let inside = self.files.iter().filter(|path| path.starts_with(dir));
        inside.map(|path| (path.to_string_lossy().into_owned(), self.root.join(path))).collect()
    }

    /// Returns whether a file or directory exists at this root-relative path.
    pub fn has(&self, path: &Path) -> bool {
        self.root.join(path).exists()
    }
}

fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let kind = entry.file_type()?;
        if kind.is_dir() && !SKIPPED.iter().any(|skipped| name == *skipped) {
            collect(&entry.path(), files)?;
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    Ok(())
}
