//! Holds the GC safe point at the snapshot of a long scan.
//!
//! The hold is best effort, because it needs the `write` role on all keys, which the user may lack.
//! Correctness does not depend on it: stores reject a read behind the safe point.

use std::time::{Duration, Instant};

use quorate_client::{PlacementClient, Timestamp};

/// How long the hold outlives a command that is killed or stops reading.
const TTL: Duration = Duration::from_secs(300);
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// A service safe point.
pub(super) struct GcHold {
    placement: PlacementClient,
    service: String,
    at: Timestamp,
    state: HoldState,
}

enum HoldState {
    Unused,
    Requested(Instant),
    Denied,
}

impl GcHold {
    /// Creates a hold that takes effect with the first call of [`Self::renew`].
    pub(super) fn new(placement: &PlacementClient, at: Timestamp) -> Self {
        let service = format!("kv snapshot {:08x}", rand::random::<u32>());
        Self { placement: placement.clone(), service, at, state: HoldState::Unused }
    }

    /// Takes the hold, or extends it if that is due.
    pub(super) async fn renew(&mut self) {
        let is_due = match self.state {
            HoldState::Unused => true,
            HoldState::Requested(at) => at.elapsed() >= RENEW_INTERVAL,
            HoldState::Denied => false,
        };
        if is_due {
            self.state = match self.placement.hold_safe_point(&self.service, self.at, TTL).await {
                Err(error) if error.is_permission_denied() => HoldState::Denied,
                Ok(_) | Err(_) => HoldState::Requested(Instant::now()),
            };
        }
    }

    /// Removes the hold. If that fails, the hold expires by itself.
    pub(super) async fn release(self) {
        if let HoldState::Requested(_) = self.state {
            let _ = self.placement.hold_safe_point(&self.service, self.at, Duration::ZERO).await;
        }
    }
}
