//! Waits until placement has settled, for `status --wait-settled`, the demos and the benchmark.

use std::time::{Duration, Instant};

use quorate_client::{Error, PlacementClient};

use super::report::ClusterReport;
use crate::exit::CliResult;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Placement's verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// Placement has had nothing to do for this long.
    Settled(Duration),
    /// Placement has not settled, for this reason.
    Unsettled(String),
}

/// Polls for a verdict that takes account of everything that happened before its creation.
#[derive(Debug)]
pub struct SettlementWatcher {
    started_at: Instant,
    deadline: Instant,
}

impl SettlementWatcher {
    /// Starts to watch. From `deadline` on, it accepts placement's latest verdict whatever its age.
    pub fn until(deadline: Instant) -> Self {
        Self { started_at: Instant::now(), deadline }
    }

    /// Polls until placement has settled or the deadline has passed.
    ///
    /// # Errors
    /// As [`Self::poll`].
    pub async fn wait(self, placement: &PlacementClient) -> CliResult<Settlement> {
        loop {
            let is_last = Instant::now() >= self.deadline;
            match self.poll(placement).await? {
                Settlement::Unsettled(_) if !is_last => tokio::time::sleep(POLL_INTERVAL).await,
                verdict @ (Settlement::Settled(_) | Settlement::Unsettled(_)) => {
                    return Ok(verdict);
                }
            }
        }
    }

    /// Asks placement once.
    ///
    /// # Errors
    /// Placement rejects the request, or is unavailable at the deadline.
    pub async fn poll(&self, placement: &PlacementClient) -> CliResult<Settlement> {
        match self.ask(placement).await {
            Err(error @ Error::Unavailable { .. }) if Instant::now() < self.deadline => {
                Ok(Settlement::Unsettled(error.to_string()))
            }
            result => Ok(result?),
        }
    }

    async fn ask(&self, placement: &PlacementClient) -> Result<Settlement, Error> {
        let asked_at = Instant::now();
        let report = ClusterReport::fetch(placement).await?;
        let settling = &report.settling;
        let is_current = asked_at - self.started_at >= Duration::from_millis(settling.age_ms);
        Ok(if !settling.reasons.is_empty() {
            Settlement::Unsettled(report.names().annotate(&settling.reasons.join("; ")))
        } else if is_current || asked_at >= self.deadline {
            Settlement::Settled(Duration::from_millis(settling.quiet_ms))
        } else {
            Settlement::Unsettled("checking for more work".to_owned())
        })
    }
}
