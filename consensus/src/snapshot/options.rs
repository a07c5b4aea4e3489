//! The settings of snapshot transfers, with their defaults.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Concurrency and rate limits of snapshot transfers. The defaults suit a small machine under load.
/// The main cost is disk IO: writes of received snapshot files compete with fsyncs of the Raft
/// log (`scripts/snapshot-impact.sh` measures it).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SnapshotOptions {
    /// Maximum number of snapshots sent concurrently. Others are queued.
    pub sending: usize,
    /// Maximum number of snapshots received concurrently. Other senders must retry.
    pub receiving: usize,
    /// Total rate limit of outgoing transfers in MiB per second; 0 means no limit.
    pub send_mib_per_sec: u64,
    /// Total rate limit of incoming transfers in MiB per second; 0 means no limit.
    pub receive_mib_per_sec: u64,
    /// Seconds within which an interrupted transfer must resume before its data is removed.
    pub resume_secs: u64,
    /// MiB after which the receiver makes its data durable. This bounds the data resent after a
    /// crash, and is the size of each SST file, which should be small (see
    /// `engine/src/rocks/options.rs`).
    pub checkpoint_mib: u64,
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        Self {
            sending: 2,
            receiving: 2,
            send_mib_per_sec: 32,
            receive_mib_per_sec: 32,
            resume_secs: 60,
            checkpoint_mib: 8,
        }
    }
}

impl SnapshotOptions {
    pub(crate) fn resume(&self) -> Duration {
        Duration::from_secs(self.resume_secs)
    }

    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.checkpoint_mib << 20
    }

    /// Checks the settings.
    ///
    /// # Errors
    /// Fails if a setting that must be positive is zero. The message names it.
    pub fn validate(&self) -> Result<(), String> {
        let positive = [
            ("sending", self.sending as u64),
            ("receiving", self.receiving as u64),
            ("resume_secs", self.resume_secs),
            ("checkpoint_mib", self.checkpoint_mib),
        ];
        match positive.iter().find(|(_, value)| *value == 0) {
            Some((name, _)) => Err(format!("{name} is 0; set it to 1 or more")),
            None => Ok(()),
        }
    }
}
