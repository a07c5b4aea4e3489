//! Keeps other accounts out of a server's files.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::umask;

const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
/// The mark of a directory that all accounts share, such as the temporary directory.
const STICKY: u32 = 0o1000;
/// The subdirectories of a data directory that hold keys or values.
const WITH_DATA: [&str; 6] = ["db", "staged", "trial", "store", "placement", "placement-removed"];

/// Restricts the process's new files, including RocksDB's, to its user. They stay accessible to the
/// group if `dir` is, which is then the operator's choice.
pub(super) fn restrict_new_files(dir: &Path) {
    let denied = if mode(dir) & GROUP == 0 { Mode::RWXG | Mode::RWXO } else { Mode::RWXO };
    umask(umask(denied) | denied);
}

/// Takes from other accounts their access to `dir`, which releases before 0.1.7 left open. If `dir`
/// is shared, or belongs to another user as a pod's volume does, closes its subdirectories instead.
pub(super) fn restrict_old_files(dir: &Path) {
    if mode(dir) & STICKY == 0 && close(dir).is_ok() {
        return;
    }
    for path in WITH_DATA.map(|name| dir.join(name)) {
        if let Err(error) = close(&path) {
            tracing::warn!(
                dir = %path.display(),
                %error,
                "cannot close the data directory to other accounts; run `chmod o-rwx` on it"
            );
        }
    }
}

fn close(path: &Path) -> io::Result<()> {
    match mode(path) {
        mode if mode & OTHERS == 0 => Ok(()),
        mode => fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS)),
    }
}

/// Returns the mode of `path`, or 0 if it does not exist.
fn mode(path: &Path) -> u32 {
    path.metadata().map_or(0, |found| found.permissions().mode())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_directory_stays_open_and_the_data_in_it_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["", "db", "foreign"].map(|name| dir.path().join(name));
        for (path, mode) in paths.iter().zip([0o1777, 0o755, 0o755]) {
            fs::create_dir_all(path).unwrap();
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        restrict_old_files(dir.path());
        assert_eq!(paths.map(|path| mode(&path) & 0o1777), [0o1777, 0o750, 0o755]);
    }
}
