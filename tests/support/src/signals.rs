//! Sends signals to the processes that a test has started.

use rustix::process::{Pid, Signal, kill_process};

/// Converts a process id of the standard library.
///
/// # Panics
/// If `id` is not a valid process id.
pub fn pid(id: u32) -> Pid {
    i32::try_from(id).ok().and_then(Pid::from_raw).expect("a valid process id")
}

/// Sends `signal` to a process. It must not have been reaped, or another one may have its id.
///
/// # Panics
/// If the process does not exist.
#[track_caller]
pub fn send_signal(id: u32, signal: Signal) {
    if let Err(error) = kill_process(pid(id), signal) {
        panic!("cannot send {signal:?} to process {id}: {error}");
    }
}
