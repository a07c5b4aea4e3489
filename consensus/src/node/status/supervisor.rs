//! What systemd is told (`Type=notify`); nothing happens without `NOTIFY_SOCKET`.
//!
//! A start is over when the process serves, or when it has its folder and its ports and has waited
//! [`GRACE`] for other processes. If it lasted until they came, machines that are started one after the
//! other would wait for each other for good. The status line says which of the two it is.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::time::{Instant, sleep};

/// Long enough for an election, and for placement to refuse a process.
pub const GRACE: Duration = Duration::from_secs(5);
/// Between two looks during the start, and later.
const LOOKS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The supervisor is one for the whole process.
static STOPPING: AtomicBool = AtomicBool::new(false);

/// Keeps the supervisor informed of whether requests are served, or why not.
pub async fn report(ready: impl Fn() -> Result<(), String>) -> Infallible {
    let is_supervised = std::env::var_os("NOTIFY_SOCKET").is_some();
    let (began, mut started, mut told) = (Instant::now(), false, String::new());
    while is_supervised && !STOPPING.load(Ordering::Relaxed) {
        let state = ready();
        // Each line of a message is a command.
        let status = state.as_ref().err().map_or("serving", String::as_str).replace('\n', " ");
        if !started && (state.is_ok() || began.elapsed() >= GRACE) {
            started = true;
            notify(&[NotifyState::Ready, NotifyState::Status(&status)]);
        } else if status != told {
            notify(&[NotifyState::Status(&status)]);
        }
        told = status;
        sleep(if started { LOOKS.1 } else { LOOKS.0 }).await;
    }
    std::future::pending().await
}

/// The process has begun to end.
pub fn stopping() {
    STOPPING.store(true, Ordering::Relaxed);
    notify(&[NotifyState::Stopping, NotifyState::Status("handing leadership over")]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "the supervisor cannot be told; check NOTIFY_SOCKET");
    }
}
