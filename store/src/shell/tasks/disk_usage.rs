//! Periodically samples disk and engine usage on a blocking thread.
//!
//! Both queries access files. Heartbeats to placement are built on the network thread, which must
//! not block, so they use the latest sample.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate_engine::{Space, space};
use tokio::sync::watch;

use crate::shell::cluster::Joiner;

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Disk usage, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskUsage {
    /// The disk's capacity and free space.
    pub(crate) disk: Space,
    /// Bytes used by the engine.
    pub(crate) used: u64,
    /// Identifies the file system; 0 if unknown.
    pub(crate) id: u64,
}

/// Takes a sample and publishes it in `last`.
pub(crate) async fn take(joiner: &Joiner, last: &watch::Sender<DiskUsage>) {
    let (engine, dir) = (Arc::clone(&joiner.engine), joiner.dir.clone());
    let task = tokio::task::spawn_blocking(move || {
        let stats = engine.stats();
        let disk = space(&dir).unwrap_or_default();
        let id = disk_id(&dir).unwrap_or(0);
        DiskUsage { disk, id, used: stats.sst_bytes + stats.blob_bytes + stats.wal_bytes }
    });
    match task.await {
        Ok(sample) => drop(last.send_replace(sample)),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The process is exiting.
        Err(_) => {}
    }
}

/// Returns a number that the stores on one file system share, also from different containers. The
/// file system's own id would not do, because disks that are cloned from one image share it.
fn disk_id(dir: &Path) -> Option<u64> {
    static BOOT_ID: LazyLock<Option<u64>> = LazyLock::new(|| {
        let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        u64::from_str_radix(text.replace('-', "").get(..16)?, 16).ok()
    });
    Some((*BOOT_ID)? ^ dir.metadata().ok()?.dev())
}

/// Takes samples periodically, forever.
pub(crate) async fn sample_loop(joiner: &Joiner, last: &watch::Sender<DiskUsage>) {
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        take(joiner, last).await;
    }
}
