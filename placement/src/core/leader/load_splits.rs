//! Records the outcomes of splits by load, and lets a user's request preempt one.

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;

use super::Leader;
use crate::core::changes::operators::{OperatorGoal, OperatorOutcome};
use crate::core::cluster::events::Severity;
use crate::core::scheduling::schedulers::load_split::{self, LoadSplitOutcome};

impl Leader {
    /// Records the outcomes of the splits by load that have ended, in the event log and in the
    /// history of scheduling decisions.
    pub(super) fn observe_load_splits(&mut self, now: Instant) {
        let scheduler = &mut self.schedulers.load_split;
        for outcome in scheduler.observe(&self.tree, &self.operators, &self.policy.hot, now) {
            self.record_load_split(outcome, self.time_ms(now));
        }
    }

    fn record_load_split(&mut self, outcome: LoadSplitOutcome, now_ms: u64) {
        match outcome {
            LoadSplitOutcome::Split { region, parts, reason } => {
                let names: Vec<String> = parts.iter().map(RegionId::to_string).collect();
                let text =
                    format!("{region} was split by load into {}: {reason}", names.join(", "));
                for part in parts {
                    self.history.record(part, load_split::NAME, text.clone(), now_ms);
                }
                self.emit(Severity::Info, "load-split", text, region, now_ms);
            }
            LoadSplitOutcome::Declined { region, why, is_repeated } => {
                let text = format!("{region} overloads its store but is not split: {why}");
                self.history.record(region, load_split::NAME, text.clone(), now_ms);
                if !is_repeated {
                    self.emit(Severity::Info, "load-split-declined", text, region, now_ms);
                }
            }
        }
    }

    /// Ends a region's split by load, if one is running. Such a split samples requests for seconds,
    /// and a user's request must not fail because of it.
    pub(super) fn preempt_load_split(&mut self, region: RegionId, now_ms: u64) {
        let goal = self.operators.of(region).map(|operator| &operator.goal);
        if matches!(goal, Some(OperatorGoal::SplitByLoad { .. })) {
            self.operators.end(region, OperatorOutcome::Superseded, now_ms);
        }
    }
}
