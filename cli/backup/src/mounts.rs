//! Detects a directory whose volume is not mounted. A backup would otherwise go to the disk that
//! holds the mount point, and disappear behind the volume when that is mounted.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Fails if `path` is on a volume that `/etc/fstab` lists, but that is not mounted.
pub(crate) fn require_mounted(path: &Path) -> Result<(), String> {
    let table = fs::read("/etc/fstab").unwrap_or_default();
    match missing_mount(&String::from_utf8_lossy(&table), path) {
        None => Ok(()),
        Some(point) => Err(format!(
            "/etc/fstab lists a volume at {}, which is not mounted: mount it, or remove its line",
            point.display()
        )),
    }
}

fn missing_mount(table: &str, path: &Path) -> Option<PathBuf> {
    let path = resolve(path)?;
    let points = table.lines().filter_map(mount_point).filter_map(|point| resolve(&point));
    points.filter(|point| path.starts_with(point)).find(|point| !is_mounted(point))
}

/// Returns the mount point in a line of fstab(5). Skips bind mounts, which [`is_mounted`] cannot
/// always see.
fn mount_point(line: &str) -> Option<PathBuf> {
    let mut fields = line.split_whitespace();
    let (source, point) = (fields.next()?, fields.next()?);
    let mut options = fields.nth(1).unwrap_or_default().split(',');
    let is_bind = options.any(|option| option == "bind" || option == "rbind");
    let is_volume = !source.starts_with('#') && point.starts_with('/') && !is_bind;
    is_volume.then(|| point.replace(r"\040", " ").replace(r"\011", "\t").into())
}

/// Compares devices, because the list of mounts would mislead: systemd's sandbox binds each
/// writable directory of a unit onto itself.
fn is_mounted(point: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    point.parent().is_none_or(|parent| device(point).is_some_and(|it| Some(it) != device(parent)))
}

/// Makes `path` absolute, and follows the links in the part of it that exists.
fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors()
        .find_map(|start| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_on_a_listed_and_unmounted_volume_are_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        fs::create_dir(dir.join("my disk")).unwrap();
        std::os::unix::fs::symlink(dir.join("my disk"), dir.join("link")).unwrap();
        let top = dir.display();
        let table = format!(
            "/dev/a / ext4 defaults 0 1\n/dev/b none swap sw\ndev /dev devtmpfs\n\
             /dev/c {top}/my\\040disk/ xfs nofail\nnas:/x\t{top}/absent\tnfs\tdefaults\n\
             #/dev/d {top}/comment xfs defaults\n/srv {top}/bound none rw,bind\n"
        );
        let missing = |path: &str| missing_mount(&table, &dir.join(path));
        for path in ["my disk", "my disk/new/repository", "link/repository"] {
            assert_eq!(missing(path), Some(dir.join("my disk")), "{path}");
        }
        assert_eq!(missing("absent/repository"), Some(dir.join("absent")));
        for path in ["my disk 2", "comment/repository", "bound/repository", "/dev/null"] {
            assert_eq!(missing(path), None, "{path}");
        }
    }
}
