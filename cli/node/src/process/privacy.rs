//! Keeps other accounts out of the files that a server creates.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::umask;

/// Restricts the process's new files, including RocksDB's, to its user. They stay accessible to the
/// group if `dir` is, which is then the operator's choice. Warns if all accounts can read `dir`.
pub(super) fn protect(dir: &Path) {
    let mode = |path: &Path| path.metadata().map_or(0, |found| found.permissions().mode());
    let denied = if mode(dir) & 0o070 == 0 { Mode::RWXG | Mode::RWXO } else { Mode::RWXO };
    umask(umask(denied) | denied);
    let is_reachable = |dir: &Path| dir.ancestors().all(|step| mode(step) & 0o001 != 0);
    if mode(dir) & 0o004 != 0 && dir.canonicalize().is_ok_and(|dir| is_reachable(&dir)) {
        tracing::warn!(
            dir = %dir.display(),
            "all accounts can read the data directory; run `chmod o-rwx` on it"
        );
    }
}
