//! Polls conditions with a timeout and a description.

use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(20);

/// Polls `look` until it succeeds.
///
/// # Panics
/// After `patience`, with the last error.
#[track_caller]
pub fn until<T>(what: &str, patience: Duration, mut look: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + patience;
    loop {
        match look() {
            Ok(found) => return found,
            Err(last) if Instant::now() >= deadline => {
                panic!("{what}: not within {patience:?}; last seen: {last}")
            }
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

/// Async version of [`until`].
///
/// # Panics
/// After `patience`, or if one poll hangs for 20 s beyond that.
pub async fn eventually<T, F>(what: &str, patience: Duration, mut look: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now() + patience;
    loop {
        let left = deadline.saturating_duration_since(Instant::now()) + Duration::from_secs(20);
        let seen = match tokio::time::timeout(left, look()).await {
            Ok(seen) => seen,
            Err(_) => panic!("{what}: the check itself hung"),
        };
        match seen {
            Ok(found) => return found,
            Err(last) if Instant::now() >= deadline => {
                panic!("{what}: not within {patience:?}; last seen: {last}")
            }
            Err(_) => tokio::time::sleep(POLL).await,
        }
    }
}
