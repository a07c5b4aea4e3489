//! Finds out whether a data directory is on an encrypted volume (`docs/security.md#data-at-rest`).

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::mounts;

/// The file with which an operator vouches for a volume whose encryption is invisible.
const MARKER: &str = "ENCRYPTED";
/// The starts of the ids of device-mapper's targets that cryptsetup creates without encryption.
const PLAIN_TARGETS: [&str; 3] = ["CRYPT-VERITY", "CRYPT-INTEGRITY", "CRYPT-SUBDEV"];

/// What the file system says about the encryption of a directory.
#[derive(PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux has fscrypt"))]
enum Fscrypt {
    Off,
    Locked,
    Unlocked,
}

/// Refuses a locked directory, and with `is_required` one that is not encrypted. Creates nothing.
pub(super) fn check(dir: &Path, is_required: bool) -> Result<(), String> {
    let shown = dir.display();
    let existing = mounts::nearest_existing(dir);
    match fscrypt(&existing) {
        Fscrypt::Locked => Err(format!("{shown} is encrypted and locked: unlock it first")),
        Fscrypt::Off if is_required && !is_on_dm_crypt(&existing) => {
            check_marker(dir, &existing).map_err(|advice| {
                format!(
                    "require_encryption is set, but {shown} is not on an encrypted volume: {advice}. To \
                     run without encryption, set require_encryption to false"
                )
            })
        }
        Fscrypt::Off | Fscrypt::Unlocked => Ok(()),
    }
}

/// Checks that a marker vouches for the directory `dir`, whose nearest existing ancestor has
/// the canonical path `existing`. The error is advice.
fn check_marker(dir: &Path, existing: &Path) -> Result<(), String> {
    // Any marker that is visible then lies on the disk below the mount point, and not on the volume.
    if let Some(point) = mounts::missing_above(dir) {
        return Err(format!(
            "mount the volume that /etc/fstab lists for {} first",
            point.display()
        ));
    }
    let mut on_volume = existing.ancestors().take_while(|it| mounts::is_same_volume(it, existing));
    if on_volume.any(|path| path.join(MARKER).is_file()) {
        return Ok(());
    }
    Err(format!(
        "mount the volume first. If it is mounted and its provider encrypts it, create an empty \
         file {MARKER} in the volume's top directory"
    ))
}

fn is_on_dm_crypt(dir: &Path) -> bool {
    let Ok(device) = dir.metadata().map(|found| found.dev()) else { return false };
    let (major, minor) = (rustix::fs::major(device as _), rustix::fs::minor(device as _));
    passes_dm_crypt(format!("/sys/dev/block/{major}:{minor}").as_ref())
}

/// Returns true if every path from a block device in sysfs down to the disks passes dm-crypt.
fn passes_dm_crypt(device: &Path) -> bool {
    let id = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    if id.starts_with("CRYPT-") && !PLAIN_TARGETS.iter().any(|start| id.starts_with(start)) {
        return true;
    }
    if device.join("partition").exists() {
        return passes_dm_crypt(&device.join(".."));
    }
    let below = fs::read_dir(device.join("slaves")).into_iter().flatten();
    let paths = below.map(|entry| entry.is_ok_and(|entry| passes_dm_crypt(&entry.path())));
    paths.reduce(|all, one| all && one).unwrap_or(false)
}

#[cfg(target_os = "linux")]
fn fscrypt(dir: &Path) -> Fscrypt {
    use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxAttributes, StatxFlags};

    let found = rustix::fs::statx(CWD, dir, AtFlags::empty(), StatxFlags::empty());
    if !found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::ENCRYPTED)) {
        return Fscrypt::Off;
    }
    // This file has no name, and vanishes at once.
    match rustix::fs::open(dir, OFlags::TMPFILE | OFlags::WRONLY, Mode::RUSR) {
        Err(rustix::io::Errno::NOKEY) => Fscrypt::Locked,
        Ok(_) | Err(_) => Fscrypt::Unlocked,
    }
}

#[cfg(not(target_os = "linux"))]
fn fscrypt(_: &Path) -> Fscrypt {
    Fscrypt::Off
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a device with these files, and checks it.
    fn passes(files: &[(&str, &str)], device: &str) -> bool {
        let top = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = top.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        passes_dm_crypt(&top.path().join(device))
    }

    #[test]
    fn every_path_to_a_disk_must_pass_dm_crypt() {
        let (luks, disk) = (("slaves/dm-0/dm/uuid", "CRYPT-LUKS2-1"), ("slaves/sdb/size", "1"));
        assert!(passes(&[("dm/uuid", "LVM-1"), luks], "."));
        assert!(passes(&[("md0p1/partition", "1"), luks], "md0p1"));
        assert!(!passes(&[luks, disk], "."), "a mirror with a plain leg");
        assert!(!passes(&[("dm/uuid", "CRYPT-INTEGRITY-1"), disk], "."));
        assert!(!passes(&[], "absent"));
    }
}
