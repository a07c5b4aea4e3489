//! Finds the connections whose calls cannot wait for memory (`docs/design/overload.md`).
//!
//! A call that waits for memory keeps its window closed. A proxy then stops reading from its own
//! client, also for the calls that hold the memory, and those can never complete. So if a peer
//! responds, but sends nothing for its open uploads, none of its calls is paused any more.
//!
//! A timeout alone could not find such a proxy. A frozen client is just as silent, and its burst
//! must keep waiting. So the gateway also sends a setting, which only the proxy acknowledges.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

/// How long open uploads may be without data, both before and after the peer has responded.
const SILENCE: Duration = Duration::from_millis(500);

/// The progress of one connection's uploads.
#[derive(Default)]
pub(in crate::shell) struct Uploads {
    /// Counts the pieces that have arrived for open uploads.
    pieces: AtomicUsize,
    pieces_at_tick: AtomicUsize,
    is_unpaused: watch::Sender<bool>,
}

impl Uploads {
    /// Records that an open upload has received data.
    pub(in crate::shell) fn on_data(&self) {
        self.pieces.fetch_add(1, Relaxed);
    }

    /// Waits until the connection's calls must no longer be paused.
    pub(in crate::shell) async fn unpaused(&self) {
        self.is_unpaused.subscribe().wait_for(|it| *it).await.ok();
    }

    /// Like [`Self::unpaused`], for a call with an open upload, which watches for the silence.
    /// `round_trip` tells a proxy from a client that is frozen or cut off.
    pub(super) async fn starved<F: Future<Output = ()>>(&self, round_trip: impl Fn() -> F) {
        let silence = async {
            loop {
                let before = self.pieces.load(Relaxed);
                sleep(SILENCE).await;
                if self.pieces.load(Relaxed) != before {
                    continue;
                }
                round_trip().await;
                sleep(SILENCE).await;
                if self.pieces.load(Relaxed) == before {
                    // The next tick must not undo this.
                    self.on_data();
                    self.is_unpaused.send_replace(true);
                    return;
                }
            }
        };
        tokio::select! {
            () = self.unpaused() => {}
            () = silence => {}
        }
    }

    /// Lets calls be paused again if no upload has moved since the last tick.
    pub(super) fn on_tick(&self) {
        let pieces = self.pieces.load(Relaxed);
        if self.pieces_at_tick.swap(pieces, Relaxed) == pieces {
            self.is_unpaused.send_if_modified(std::mem::take);
        }
    }
}
