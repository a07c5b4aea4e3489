//! Finds the volumes that `/etc/fstab` lists above a path, so that nothing is written to the disk
//! below one that is not mounted. Such files would disappear behind the volume once it is mounted.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A line of fstab(5).
#[derive(Debug)]
pub struct Entry {
    /// The mount point, which may not exist.
    pub point: PathBuf,
    is_bind: bool,
}

/// Returns the entries whose mount point is `path` or one of its ancestors.
pub fn entries_above(path: &Path) -> Vec<Entry> {
    select_above(&fs::read("/etc/fstab").unwrap_or_default(), path)
}

/// Fails if a repository's `path` is on a listed volume that is not mounted.
pub(crate) fn require_mounted(path: &Path) -> Result<(), String> {
    match first_missing(entries_above(path)) {
        None => Ok(()),
        Some(point) => Err(format!(
            "/etc/fstab lists a volume at {}, which is not mounted: mount it, or remove its line",
            point.display()
        )),
    }
}

/// Compares devices, because the list of mounts would mislead: systemd's sandbox binds each
/// writable directory of a unit onto itself. A bind mount may keep the device, and is skipped.
fn first_missing(entries: Vec<Entry>) -> Option<PathBuf> {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let mut points = entries.into_iter().filter(|entry| !entry.is_bind).map(|entry| entry.point);
    points.find(|point| {
        let own = device(point);
        point.parent().is_some_and(|parent| own.is_none() || own == device(parent))
    })
}

fn select_above(table: &[u8], path: &Path) -> Vec<Entry> {
    let given = std::path::absolute(path).unwrap_or_default();
    let resolved = resolve(&given);
    let mut entries = Vec::new();
    for line in table.split(|byte| *byte == b'\n') {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let (Some(source), Some(point)) = (fields.next(), fields.next()) else { continue };
        // Swap space has `none` in place of a path.
        if source.starts_with(b"#") || !point.starts_with(b"/") {
            continue;
        }
        let mut point = unescape(point);
        // Looking at an unrelated network volume would block while its server is down.
        let is_remote = source.contains(&b':') || source.starts_with(b"//");
        if !is_remote || given.starts_with(&point) {
            point = resolve(&point);
        }
        if resolved.starts_with(&point) {
            let mut options = fields.nth(1).unwrap_or_default().split(|byte| *byte == b',');
            let is_bind = options.any(|option| option == b"bind" || option == b"rbind");
            entries.push(Entry { point, is_bind });
        }
    }
    entries
}

/// Follows the links in the part of an absolute path that exists.
fn resolve(path: &Path) -> PathBuf {
    let follow = |start: &Path| {
        let rest = path.strip_prefix(start).ok()?;
        Some(start.canonicalize().ok()?.components().chain(rest.components()).collect())
    };
    path.ancestors().find_map(follow).unwrap_or_default()
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\');
        let escaped = digits.and_then(|it| u8::from_str_radix(str::from_utf8(it).ok()?, 8).ok());
        path.push(escaped.unwrap_or(first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_on_a_listed_and_unmounted_volume_are_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        for (name, link) in [("my disk", "link"), ("local", "share")] {
            fs::create_dir(dir.join(name)).unwrap();
            std::os::unix::fs::symlink(dir.join(name), dir.join(link)).unwrap();
        }
        let top = dir.display();
        let table = format!(
            "/dev/a / ext4 defaults 0 1\n/dev/b none swap sw\ndev /dev devtmpfs\n\n\
             /dev/c {top}/my\\040disk/ xfs nofail\nnas:/x\t{top}/absent\\x\tnfs\tdefaults\n\
             #/dev/d {top}/comment xfs defaults\n/srv {top}/bound none rw,bind\n\
             nas:/y {top}/share nfs\nbroken"
        );
        let missing = |path: &str| first_missing(select_above(table.as_bytes(), &dir.join(path)));
        for path in ["my disk", "my disk/new/repository", "link/repository"] {
            assert_eq!(missing(path), Some(dir.join("my disk")), "{path}");
        }
        assert_eq!(missing("absent\\x/repository"), Some(dir.join("absent\\x")));
        for path in ["my disk 2", "comment/repository", "bound/repository", "/dev/null"] {
            assert_eq!(missing(path), None, "{path}");
        }
        // A network volume's mount point is examined only for a path that names it.
        assert_eq!(missing("share/repository"), Some(dir.join("local")));
        assert_eq!(missing("local/repository"), None);
    }
}
