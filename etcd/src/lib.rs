//! A gateway that serves etcd's v3 API from a Quorate cluster (`docs/etcd.md`).
//!
//! The gateway is a client of the SDK, and stores know nothing about it. [`core`] has its logic,
//! which the simulator also runs, and takes and returns the messages of [`pb`]. [`shell`] has
//! the sockets.

pub mod core;
pub mod import;
pub mod pb;
pub mod shell;

// It is fair and needs no runtime, so the core may use it, as the SDK does.
use tokio::sync::Semaphore;

/// Returns an origin for the virtual time of the core's tests.
#[cfg(test)]
fn time_origin() -> std::time::Instant {
    std::time::Instant::now()
}
