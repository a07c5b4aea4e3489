//! Checks Raft's refusals. Every refusal except `Undetermined` promises that the proposal has no
//! effect, so clients send the write again.
//!
//! * A refused proposal is never applied.
//! * A proposal that was appended to the log is refused only after an entry has committed at its
//!   index. Until then, a peer that holds it can be elected and commit it (Figure 8 of the Raft
//!   paper). That takes five voters and three badly timed elections, but the early refusal itself
//!   shows with three voters.

use std::collections::{BTreeMap, BTreeSet};

use quorate_consensus::api::{CommittedEntry, RaftRefusal};
use quorate_proto::{LogIndex, NodeId, RegionId, Term};

use super::Checks;
use crate::messages::SimToken;

/// Identifies a log entry.
pub(crate) type EntryId = (RegionId, LogIndex, Term);

/// The log entries of pending and refused proposals.
#[derive(Debug, Default)]
pub(crate) struct AppendedProposals {
    pending: BTreeMap<(NodeId, SimToken), EntryId>,
    refused: BTreeSet<EntryId>,
    /// Number of proposals that their leader found overwritten when it was elected again.
    pub(crate) overwritten: u64,
}

impl AppendedProposals {
    pub(crate) fn record(&mut self, node: NodeId, tokens: &[SimToken], entry: EntryId) {
        self.pending.extend(tokens.iter().map(|token| ((node, *token), entry)));
    }

    /// Removes a proposal that got a reply. Returns its entry, if it was appended.
    pub(crate) fn take(&mut self, node: NodeId, token: SimToken) -> Option<EntryId> {
        self.pending.remove(&(node, token))
    }

    /// Forgets the proposals of a crashed process, whose next run may reuse their tokens.
    pub(crate) fn forget(&mut self, crashed: NodeId) {
        self.pending.retain(|(node, _), _| *node != crashed);
    }

    /// Returns the number of appended entries whose proposals were refused.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.len() as u64
    }
}

impl Checks {
    /// Checks the refusal of an appended proposal. `committed` is the refusing replica's commit
    /// index, unless that replica has been removed meanwhile.
    pub(crate) fn check_refusal(
        &mut self,
        node: NodeId,
        entry @ (group, index, term): EntryId,
        refusal: &RaftRefusal,
        committed: Option<LogIndex>,
    ) {
        if *refusal == RaftRefusal::Undetermined {
            return;
        }
        self.proposals.refused.insert(entry);
        if self.entries.get(&(group, index.0)).is_some_and(|(applied, _)| *applied == term) {
            self.fail(|| applied_despite_refusal(entry));
        }
        if committed.is_some_and(|committed| committed < index) {
            self.fail(|| {
                format!(
                    "{node} refused its entry {index} of {group} in {term} before a conflicting \
                     entry committed: {refusal}"
                )
            });
        }
    }

    /// Checks that an entry that is about to be applied was not refused.
    pub(super) fn check_not_refused(
        &mut self,
        node: NodeId,
        group: RegionId,
        entry: &CommittedEntry<SimToken>,
    ) {
        for token in &entry.tokens {
            self.proposals.take(node, *token);
        }
        let id = (group, entry.index, entry.term);
        if self.proposals.refused.contains(&id) {
            self.fail(|| applied_despite_refusal(id));
        }
    }
}

fn applied_despite_refusal((group, index, term): EntryId) -> String {
    format!("a refused proposal was applied: entry {index} of {group} in {term}")
}
