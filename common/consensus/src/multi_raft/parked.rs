//! A short-lived buffer of messages for groups that are not hosted yet.
//!
//! Replicas apply a split at different times, so the new region's first messages may arrive before
//! the local replica exists. Dropping them would cost an election timeout. If a snapshot message is
//! dropped, the name of its staged file (the received snapshot data) is returned so that the caller
//! can delete it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, RegionId};

use crate::group::staged_file;
use crate::time::Instant;

/// Maximum time for which a group's messages are kept.
const MAX_AGE: Duration = Duration::from_secs(3);
/// Maximum interval between reports that a message's group has no replica on this node. The first
/// intervals are shorter, because placement may learn of a new replica slightly after its messages
/// arrive.
const MAX_REPORT_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_BACKOFF_STEP: Duration = Duration::from_millis(100);
/// Maximum number of messages per group. Further ones are dropped, and Raft resends them.
const MAX_PER_GROUP: usize = 16;
/// Maximum number of groups with parked messages.
const MAX_GROUPS: usize = 4_096;
/// Maximum total bytes of parked entries.
const MAX_BYTES: usize = 16 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Parked {
    groups: BTreeMap<RegionId, ParkedMessages>,
    bytes: usize,
}

#[derive(Debug)]
struct ParkedMessages {
    since: Instant,
    /// When the group was last reported missing, and the number of reports.
    reported: Option<(Instant, u32)>,
    messages: Vec<(NodeId, Envelope)>,
}

/// The result of parking a message.
#[derive(Debug, Default)]
pub(super) struct ParkOutcome {
    /// The message's staged file, if the message was dropped.
    pub(super) discarded_file: Option<String>,
    /// Whether to report that the group has no replica on this node.
    pub(super) should_report: bool,
}

fn size_of(envelope: &Envelope) -> usize {
    envelope.entries.iter().map(|entry| entry.data.len()).sum()
}

impl Parked {
    /// Parks a message, or drops it if a limit is reached.
    pub(super) fn park(
        &mut self,
        group: RegionId,
        from: NodeId,
        envelope: Envelope,
        now: Instant,
    ) -> ParkOutcome {
        let size = size_of(&envelope);
        let is_full = self.groups.len() >= MAX_GROUPS && !self.groups.contains_key(&group);
        if is_full || self.bytes + size > MAX_BYTES {
            return ParkOutcome { discarded_file: staged_file(&envelope), should_report: false };
        }
        let fresh = || ParkedMessages { since: now, reported: None, messages: Vec::new() };
        let slot = self.groups.entry(group).or_insert_with(fresh);
        let times = slot.reported.map_or(0, |(_, times)| times);
        let pause = (REPORT_BACKOFF_STEP * times).min(MAX_REPORT_INTERVAL);
        let should_report = slot.reported.is_none_or(|(reported, _)| now.since(reported) >= pause);
        if should_report {
            slot.reported = Some((now, times + 1));
        }
        if slot.messages.len() >= MAX_PER_GROUP {
            return ParkOutcome { discarded_file: staged_file(&envelope), should_report };
        }
        self.bytes += size;
        slot.messages.push((from, envelope));
        ParkOutcome { discarded_file: None, should_report }
    }

    /// Removes and returns a group's parked messages, in order.
    pub(super) fn take(&mut self, group: RegionId) -> Vec<(NodeId, Envelope)> {
        let messages = self.groups.remove(&group).map(|slot| slot.messages).unwrap_or_default();
        self.bytes -= messages.iter().map(|(_, envelope)| size_of(envelope)).sum::<usize>();
        messages
    }

    /// Drops expired messages and returns their staged files.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<String> {
        let mut files = Vec::new();
        self.groups.retain(|_, slot| {
            let keep = now.since(slot.since) < MAX_AGE;
            if !keep {
                self.bytes -=
                    slot.messages.iter().map(|(_, envelope)| size_of(envelope)).sum::<usize>();
                files
                    .extend(slot.messages.iter().filter_map(|(_, envelope)| staged_file(envelope)));
            }
            keep
        });
        files
    }
}

#[cfg(test)]
#[path = "parked_tests.rs"]
mod tests;
