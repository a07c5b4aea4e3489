//! A short-lived buffer of messages for groups that are not hosted yet.
//!
//! Replicas apply a split at different times, so the new region's first messages may arrive before
//! the local replica exists. Dropping them would cost an election timeout. The staged file of a
//! dropped snapshot message is returned for removal.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, RegionId};

use crate::group::staged_file;
use crate::time::Instant;

/// Maximum time for which a group's messages are kept.
const KEEP: Duration = Duration::from_secs(3);
/// Maximum interval between reports that a group is missing. The first intervals are shorter,
/// because placement may learn of a new replica slightly after its messages arrive.
const ASK_AGAIN: Duration = Duration::from_millis(500);
const ASK_SOON: Duration = Duration::from_millis(100);
/// Maximum number of messages per group. Further ones are dropped, and Raft resends them.
const PER_GROUP: usize = 16;
/// Maximum number of groups with parked messages.
const GROUPS: usize = 4_096;
/// Maximum total bytes of parked entries.
const BYTES: usize = 16 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Parked {
    groups: BTreeMap<RegionId, ParkedMessages>,
    bytes: usize,
}

#[derive(Debug)]
struct ParkedMessages {
    since: Instant,
    /// When the group was last reported missing, and the number of reports.
    asked: Option<(Instant, u32)>,
    kept: Vec<(NodeId, Envelope)>,
}

/// The result of parking a message.
#[derive(Debug, Default)]
pub(super) struct Parking {
    /// The message's staged file, if the message was dropped.
    pub(super) discard: Option<String>,
    /// Whether to report the group as missing.
    pub(super) ask: bool,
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
    ) -> Parking {
        let size = size_of(&envelope);
        let is_full = self.groups.len() >= GROUPS && !self.groups.contains_key(&group);
        if is_full || self.bytes + size > BYTES {
            return Parking { discard: staged_file(&envelope), ask: false };
        }
        let fresh = || ParkedMessages { since: now, asked: None, kept: Vec::new() };
        let place = self.groups.entry(group).or_insert_with(fresh);
        let times = place.asked.map_or(0, |(_, times)| times);
        let pause = (ASK_SOON * times).min(ASK_AGAIN);
        let ask = place.asked.is_none_or(|(asked, _)| now.since(asked) >= pause);
        if ask {
            place.asked = Some((now, times + 1));
        }
        if place.kept.len() >= PER_GROUP {
            return Parking { discard: staged_file(&envelope), ask };
        }
        self.bytes += size;
        place.kept.push((from, envelope));
        Parking { discard: None, ask }
    }

    /// Removes and returns a group's parked messages, in order.
    pub(super) fn take(&mut self, group: RegionId) -> Vec<(NodeId, Envelope)> {
        let kept = self.groups.remove(&group).map(|place| place.kept).unwrap_or_default();
        self.bytes -= kept.iter().map(|(_, envelope)| size_of(envelope)).sum::<usize>();
        kept
    }

    /// Drops expired messages and returns their staged files.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<String> {
        let mut files = Vec::new();
        self.groups.retain(|_, place| {
            let keep = now.since(place.since) < KEEP;
            if !keep {
                self.bytes -= place.kept.iter().map(|(_, kept)| size_of(kept)).sum::<usize>();
                files.extend(place.kept.iter().filter_map(|(_, kept)| staged_file(kept)));
            }
            keep
        });
        files
    }
}

#[cfg(test)]
#[path = "parked_tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
