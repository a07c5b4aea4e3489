//! An ext4 image that loses its unsynced pages in a power cut.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;

use crate::system::{self, Isolated};

/// From Linux's `include/uapi/linux/ext4.h`.
const EXT4_IOC_SHUTDOWN: u32 = 0x8004_587D;
const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;

pub(crate) struct Disk {
    /// The mount point.
    pub(crate) path: PathBuf,
    image: PathBuf,
}

impl Disk {
    /// Creates a sparse image beside `path`, and mounts it there.
    pub(crate) fn new(_: Isolated, path: PathBuf) -> Self {
        std::fs::create_dir(&path).unwrap();
        let disk = Self { image: path.with_extension("img"), path };
        let options = ["-q", "-E", "lazy_journal_init=1"];
        system::run(Command::new("mkfs.ext4").args(options).arg(&disk.image).arg("8G"), "");
        disk.mount();
        disk
    }

    /// Discards everything that was not synced. No process may have a file open.
    pub(crate) fn cut_power(&self) {
        let root = File::open(&self.path).unwrap();
        let outer_device = self.path.parent().unwrap().metadata().unwrap().dev();
        // The call would otherwise shut down one of the machine's own file systems.
        assert_ne!(root.metadata().unwrap().dev(), outer_device, "the image is not mounted");
        // SAFETY: the call reads one `u32` through the pointer.
        let status = unsafe {
            libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN as _, &EXT4_GOING_FLAGS_NOLOGFLUSH)
        };
        assert_eq!(status, 0, "{}", std::io::Error::last_os_error());
        drop(root);
        system::run(Command::new("umount").arg(&self.path), "");
        self.mount();
    }

    /// Makes all files durable.
    pub(crate) fn sync(&self) {
        system::run(Command::new("sync").arg("--file-system").arg(&self.path), "");
    }

    fn mount(&self) {
        let options = ["-o", "loop,noinit_itable"];
        system::run(Command::new("mount").args(options).arg(&self.image).arg(&self.path), "");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // If this fails, the mount ends with its namespace.
        let _ = Command::new("umount").arg(&self.path).status();
    }
}
