//! A background task that polls all regions and records even voter counts, which must never occur.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::PlacementClient;
use tokio::task::JoinHandle;

/// Poll interval.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of violations recorded.
const KEPT: usize = 10;

/// The observations of a [`Witness`].
#[derive(Clone, Debug, Default)]
pub struct WitnessReport {
    /// Number of successful polls.
    pub looks: u64,
    /// Configurations in which one side had an even number of voters, the first few.
    pub even: Vec<String>,
}

/// Polls the regions' voter counts until it is stopped or dropped.
#[derive(Debug)]
pub struct Witness {
    stop: Arc<AtomicBool>,
    task: JoinHandle<WitnessReport>,
}

impl Witness {
    /// Starts polling. Nothing is observed while placement has no leader.
    pub fn start(placement: PlacementClient) -> Witness {
        let stop = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(watch(placement, Arc::clone(&stop)));
        Witness { stop, task }
    }

    /// Stops polling and returns the observations.
    ///
    /// # Panics
    /// If the task panicked.
    pub async fn stop(mut self) -> WitnessReport {
        self.stop.store(true, Ordering::Relaxed);
        (&mut self.task).await.unwrap_or_else(|error| panic!("the voter monitor: {error}"))
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

async fn watch(placement: PlacementClient, stop: Arc<AtomicBool>) -> WitnessReport {
    let mut seen = WitnessReport::default();
    while !stop.load(Ordering::Relaxed) {
        if let Ok(regions) = placement.scan_regions(Bytes::new(), Bytes::new(), 0).await {
            seen.looks += 1;
            for info in &regions {
                let (before, after) = info.region.voters();
                if (before % 2 == 0 || after % 2 == 0) && seen.even.len() < KEPT {
                    seen.even.push(format!("{before}→{after} voters: {:?}", info.region));
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    seen
}
