//! Keeps data directories usable by their service's user after root has opened them.

use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::output;

/// When dropped, gives the files that root has created to the owner of a former member's directory.
/// Even a dry run creates some, because it opens the engine.
pub(super) struct KeptOwner {
    /// The user and the group. `None` unless this process is root and the owner is not.
    owner: Option<(u32, u32)>,
    dirs: Vec<PathBuf>,
}

impl KeptOwner {
    pub(super) fn of(former: Option<&Path>) -> Self {
        let former = former
            .filter(|dir| dir.join("db/CURRENT").is_file() && rustix::process::geteuid().is_root());
        let found = former.and_then(|dir| dir.metadata().ok()).filter(|it| it.uid() != 0);
        let dirs = former.into_iter().map(Path::to_owned).collect();
        Self { owner: found.map(|it| (it.uid(), it.gid())), dirs }
    }

    /// Adds the directory of the new member.
    pub(super) fn include(&mut self, dir: &Path) {
        self.dirs.push(dir.to_owned());
    }
}

impl Drop for KeptOwner {
    fn drop(&mut self) {
        let Some(owner) = self.owner else { return };
        for dir in &self.dirs {
            if let Err(error) = hand_over(dir, owner) {
                output::note(&format!(
                    "warning: cannot change the owner of {}: {error}",
                    dir.display()
                ));
            }
        }
    }
}

/// Changes the owner of root's files and directories. Skips links, which the engine never creates.
fn hand_over(path: &Path, (user, group): (u32, u32)) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if found.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| hand_over(&entry?.path(), (user, group)))?;
    }
    if found.uid() == 0 && (found.is_dir() || (found.is_file() && found.nlink() == 1)) {
        lchown(path, Some(user), Some(group))?;
    }
    Ok(())
}
