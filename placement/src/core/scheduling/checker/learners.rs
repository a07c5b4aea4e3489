//! Decides which of a region's learners are still needed
//! (`docs/design/regions.md#learner-purposes`).
//!
//! A learner is needed if it fills a slot of a rule for learners, or may become a voter that the
//! region lacks. Need is derived from the region and its rules, so it does not matter how a move
//! ended. The recorded [`LearnerPurpose`] decides only whether placement may remove the others.

use quorate_proto::{NodeId, Peer, Role, StoreId};

use crate::core::changes::lifecycle::{
    LearnerPurpose, MemberIntent, MemberRecord, MemberState, SPARE,
};
use crate::core::cluster::rule::fit::{Labels, fills_slot, fit};
use crate::core::cluster::rule::{Rule, RuleRole};
use crate::core::cluster::tree::RegionStatus;

/// A region with the rules that govern it.
#[derive(Debug)]
pub struct LearnerNeeds<'a, L> {
    /// The region.
    pub info: &'a RegionStatus,
    /// Its placement rules.
    pub rules: &'a [Rule],
    /// The labels of the stores.
    pub labels: &'a L,
}

impl<L: Labels> LearnerNeeds<'_, L> {
    /// Returns the learners with this purpose that are neither needed nor held.
    pub fn unneeded(&self, records: &[MemberRecord], purpose: LearnerPurpose) -> Vec<NodeId> {
        let is_unneeded = |record: &&MemberRecord| {
            let (peers, store) = (self.info.region.peers.iter(), record.node.into());
            record.purpose == purpose
                && !record.held
                && self.idle_learner(record).is_some()
                && !self.in_rule_slots(records).contains(&record.node)
                && !(record.intent == SPARE
                    && fills_slot(self.rules, RuleRole::Voters, peers, store, self.labels))
        };
        records.iter().filter(is_unneeded).map(|record| record.node).collect()
    }

    /// Ties learners to the rules that want them, and puts those on standby that no rule wants any
    /// more, which it returns. After `grace_ms`, such a standby is kept only to provide a voter.
    /// Learners that could vote are left alone unless the region `has_all_voters`.
    pub fn follow_rules(
        &self,
        records: &mut [MemberRecord],
        has_all_voters: bool,
        grace_ms: u64,
        now_ms: u64,
    ) -> Vec<NodeId> {
        let (in_slots, mut released) = (self.in_rule_slots(records), Vec::new());
        for record in records.iter_mut().filter(|record| self.idle_learner(record).is_some()) {
            let is_permanent = record.intent == MemberIntent::Learn;
            let is_wanted = match record.purpose {
                LearnerPurpose::Request => continue,
                LearnerPurpose::Unknown => is_permanent && self.allows_learner(record.node.into()),
                LearnerPurpose::Rule | LearnerPurpose::Voter => in_slots.contains(&record.node),
            };
            if is_wanted && (is_permanent || has_all_voters) {
                record.tie_to_rule(now_ms);
            } else if is_permanent {
                if record.is_for_rule || record.purpose == LearnerPurpose::Rule {
                    record.stand_by("no rule wants a learner there", now_ms);
                    released.push(record.node);
                }
            } else if record.has_lost_its_rule()
                && now_ms.saturating_sub(record.since_ms) >= grace_ms
            {
                record.purpose = LearnerPurpose::Voter;
            }
        }
        released
    }

    /// Returns whether some rule for learners matches the store.
    pub fn allows_learner(&self, store: StoreId) -> bool {
        let mut rules = self.rules.iter().filter(|rule| rule.role == RuleRole::Learners);
        self.labels.labels_of(store).is_some_and(|labels| rules.any(|rule| rule.allows(labels)))
    }

    /// Returns the learners that fill the rules' slots. Those that serve a rule, or just did, come
    /// first, so an administrator's learner displaces none.
    fn in_rule_slots(&self, records: &[MemberRecord]) -> Vec<NodeId> {
        let mut learners: Vec<(&MemberRecord, Peer)> =
            records.iter().filter_map(|it| Some((it, self.idle_learner(it)?))).collect();
        learners.sort_by_key(|(record, peer)| {
            let is_failing = record.stale || self.info.down.contains(&peer.id);
            let claim = (!record.is_for_rule, !record.has_lost_its_rule(), record.intent == SPARE);
            (claim, is_failing, record.purpose)
        });
        let peers: Vec<Peer> = learners.into_iter().map(|(_, peer)| peer).collect();
        let matched = fit(self.rules, &peers, self.labels).matched;
        matched.into_iter().flat_map(|(_, peers)| peers).map(|peer| peer.store.into()).collect()
    }

    /// Returns the record's peer if it is a learner that neither leaves nor replaces a voter.
    fn idle_learner(&self, record: &MemberRecord) -> Option<Peer> {
        let is_idle = [SPARE, MemberIntent::Learn].contains(&record.intent)
            && !matches!(record.state, MemberState::Active | MemberState::Zombie);
        let peer = self.info.region.peer_on(record.node.into())?;
        (is_idle && peer.role == Role::Learner).then_some(*peer)
    }
}
