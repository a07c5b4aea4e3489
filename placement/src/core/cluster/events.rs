//! The cluster event log.
//!
//! The placement leader records events and replicates them in batches, together with operator
//! changes, so they survive a failover. An event gets its sequence number when it is applied;
//! numbers are consecutive and never reused. A batch that is proposed twice is deduplicated.
//!
//! Warnings and critical events have their own retention limit, so that a thousand leader transfers
//! do not evict the one event about a lost store.

use std::collections::BTreeMap;

use quorate_proto::phrase::Phrase;
use quorate_proto::wire::placement::{Mention, PromotedLearners};
use quorate_proto::{NodeId, RegionId, Term};

/// Number of informational events that are retained.
pub const MAX_INFO_EVENTS: usize = 2_000;
/// Number of warnings and critical events that are retained.
pub const MAX_SEVERE_EVENTS: usize = 1_000;
/// Maximum number of events per batch. The rest go in later batches.
pub const MAX_BATCH: usize = 256;

/// The severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Normal operation.
    Info,
    /// Needs attention.
    Warning,
    /// Needs immediate attention.
    Critical,
}

impl Severity {
    /// Returns the user-visible name.
    pub const fn name(self) -> &'static str {
        match self {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// An event that has no sequence number yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingEvent {
    /// When the event occurred, in milliseconds of placement time (see `Leader::time_ms`).
    pub at_ms: u64,
    /// The event's severity.
    pub severity: Severity,
    /// The machine-readable kind, such as `leader-lost`, `member-ready` or `store-down`.
    pub kind: String,
    /// The human-readable message.
    pub text: String,
    /// The processes that the message names.
    pub mentions: Vec<Mention>,
    /// The promotion that the event reports, if any.
    pub promoted: Option<PromotedLearners>,
    /// The affected region; 0 for none or for the placement group.
    pub region: RegionId,
    /// The affected store or member; 0 for none.
    pub node: NodeId,
}

impl PendingEvent {
    /// Creates an event that has no region and no node.
    pub fn new(severity: Severity, kind: &str, text: impl Into<Phrase>, at_ms: u64) -> Self {
        let Phrase { text, mentions } = text.into();
        let (kind, region, node) = (kind.to_owned(), RegionId(0), NodeId(0));
        Self { at_ms, severity, kind, text, mentions, promoted: None, region, node }
    }

    /// Sets the affected region.
    pub fn with_region(self, region: RegionId) -> Self {
        Self { region, ..self }
    }

    /// Sets the affected store or member.
    pub fn with_node(self, node: impl Into<NodeId>) -> Self {
        Self { node: node.into(), ..self }
    }

    /// Returns whether the event is a warning or critical.
    pub fn is_severe(&self) -> bool {
        match self.severity {
            Severity::Info => false,
            Severity::Warning | Severity::Critical => true,
        }
    }
}

/// An event in the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// The consecutive, cluster-wide sequence number.
    pub sequence: u64,
    /// The event's content.
    pub content: PendingEvent,
    /// The term of the leader that recorded the event.
    pub term: Term,
    /// The event's number within that term.
    pub number: u64,
}

/// A batch of events that a leader proposes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventBatch {
    /// The leader's term.
    pub term: Term,
    /// The number of the first event within the term, counted from 1.
    pub first: u64,
    /// The events, in order.
    pub content: Vec<PendingEvent>,
}

/// The retained events. Replicated.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventLog {
    /// Keyed by sequence number.
    by_sequence: BTreeMap<u64, ClusterEvent>,
    /// The sequence number of the last event.
    last: u64,
}

impl EventLog {
    /// Restores an event from storage. Must be called in sequence order.
    pub(crate) fn load(&mut self, event: ClusterEvent) {
        self.last = event.sequence;
        self.by_sequence.insert(event.sequence, event);
    }

    /// Appends a batch. Returns the new events and the sequence numbers of evicted ones.
    pub(crate) fn append(&mut self, batch: EventBatch) -> (Vec<ClusterEvent>, Vec<u64>) {
        let known = self.replicated_in(batch.term);
        let mut added = Vec::new();
        for (number, content) in (batch.first..).zip(batch.content) {
            if number <= known {
                continue;
            }
            self.last += 1;
            let event = ClusterEvent { sequence: self.last, content, term: batch.term, number };
            self.by_sequence.insert(event.sequence, event.clone());
            added.push(event);
        }
        let mut dropped = Vec::new();
        for (severe, max) in [(false, MAX_INFO_EVENTS), (true, MAX_SEVERE_EVENTS)] {
            let matching =
                self.by_sequence.values().filter(|event| event.content.is_severe() == severe);
            let surplus = matching.clone().count().saturating_sub(max);
            dropped.extend(matching.take(surplus).map(|event| event.sequence));
        }
        dropped.sort_unstable();
        for sequence in &dropped {
            self.by_sequence.remove(sequence);
        }
        (added, dropped)
    }

    /// Returns the newest `limit` events after `sequence`, oldest first. A `limit` of 0 means all.
    pub fn after(&self, sequence: u64, limit: usize) -> Vec<ClusterEvent> {
        let later = self.by_sequence.range(sequence.saturating_add(1)..).map(|(_, event)| event);
        let skip = match limit {
            0 => 0,
            limit => later.clone().count().saturating_sub(limit),
        };
        later.skip(skip).cloned().collect()
    }

    /// Returns whether the event with this sequence number is still retained.
    pub fn contains(&self, sequence: u64) -> bool {
        self.by_sequence.contains_key(&sequence)
    }

    /// Returns the sequence number of the newest event of this kind.
    pub fn last_of_kind(&self, kind: &str) -> Option<u64> {
        self.by_sequence.values().rfind(|it| it.content.kind == kind).map(|it| it.sequence)
    }

    /// Returns how many events the leader of `term` has replicated, or 0 if the last event is from
    /// another term.
    pub fn replicated_in(&self, term: Term) -> u64 {
        let last = self.by_sequence.last_key_value().map(|(_, last)| last);
        last.filter(|last| last.term == term).map_or(0, |last| last.number)
    }

    /// Returns the sequence number of the last event, or 0 if there is none.
    pub fn last(&self) -> u64 {
        self.last
    }
}
