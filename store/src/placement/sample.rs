//! How full a store is: asked of the disk and of the engine now and then, on a blocking thread.
//!
//! Both look into files; reports are made in the network thread and only take the last sample.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::engine::{Space, space};
use tokio::sync::watch;

use super::Joiner;

/// Between two samples.
const EVERY: Duration = Duration::from_secs(1);

/// Bytes on the disk.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sample {
    /// All that the disk holds, and what is free there.
    pub(super) disk: Space,
    /// Taken by the engine.
    pub(super) used: u64,
}

/// Takes one, for others to see.
pub(super) async fn take(joiner: &Joiner, last: &watch::Sender<Sample>) {
    let (engine, folder) = (Arc::clone(&joiner.engine), joiner.folder.clone());
    let taken = tokio::task::spawn_blocking(move || {
        let stats = engine.stats();
        let disk = space(&folder).unwrap_or_default();
        Sample { disk, used: stats.sst_bytes + stats.wal_bytes }
    });
    match taken.await {
        Ok(sample) => drop(last.send_replace(sample)),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The process ends.
        Err(_) => {}
    }
}

/// Goes on taking them.
pub(super) async fn keep_taking(joiner: &Joiner, last: &watch::Sender<Sample>) {
    loop {
        tokio::time::sleep(EVERY).await;
        take(joiner, last).await;
    }
}
