//! The runtimes of servers that share their machine with a store.

use std::io;

use quorate_server::machine::Machine;
use tokio::runtime::{Builder, Runtime};

/// Builds the runtime of an etcd gateway.
///
/// # Errors
/// The threads cannot be started.
pub(crate) fn for_gateway() -> io::Result<Runtime> {
    build("etcd", Machine::current().server_threads())
}

/// Builds the runtime of a placement member, whose connections get threads of their own if there are
/// cores for them.
///
/// # Errors
/// The threads cannot be started.
pub fn for_placement() -> io::Result<Runtime> {
    build("placement", Machine::current().server_threads().min(2))
}

/// With fewer than two `threads`, all tasks run on the caller's thread, which is cheapest.
fn build(name: &str, threads: usize) -> io::Result<Runtime> {
    if threads < 2 {
        return Builder::new_current_thread().thread_name(name).enable_all().build();
    }
    Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build()
}
