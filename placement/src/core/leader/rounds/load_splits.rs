//! Records the outcomes of splits by load.

use quorate_proto::RegionId;

use super::Rounds;
use crate::core::cluster::events::Severity;
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::leader::running::RunningChanges;
use crate::core::scheduling::schedulers::load_split::{self, LoadSplitOutcome};

impl Rounds {
    /// Records the outcomes of the splits by load that have ended, in the event log and in the
    /// history of scheduling decisions.
    pub(super) fn observe_load_splits(
        &mut self,
        facts: &Facts<'_>,
        changes: &RunningChanges,
        journal: &mut Journal,
    ) {
        let scheduler = &mut self.schedulers.load_split;
        for outcome in
            scheduler.observe(facts.tree, changes.operators(), &facts.policy.hot, facts.now)
        {
            record_load_split(outcome, facts.now_ms, journal);
        }
    }
}

fn record_load_split(outcome: LoadSplitOutcome, now_ms: u64, journal: &mut Journal) {
    match outcome {
        LoadSplitOutcome::Split { region, parts, reason } => {
            let names: Vec<String> = parts.iter().map(RegionId::to_string).collect();
            let text = format!("{region} was split by load into {}: {reason}", names.join(", "));
            for part in parts {
                journal.record(part, load_split::NAME, text.clone(), now_ms);
            }
            journal.emit(Severity::Info, "load-split", text, region, now_ms);
        }
        LoadSplitOutcome::Declined { region, why, is_repeated } => {
            let text = format!("{region} overloads its store but is not split: {why}");
            journal.record(region, load_split::NAME, text.clone(), now_ms);
            if !is_repeated {
                journal.emit(Severity::Info, "load-split-declined", text, region, now_ms);
            }
        }
    }
}
