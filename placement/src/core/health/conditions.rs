//! Host problems that stores and placement members report to the placement leader: *conditions*,
//! which last (such as a full disk), and *incidents*, which happen once.
//!
//! This is soft state: a process repeats its conditions for as long as they hold. An incident
//! is added to the cluster's event log once per placement leader term; if the response is lost in a
//! failover, it may be recorded twice.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::host::conditions::MAX_INCIDENTS;
use quorate_consensus::time::Instant;
use quorate_proto::phrase;
use quorate_proto::phrase::{Phrase, Subject};
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{Condition, ConditionReport, Incident};
use quorate_proto::{NodeId, StoreId};

use crate::core::cluster::events::{PendingEvent, Severity};

/// The kind of the condition that reports a placement rule that the stores cannot satisfy.
pub const RULE_UNSATISFIABLE: &str = "rule-unsatisfiable";

/// A condition expires if it is not repeated within this time; its process is assumed stopped.
const EXPIRY: Duration = Duration::from_secs(10);
/// Maximum conditions per process. A newer binary may report kinds that this one does not know.
const MAX_CONDITIONS: usize = 16;
/// Maximum length of a condition's or incident's `kind`, in characters.
const MAX_KIND_CHARS: usize = 64;
/// Maximum length of a message, in characters.
const MAX_TEXT_CHARS: usize = 1_024;

/// The latest reported conditions of each process, keyed by whether it is a placement member and by
/// its id.
#[derive(Debug, Default)]
pub struct ClusterConditions(BTreeMap<(bool, u64), ProcessConditions>);

#[derive(Debug, Default)]
struct ProcessConditions {
    incarnation: u64,
    /// The number of the last incident recorded as an event.
    last_incident: u64,
    at: Instant,
    conditions: Vec<Condition>,
}

impl ClusterConditions {
    /// Records a report from the named process. Returns an event for each new incident.
    pub fn record_report(
        &mut self,
        process: &str,
        report: &ConditionReport,
        now: Instant,
        now_ms: u64,
    ) -> Vec<PendingEvent> {
        let known = self.0.entry((report.placement, report.node_id)).or_default();
        if known.incarnation != report.incarnation {
            (known.incarnation, known.last_incident) = (report.incarnation, 0);
        }
        let condition = |reported: &Condition| Condition {
            kind: one_line(&reported.kind, MAX_KIND_CHARS),
            text: one_line(&reported.text, MAX_TEXT_CHARS),
            process: process.to_owned(),
        };
        known.conditions = report.conditions.iter().take(MAX_CONDITIONS).map(condition).collect();
        known.at = now;
        let mut events = Vec::new();
        for incident in report.incidents.iter().take(MAX_INCIDENTS) {
            if incident.number > known.last_incident {
                known.last_incident = incident.number;
                let subject = Subject::new(report.placement, report.node_id);
                let process = Phrase::naming(subject, process.to_owned());
                events.push(event(process, incident, now_ms).with_node(NodeId(report.node_id)));
            }
        }
        events
    }

    /// Returns the unexpired condition of this kind that a store reports, if any.
    pub fn of_store(&self, store: StoreId, kind: &str, now: Instant) -> Option<&Condition> {
        let known = self.0.get(&(false, store.0)).filter(|known| now.since(known.at) < EXPIRY)?;
        known.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Returns all unexpired conditions, those of stores first.
    pub fn active(&self, now: Instant) -> Vec<Condition> {
        let recent = self.0.values().filter(|known| now.since(known.at) < EXPIRY);
        recent.flat_map(|known| known.conditions.iter().cloned()).collect()
    }
}

fn event(process: Phrase, incident: &Incident, now_ms: u64) -> PendingEvent {
    let severity = match incident.level() {
        Level::Info => Severity::Info,
        Level::Warning => Severity::Warning,
        Level::Critical => Severity::Critical,
    };
    let text = phrase![process, " ", one_line(&incident.text, MAX_TEXT_CHARS)];
    PendingEvent::new(severity, &one_line(&incident.kind, MAX_KIND_CHARS), text, now_ms)
}

/// Truncates `text` and replaces control characters: an error may contain an arbitrary path.
fn one_line(text: &str, max: usize) -> String {
    text.chars().take(max).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incidents_are_recorded_once_and_conditions_expire() {
        let (mut all, now) = (ClusterConditions::default(), Instant::from_millis(1));
        let mut report_incidents = |incarnation, numbers: &[u64]| -> Vec<String> {
            let incident = |number: &u64| Incident {
                number: *number,
                text: format!("says\n{number}"),
                ..Incident::default()
            };
            let report = ConditionReport {
                incarnation,
                conditions: vec![Condition::default()],
                incidents: numbers.iter().map(incident).collect(),
                ..ConditionReport::default()
            };
            all.record_report("s1", &report, now, 0).into_iter().map(|event| event.text).collect()
        };
        assert_eq!(report_incidents(7, &[1]), ["s1 says 1"]);
        assert_eq!(report_incidents(7, &[1, 2]), ["s1 says 2"]);
        assert_eq!(report_incidents(8, &[1]), ["s1 says 1"]);
        assert_eq!((all.active(now).len(), all.active(now + EXPIRY).len()), (1, 0));
    }
}
