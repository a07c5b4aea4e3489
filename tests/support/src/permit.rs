//! Limits the number of concurrent clusters, which would otherwise slow each other down.

use parking_lot::{Condvar, Mutex};

/// A cluster uses about a third of a core, because its test mostly waits.
const CLUSTERS_PER_CORE: usize = 3;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// A permit to run one cluster.
#[derive(Debug)]
pub struct ClusterPermit(());

impl ClusterPermit {
    /// Blocks until a permit is available.
    pub fn take() -> ClusterPermit {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut running = RUNNING.lock();
        while *running >= CLUSTERS_PER_CORE * cores {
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
