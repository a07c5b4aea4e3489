//! Finds out which volume a directory is on, and whether one is missing above it.
//!
//! Linux describes mounts in `/proc`. Without that, only device numbers are compared, and no volume
//! counts as missing.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Returns whether two existing directories are on one file system.
pub(super) fn is_same_volume(one: &Path, other: &Path) -> bool {
    let device = |dir: &Path| dir.metadata().ok().map(|found| found.dev());
    if device(one).is_some_and(|found| Some(found) == device(other)) {
        return true;
    }
    // Btrfs gives each subvolume a device number of its own, but lists all mounts of a file system
    // under one number.
    mounted_device(one).is_some_and(|found| Some(found) == mounted_device(other))
}

/// Refuses to begin a data directory on the disk below a volume that is not mounted. One that
/// already has files there keeps working.
pub(super) fn check_mounted(dir: &Path) -> Result<(), String> {
    let has_files = fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    match missing_above(dir) {
        Some(point) if !has_files => Err(format!(
            "{} would be created on the wrong disk: mount the volume that /etc/fstab lists for {} \
             first, or remove that entry",
            dir.display(),
            point.display()
        )),
        Some(_) | None => Ok(()),
    }
}

/// Returns the canonical path of `dir`, or of the nearest ancestor in which it would be created.
pub(super) fn nearest_existing(dir: &Path) -> PathBuf {
    let absolute = std::path::absolute(dir).unwrap_or_default();
    absolute.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default()
}

/// Returns a mount point of `/etc/fstab` at or above `dir` on which nothing is mounted.
pub(super) fn missing_above(dir: &Path) -> Option<PathBuf> {
    let (absolute, existing) = (std::path::absolute(dir).ok()?, nearest_existing(dir));
    let table = fs::read("/etc/fstab").ok()?;
    mount_points(&table).into_iter().find(|point| match point.canonicalize() {
        Ok(point) => existing.starts_with(&point) && is_unmounted(&point),
        Err(_) => absolute.starts_with(point),
    })
}

/// Returns true if `dir` is known to be in the same mount as its parent.
fn is_unmounted(dir: &Path) -> bool {
    let parent = dir.parent().and_then(mount_id);
    parent.is_some() && parent == mount_id(dir)
}

/// Returns the `MAJOR:MINOR` of the mount that contains `dir`.
fn mounted_device(dir: &Path) -> Option<String> {
    let id = mount_id(dir)?;
    let table = fs::read("/proc/self/mountinfo").ok()?;
    String::from_utf8_lossy(&table).lines().find_map(|line| {
        // A line starts with the mount's id, its parent's id and the device.
        let rest = line.strip_prefix(&id)?.strip_prefix(' ')?;
        rest.split(' ').nth(1).map(str::to_owned)
    })
}

/// Returns the id of the mount that contains `dir`. `statx` has it only since Linux 5.8.
#[cfg(target_os = "linux")]
fn mount_id(dir: &Path) -> Option<String> {
    use std::os::fd::AsRawFd as _;

    use rustix::fs::{Mode, OFlags};

    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let handle = rustix::fs::open(dir, flags, Mode::empty()).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd())).ok()?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    Some(id.trim().to_owned())
}

#[cfg(not(target_os = "linux"))]
fn mount_id(_: &Path) -> Option<String> {
    None
}

/// Returns the mount points in the text of `/etc/fstab`.
fn mount_points(table: &[u8]) -> Vec<PathBuf> {
    let mut points = Vec::new();
    for line in table.split(|byte| *byte == b'\n') {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let is_entry = fields.next().is_some_and(|source| !source.starts_with(b"#"));
        // Swap space has `none` in place of a path.
        if is_entry && let Some(point) = fields.next().filter(|it| it.starts_with(b"/")) {
            points.push(unescape(point));
        }
    }
    points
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
    fn the_mount_points_of_a_table_are_decoded() {
        let table =
            b"# /dev/sdc /old ext4\n\nUUID=1\t/  ext4 defaults 0 1\n/dev/sdb none swap sw\n \
                      /dev/sdd /mnt/my\\040data\\x btrfs nofail\nbroken";
        assert_eq!(mount_points(table), ["/", "/mnt/my data\\x"].map(PathBuf::from));
    }
}
