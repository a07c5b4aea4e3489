//! Stops processes of a local cluster with SIGTERM, and with SIGKILL if forced.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::description::ProcessDescription;
use crate::exit::{CliFailure, CliResult};

/// Timeout for a graceful shutdown. Longer than the processes' own shutdown timeout.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for a process to disappear after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling whether a process has exited.
const POLL: Duration = Duration::from_millis(20);

/// Stops the processes concurrently. Returns the names of those that are still running.
///
/// # Errors
/// A process cannot be signalled.
pub fn stop(members: &[&ProcessDescription], force: bool) -> CliResult<Vec<String>> {
    signal(members, Signal::TERM)?;
    let left = wait(members, STOP_TIMEOUT);
    if force && !left.is_empty() { kill(&left) } else { Ok(names(&left)) }
}

/// Sends SIGKILL to the processes. Returns the names of those that are still running.
///
/// # Errors
/// A process cannot be signalled.
pub fn kill(members: &[&ProcessDescription]) -> CliResult<Vec<String>> {
    signal(members, Signal::KILL)?;
    Ok(names(&wait(members, KILL_TIMEOUT)))
}

fn names(members: &[&ProcessDescription]) -> Vec<String> {
    members.iter().map(|member| member.name()).collect()
}

fn signal(members: &[&ProcessDescription], signal: Signal) -> CliResult {
    for member in members {
        if let Some(process) = member.running_process() {
            process.signal(signal).map_err(|error| {
                CliFailure::error(format!(
                    "{} (pid {}) cannot be signalled: {error}; run this as the user that started \
                     it",
                    member.name(),
                    process.pid
                ))
            })?;
        }
    }
    Ok(())
}

/// Waits for the processes to exit. Returns those that are still running at the timeout.
fn wait<'a>(members: &[&'a ProcessDescription], timeout: Duration) -> Vec<&'a ProcessDescription> {
    let deadline = Instant::now() + timeout;
    let mut left = members.to_vec();
    loop {
        left.retain(|member| member.running_process().is_some());
        if left.is_empty() || Instant::now() >= deadline {
            return left;
        }
        std::thread::sleep(POLL);
    }
}

#[cfg(test)]
mod tests {
    use quorate_placement::PlacementConfig;
    use quorate_store::StoreConfig;

    use super::STOP_TIMEOUT;

    #[test]
    fn stop_timeout_exceeds_the_processes_shutdown_timeout() {
        let store = StoreConfig::default().shutdown_secs;
        let placement = PlacementConfig::default().shutdown_secs;
        // Leave a margin for shutting down the runtime and the engine.
        assert!(STOP_TIMEOUT.as_secs() >= store.max(placement) + 5);
    }
}
