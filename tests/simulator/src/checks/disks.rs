//! Checks that everything a process acknowledged survives a power loss.
//!
//! Append responses and votes may be sent only after the state is durable. Clients would notice the
//! loss of that state only if several faults coincided, so each disk is inspected directly after a
//! crash.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{Cf, MemoryEngine, Reader};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, NodeId, PeerId, Region, RegionId};
use quorate_store::core::format::keys;
use raft::eraftpb::MessageType;

use super::Checks;

/// Raft keys are the group id, one of these tags and, for entries, the index.
pub(crate) const HARD_STATE: u8 = 1;
const TRUNCATED: u8 = 2;
pub(crate) const ENTRY: u8 = 3;
/// The position of the vote in a hard state record.
pub(crate) const VOTE_OFFSET: usize = 9;
/// The position of the term in an entry record.
const ENTRY_TERM_OFFSET: usize = 2;

/// The state that must be durable because other processes rely on it.
#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    logs: BTreeMap<(NodeId, RegionId), Promised>,
    /// The term of each entry that a leader has sent, by group, the leader's term and index.
    sent_terms: BTreeMap<(RegionId, u64, u64), u64>,
    /// The newest replica of a region that was removed from a store.
    removed: BTreeMap<(NodeId, RegionId), PeerId>,
    /// The index at which each region was last frozen (stopped accepting writes) for a merge.
    frozen: BTreeMap<RegionId, LogIndex>,
    /// Regions merged since the disks were last inspected.
    merged: Vec<Arc<Region>>,
}

/// What a replica has told its peers in its newest term.
#[derive(Debug, Default, Clone, Copy)]
struct Promised {
    term: u64,
    /// The peer that it voted for.
    vote: Option<u64>,
    /// The last index that it acknowledged, or zero.
    last: u64,
}

impl Acknowledged {
    /// Describes a promise that the disk does not keep, if there is one.
    fn broken_promise(
        &self,
        disk: &MemoryEngine,
        group: RegionId,
        promised: Promised,
    ) -> Option<String> {
        let Promised { term, vote, last } = promised;
        // A replica without Raft state was destroyed, and `forget_log` will follow.
        let term_on_disk = first_number(disk, group, HARD_STATE)?;
        // In a newer term, another leader may have overwritten the acknowledged entries.
        if term_on_disk > term {
            return None;
        }
        if term_on_disk < term || (last > 0 && !has_entry(disk, group, last)) {
            return Some(format!(
                "lost acknowledged state of {group}: index {last} in term {term}"
            ));
        }
        let vote_on_disk = number_at(disk, &raft_key(group, HARD_STATE, None), VOTE_OFFSET);
        if let Some(peer) = vote.filter(|_| vote != vote_on_disk) {
            return Some(format!("lost its vote for p{peer} of {group} in term {term}"));
        }
        let truncated = first_number(disk, group, TRUNCATED).unwrap_or(0);
        let sent = self.sent_terms.range((group, term, 0)..=(group, term, last)).rev();
        sent.take_while(|((.., index), _)| *index > truncated).find_map(|((.., index), sent)| {
            let found = number_at(disk, &raft_key(group, ENTRY, Some(*index)), ENTRY_TERM_OFFSET);
            (found != Some(*sent)).then(|| {
                format!("lost the term of entry {index} of {group}: it is {found:?}, not {sent}")
            })
        })
    }
}

impl Checks {
    /// Records the entries, vote or append acknowledgement in an outgoing message, and checks that
    /// a replica votes at most once per term.
    pub(crate) fn record_acknowledgement(&mut self, node: NodeId, message: &Envelope) {
        let (group, term) = (RegionId(message.group), message.term);
        let is = |kind: MessageType| message.kind == kind as u32 && !message.reject;
        if is(MessageType::MsgAppend) {
            let sent = (message.index + 1..).zip(&message.entries);
            let terms = sent.map(|(index, entry)| ((group, term, index), entry.term));
            return self.acknowledged.sent_terms.extend(terms);
        }
        let (vote, last) = if is(MessageType::MsgAppendResponse) {
            (None, message.index)
        } else if is(MessageType::MsgRequestVoteResponse) {
            (Some(message.to_peer), 0)
        } else if is(MessageType::MsgRequestVote) {
            (Some(message.from_peer), 0)
        } else {
            return;
        };
        let promised = self.acknowledged.logs.entry((node, group)).or_default();
        if term > promised.term {
            *promised = Promised { term, vote, last };
        } else if term == promised.term {
            promised.last = last.max(promised.last);
            if vote.is_some_and(|vote| *promised.vote.get_or_insert(vote) != vote) {
                self.fail(|| format!("{node} voted twice in term {term} of {group}"));
            }
        }
    }

