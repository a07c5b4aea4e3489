//! Waits until placement has settled, for `status --wait-settled`, the demos and the benchmark.

use std::time::{Duration, Instant};

use quorate_client::{Error, PlacementClient};

use super::report::ClusterReport;
use crate::exit::CliResult;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An older placement, which gives no verdict, counts as settled after this long without an operator.
const OLDER_QUIET_TIME: Duration = Duration::from_secs(5);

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
    /// For an older placement: its newest operator, and when it was last seen to be busy.
    last_operator: Option<(Option<u64>, Instant)>,
}

impl SettlementWatcher {
    /// Starts to watch. From `deadline` on, it accepts placement's latest verdict whatever its age.
    pub fn until(deadline: Instant) -> Self {
        Self { started_at: Instant::now(), deadline, last_operator: None }
    }

    /// Polls until placement has settled or the deadline has passed.
    ///
    /// # Errors
    /// As [`Self::poll`].
    pub async fn wait(mut self, placement: &PlacementClient) -> CliResult<Settlement> {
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
    pub async fn poll(&mut self, placement: &PlacementClient) -> CliResult<Settlement> {
        match self.ask(placement).await {
            Err(error @ Error::Unavailable { .. }) if Instant::now() < self.deadline => {
                Ok(Settlement::Unsettled(error.to_string()))
            }
            result => Ok(result?),
        }
    }

    async fn ask(&mut self, placement: &PlacementClient) -> Result<Settlement, Error> {
        let asked_at = Instant::now();
        let report = ClusterReport::fetch(placement).await?;
        let Some(settling) = report.settling() else {
            return self.infer(placement, &report).await;
        };
        let is_current = asked_at - self.started_at >= Duration::from_millis(settling.age_ms);
        Ok(if !settling.reasons.is_empty() {
            Settlement::Unsettled(report.names().annotate(&settling.reasons.join("; ")))
        } else if is_current || asked_at >= self.deadline {
            Settlement::Settled(Duration::from_millis(settling.quiet_ms))
        } else {
            Settlement::Unsettled("checking for more work".to_owned())
        })
    }

    /// Infers the verdict of an older placement from its operators.
    async fn infer(
        &mut self,
        placement: &PlacementClient,
        report: &ClusterReport,
    ) -> Result<Settlement, Error> {
        let wanted = format!("{} s without an operator", OLDER_QUIET_TIME.as_secs());
        if self.last_operator.is_none() {
            output::note(&format!("placement runs an older release; waiting for {wanted}"));
        }
        let newest = placement.operators(0, true).await?.iter().map(|it| it.id).max();
        let status = &report.status;
        let is_idle = status.operators == 0 && status.unreported == 0 && status.leaderless == 0;
        self.last_operator.take_if(|(known, _)| !is_idle || *known != newest);
        let quiet = self.last_operator.get_or_insert((newest, Instant::now())).1.elapsed();
        Ok(match quiet >= OLDER_QUIET_TIME {
            true => Settlement::Settled(quiet),
            false => Settlement::Unsettled(format!("waiting for {wanted}, and for all leaders")),
        })
    }
}

impl ClusterReport {
    /// Returns whether placement has settled, or `None` if its leader runs an older release.
    pub(crate) fn settling(&self) -> Option<&quorate_proto::wire::placement::Settling> {
        self.resilience.as_ref()?.settling.as_ref()
    }
}
