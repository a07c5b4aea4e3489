//! Limits the number of concurrent clusters, which would otherwise slow each other down.

use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A cluster uses about a third of a core, because its test mostly waits.
const CLUSTERS_PER_CORE: usize = 3;

/// The open files that the clients of all clusters may need. macOS accepts no higher soft limit.
const OPEN_FILES: u64 = 10_240;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// A permit to run one cluster.
#[derive(Debug)]
pub struct ClusterPermit(());

impl ClusterPermit {
    /// Blocks until a permit is available.
    pub fn take() -> ClusterPermit {
        allow_open_files();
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

/// Raises the soft limit on open files, whose default of 256 or 1024 one test can use up.
fn allow_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(OPEN_FILES, |maximum| maximum.min(OPEN_FILES));
    if current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
            .expect("cannot raise the limit on open files");
    }
}
