//! Limits the number of concurrent clusters, which would otherwise slow each other down.

use parking_lot::{Condvar, Mutex};

/// Maximum number of concurrent clusters.
pub const MAX_CLUSTERS: usize = 2;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// A permit to run one cluster.
#[derive(Debug)]
pub struct ClusterPermit(());

impl ClusterPermit {
    /// Blocks until a permit is available.
    pub fn take() -> ClusterPermit {
        let mut running = RUNNING.lock();
        while *running >= MAX_CLUSTERS {
            ENDED.wait(&mut running);
        }
        *running += 1;
        ClusterPermit(())
    }
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        *RUNNING.lock() -= 1;
        ENDED.notify_one();
    }
}
