//! A background task that polls all regions and records any with an even number of voters, which
//! must never occur.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::PlacementClient;
use tokio::task::JoinHandle;

/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of violations recorded.
const MAX_VIOLATIONS: usize = 10;

/// The observations of a [`VoterMonitor`].
#[derive(Clone, Debug, Default)]
pub struct VoterReport {
    /// Number of successful polls.
    pub polls: u64,
    /// The first few configurations with an even number of incoming or outgoing voters.
    pub even_voter_sets: Vec<String>,
}

/// Polls the regions' voter counts until it is stopped or dropped.
#[derive(Debug)]
pub struct VoterMonitor {
    stop: Arc<AtomicBool>,
    task: JoinHandle<VoterReport>,
}

impl VoterMonitor {
    /// Starts polling. Nothing is observed while placement has no leader.
    pub fn start(placement: PlacementClient) -> VoterMonitor {
        let stop = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(watch(placement, Arc::clone(&stop)));
        VoterMonitor { stop, task }
    }

    /// Stops polling and returns the observations.
    ///
    /// # Panics
    /// If the task panicked.
    pub async fn stop(mut self) -> VoterReport {
        self.stop.store(true, Ordering::Relaxed);
        (&mut self.task).await.unwrap_or_else(|error| panic!("voter monitor failed: {error}"))
    }
}

impl Drop for VoterMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

async fn watch(placement: PlacementClient, stop: Arc<AtomicBool>) -> VoterReport {
    let mut report = VoterReport::default();
    while !stop.load(Ordering::Relaxed) {
        if let Ok(regions) = placement.scan_regions(Bytes::new(), Bytes::new(), 0).await {
            report.polls += 1;
            for info in &regions {
                let (before, after) = info.region.voters();
                if (before % 2 == 0 || after % 2 == 0)
                    && report.even_voter_sets.len() < MAX_VIOLATIONS
                {
                    report
                        .even_voter_sets
                        .push(format!("{before}→{after} voters: {:?}", info.region));
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    report
}
