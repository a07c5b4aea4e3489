//! Finds out which volume a directory is on, and whether one is missing above it.
//!
//! Linux describes mounts in `/proc`. Without that, only device numbers are compared, and no volume
//! counts as missing.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quorate_backup::fstab;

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
    if !has_files && let Some(point) = missing_above(dir) {
        return Err(format!(
            "{} would be created on the wrong disk: mount the volume that /etc/fstab lists for {} \
             first, or remove that entry",
            dir.display(),
            point.display()
        ));
    }
    Ok(())
}

/// Returns the canonical path of `dir`, or of the nearest ancestor in which it would be created.
pub(super) fn nearest_existing(dir: &Path) -> PathBuf {
    let absolute = std::path::absolute(dir).unwrap_or_default();
    absolute.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default()
}

/// Returns a mount point of `/etc/fstab` at or above `dir` on which nothing is mounted.
pub(super) fn missing_above(dir: &Path) -> Option<PathBuf> {
    let mut points = fstab::entries_above(dir).into_iter().map(|entry| entry.point);
    points.find(|point| !point.exists() || is_unmounted(point))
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
