//! The runtime of a server that shares its machine with a store.

use std::io;

use quorate_server::machine::Machine;
use tokio::runtime::{Builder, Runtime};

/// Builds a runtime with a thread called `name` for every second core. Those threads use the CPU
/// only as clients need them, so the store keeps the rest. On a small machine, all tasks run on the
/// caller's thread, which is cheapest.
///
/// # Errors
/// The threads cannot be started.
pub fn for_server(name: &str) -> io::Result<Runtime> {
    let threads = Machine::current().cores as usize / 2;
    if threads < 2 {
        return Builder::new_current_thread().thread_name(name).enable_all().build();
    }
    Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build()
}
