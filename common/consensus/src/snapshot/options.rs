//! The settings of snapshot transfers, with their defaults.

use std::time::Duration;

use quorate_settings::ranges::{MAX_THREADS, TEBIBYTE_MIB};
use quorate_settings::settings;

settings! {
    /// Concurrency and rate limits of snapshot transfers. The defaults suit a small machine under
    /// load. The main cost is disk IO: writes of received snapshot files compete with fsyncs of the
    /// Raft log (`scripts/snapshot-impact.sh` measures it).
    #[derive(Eq)]
    pub struct SnapshotOptions in snapshot {
        /// maximum number of concurrent outgoing snapshots
        // Others are queued.
        sending: usize = 2, in 1..=MAX_THREADS;
        /// maximum number of concurrent incoming snapshots
        // Other senders must retry.
        receiving: usize = 2, in 1..=MAX_THREADS;
        /// total rate limit of outgoing snapshots in MiB/s (0: no limit)
        send_mib_per_sec: u64 = 32, in 0..=TEBIBYTE_MIB;
        /// total rate limit of incoming snapshots in MiB/s (0: no limit)
        receive_mib_per_sec: u64 = 32, in 0..=TEBIBYTE_MIB;
        /// seconds until an interrupted transfer is abandoned and its data removed
        resume_secs: u64 = 60, in 1..=7 * 86_400;
        /// MiB between fsyncs of an incoming snapshot, from which a transfer can resume
        // This is also the size of each SST file, which should be small (see
        // `common/engine/src/rocks/options.rs`).
        checkpoint_mib: u64 = 8, in 1..=TEBIBYTE_MIB;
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
