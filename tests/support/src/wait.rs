//! Polls conditions with a timeout and a description.

use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(20);

/// Polls `check` until it succeeds.
///
/// # Panics
/// After `timeout`, with the last error.
#[track_caller]
pub fn until<T>(what: &str, timeout: Duration, mut check: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        match check() {
            Ok(found) => return found,
            Err(last) if Instant::now() >= deadline => {
                panic!("timed out after {timeout:?} waiting for: {what}; last seen: {last}")
            }
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

/// Async version of [`until`].
///
/// # Panics
/// After `timeout`, or if one poll hangs for 20 s beyond that.
pub async fn eventually<T, F>(what: &str, timeout: Duration, mut check: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now() + timeout;
    loop {
        let left = deadline.saturating_duration_since(Instant::now()) + Duration::from_secs(20);
        let seen = match tokio::time::timeout(left, check()).await {
            Ok(seen) => seen,
            Err(_) => panic!("{what}: the check itself hung"),
        };
        match seen {
            Ok(found) => return found,
            Err(last) if Instant::now() >= deadline => {
                panic!("timed out after {timeout:?} waiting for: {what}; last seen: {last}")
            }
            Err(_) => tokio::time::sleep(POLL).await,
        }
    }
}
