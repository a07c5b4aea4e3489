//! Warns before a command that can leave a gap in the change log of a continuous backup.

use quorate_client::{Client, PlacementClient};
use quorate_proto::Tso;
use quorate_store::core::state::journal::watch_log::RETENTION_BYTES;

use crate::output;

/// Prints a warning if a backup stream is running or has run recently. `effect` is the start of a
/// sentence, such as "this recovery ends".
pub(crate) async fn warn_if_streaming(placement: &PlacementClient, effect: &str) {
    // If placement does not respond, the command itself reports that.
    if placement.history(Tso::MAX).await.is_ok_and(|it| it.has_backup_stream) {
        output::note(&format!(
            "warning: {effect} the cluster's backup stream with a gap; \
             `quorate backup stream --new-window` then continues with a new full backup"
        ));
    }
}

/// Prints a warning if writing `raw_bytes` of raw keys at full speed can outrun a backup stream.
pub(crate) async fn warn_of_bulk_write(client: &Client, raw_bytes: u64) {
    // A region's record of a small change is about twice the size of its key and value.
    if raw_bytes > RETENTION_BYTES / 2 {
        let effect = "writing a lot of raw data faster than it is backed up can end";
        warn_if_streaming(client.placement(), effect).await;
    }
}