    /// Forgets the acknowledgements of a destroyed replica.
    pub(crate) fn forget_log(&mut self, node: NodeId, group: RegionId) {
        self.acknowledged.logs.remove(&(node, group));
    }

    /// Records that the peer's tombstone must be on disk from now on.
    pub(super) fn record_tombstone(&mut self, node: NodeId, group: RegionId, peer: PeerId) {
        self.acknowledged.removed.insert((node, group), peer);
    }

    pub(super) fn record_freeze(&mut self, region: RegionId, at: LogIndex) {
        let frozen = self.acknowledged.frozen.entry(region).or_insert(at);
        *frozen = at.max(*frozen);
    }

    pub(super) fn record_merged_region(&mut self, region: &Arc<Region>) {
        self.acknowledged.merged.push(Arc::clone(region));
    }

    /// Checks that every replica of a merged region has the log up to the entry that froze it for
    /// the merge, since no leader may remain to send it.
    pub(crate) fn check_logs_of_merged_regions<'a>(
        &mut self,
        disk_of: impl Fn(NodeId) -> Option<&'a MemoryEngine>,
    ) {
        while let Some(region) = self.acknowledged.merged.pop() {
            let (id, frozen) = (region.id, self.acknowledged.frozen[&region.id]);
            // A replica without Raft state has already applied the merge.
            let lacks_log = |disk| {
                first_number(disk, id, HARD_STATE).is_some() && !has_entry(disk, id, frozen.0)
            };
            let mut nodes = region.peers.iter().map(|peer| NodeId::from(peer.store));
            if let Some(node) = nodes.find(|node| disk_of(*node).is_some_and(lacks_log)) {
                self.fail(|| format!("{id} was merged, but {node} lacks its log up to {frozen}"));
            }
        }
    }

    /// Checks a disk after a power loss against what its process acknowledged.
    pub(crate) fn check_after_power_loss(&mut self, node: NodeId, disk: &MemoryEngine) {
        let all = (node, RegionId(0))..=(node, RegionId(u64::MAX));
        let forgotten =
            self.acknowledged.logs.range(all.clone()).find_map(|((_, group), promised)| {
                Some(format!(
                    "{node} {}",
                    self.acknowledged.broken_promise(disk, *group, *promised)?
                ))
            });
        let states = keys::region_states(disk).unwrap_or_default();
        let mut removed = self.acknowledged.removed.range(all);
        let lost_tombstone =
            removed.find(|((_, group), _)| states.iter().all(|(id, _)| id != group));
        let lost_tombstone = lost_tombstone
            .map(|((_, group), peer)| format!("{node} lost the tombstone of {peer} of {group}"));
        if let Some(message) = forgotten.or(lost_tombstone) {
            self.fail(|| message);
        }
    }
}

/// Returns whether a group's log contains the entry or was truncated past it.
fn has_entry(disk: &MemoryEngine, group: RegionId, index: u64) -> bool {
    disk.get(Cf::Raft, &raft_key(group, ENTRY, Some(index))).is_ok_and(|entry| entry.is_some())
        || first_number(disk, group, TRUNCATED).is_some_and(|truncated| truncated >= index)
}

fn raft_key(group: RegionId, tag: u8, index: Option<u64>) -> Bytes {
    let mut key = group.0.to_be_bytes().to_vec();
    key.push(tag);
    key.extend(index.into_iter().flat_map(u64::to_be_bytes));
    key.into()
}

/// Returns the first number after a record's version byte: a term or an index.
fn first_number(disk: &MemoryEngine, group: RegionId, tag: u8) -> Option<u64> {
    number_at(disk, &raft_key(group, tag, None), 1)
}

fn number_at(disk: &MemoryEngine, key: &[u8], offset: usize) -> Option<u64> {
    let value = disk.get(Cf::Raft, key).ok()??;
    Some(u64::from_be_bytes(*value.get(offset..)?.first_chunk()?))
}
