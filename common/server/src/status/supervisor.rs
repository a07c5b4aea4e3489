//! systemd notifications (`Type=notify`). Does nothing without `NOTIFY_SOCKET`.
//!
//! The process reports `READY` when it is serving, or when it has opened its data directory and
//! ports and has waited [`GRACE`] for other processes. Waiting for them indefinitely would deadlock
//! machines that are started one after another. The status line distinguishes the two cases.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::time::{Instant, sleep};

/// Maximum time before `READY` is reported. Long enough for an election, and for placement to
/// reject a process that may not join.
pub const GRACE: Duration = Duration::from_secs(5);
/// Polling intervals during startup and afterwards.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Set when shutdown begins. Global, because a process has one supervisor.
static STOPPING: AtomicBool = AtomicBool::new(false);

tokio::task_local! {
    /// Set within [`unreported`].
    static UNREPORTED: ();
}

/// Runs a server whose calls of [`report`] have no effect, because another server in the process
/// reports for both.
pub async fn unreported<T>(server: impl Future<Output = T>) -> T {
    UNREPORTED.scope((), server).await
}

/// Keeps systemd informed of whether the process is serving, and if not, why.
pub async fn report(ready: impl Fn() -> Result<(), String>) -> Infallible {
    let is_supervised =
        std::env::var_os("NOTIFY_SOCKET").is_some() && UNREPORTED.try_with(|()| ()).is_err();
    let (started_at, mut started, mut last_status) = (Instant::now(), false, String::new());
    while is_supervised && !STOPPING.load(Ordering::Relaxed) {
        let state = ready();
        // A newline would start another field of the notification.
        let status = state.as_ref().err().map_or("serving", String::as_str).replace('\n', " ");
        if !started && (state.is_ok() || started_at.elapsed() >= GRACE) {
            started = true;
            notify(&[NotifyState::Ready, NotifyState::Status(&status)]);
        } else if status != last_status {
            notify(&[NotifyState::Status(&status)]);
        }
        last_status = status;
        sleep(if started { POLL_INTERVALS.1 } else { POLL_INTERVALS.0 }).await;
    }
    std::future::pending().await
}

/// Notifies systemd that shutdown has begun.
pub fn notify_stopping() {
    STOPPING.store(true, Ordering::Relaxed);
    notify(&[NotifyState::Stopping, NotifyState::Status("handing leadership over")]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify systemd; check NOTIFY_SOCKET");
    }
}
