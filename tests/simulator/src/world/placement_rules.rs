//! Changes of the placement rules and scatter requests, and the check that a converged cluster
//! obeys its rules and spreads its voters over zones.

use std::collections::BTreeSet;

use quorate_placement::core::changes::lifecycle::{LearnerPurpose, MemberIntent};
use quorate_placement::core::replicated::settings::RULES;
use quorate_proto::{Region, Role, StoreId};

use super::World;
use super::store_removal::round_down_to_odd;
use crate::messages::PdRequest;
use crate::range_rules::{CHOICES, RangeRules, ruled_range};

impl World {
    /// Replaces or removes the placement rules.
    pub(super) fn change_rules(&mut self) {
        let rules = CHOICES.get(self.draw((0, CHOICES.len() as u64)) as usize);
        let text = rules.map(|rules| rules.text()).unwrap_or_default();
        self.ask_placement(&PdRequest::ChangeSetting(RULES, text));
    }

    /// Asks placement to scatter all regions, in one of two groups.
    pub(super) fn scatter_regions(&mut self) {
        let regions = self.cx.checks.regions().map(|region| region.id.0).collect();
        let group = self.one_of(&["a", "b"]);
        self.ask_placement(&PdRequest::Scatter { regions, group });
    }

    fn current_rules(&self) -> Option<RangeRules> {
        RangeRules::of(self.placement_state()?)
    }

    fn zone_of(&self, store: StoreId) -> Option<u64> {
        self.cx.settings.zone(self.cx.data_ids.get(&store.into()).copied().unwrap_or(store.0))
    }

    /// Returns the stores in service that may hold a voter.
    fn voter_stores(&self, rules: RangeRules) -> Vec<StoreId> {
        let mut stores = self.usable_stores();
        stores.retain(|it| rules.barred_zone.is_none() || self.zone_of(*it) != rules.barred_zone);
        stores
    }

    /// Returns the rules that apply at a region's first key.
    fn rules_of(&self, region: &Region) -> RangeRules {
        self.current_rules().filter(|_| ruled_range().contains(&region.range.start)).unwrap_or_else(
            || {
                let possible = (self.cx.settings.replicas as usize).min(self.usable_stores().len());
                RangeRules { voters: round_down_to_odd(possible), barred_zone: None, learners: 0 }
            },
        )
    }

    /// Returns whether the rules cannot be met without another store.
    pub(super) fn rules_need_a_store(&self) -> bool {
        let Some(leader) = self.placement_leader_state() else { return false };
        self.cx.checks.regions().any(|region| {
            let rules = self.rules_of(region);
            // Placement never promotes a learner while a rule or a user wants it as one.
            let mut stores = self.voter_stores(rules);
            for record in leader.lifecycles().of(region.id) {
                stores.retain(|it| {
                    record.intent != MemberIntent::Learn || record.node != (*it).into()
                });
            }
            stores.len() < rules.voters
                || self.usable_stores().len() < rules.voters + rules.learners
        })
    }

    /// Returns whether a region with all its voters has a learner that placement added for a voter,
    /// or whose purpose it has lost.
    fn has_leaked_learner(&self, region: &Region, rules: RangeRules) -> bool {
        let settings = &self.cx.settings;
        let Some(leader) = self.placement_leader_state() else { return false };
        let is_leaked = |purpose| match purpose {
            LearnerPurpose::Voter => rules.voters >= settings.replicas as usize,
            LearnerPurpose::Unknown => true,
            LearnerPurpose::Rule | LearnerPurpose::Request => false,
        };
        settings.schedulers_run
            && leader.lifecycles().of(region.id).iter().any(|record| {
                region.peer(record.peer).is_some_and(|peer| peer.role == Role::Learner)
                    && is_leaked(record.purpose)
            })
    }

    /// Describes how a region's replicas depart from the rules, if they do.
    pub(super) fn rule_problem(&self, region: &Region) -> Option<String> {
        if self.cx.settings.down_ms == 0 {
            return None;
        }
        let (id, peers) = (region.id, &region.peers);
        let ruled = ruled_range();
        if self.current_rules().is_some()
            && ruled.overlaps(&region.range)
            && !ruled.covers(&region.range)
        {
            return Some(format!("{id} spans the boundary of a placement rule"));
        }
        let rules = self.rules_of(region);
        let voters = peers.iter().filter(|peer| peer.role == Role::Voter);
        let voters: Vec<StoreId> = voters.map(|peer| peer.store).collect();
        let (allowed, learners) = (self.voter_stores(rules), peers.len() - voters.len());
        let zones = |stores: &[StoreId]| {
            stores.iter().map(|store| self.zone_of(*store)).collect::<BTreeSet<_>>().len()
        };
        let expected = if voters.len() != rules.voters {
            format!("{} voters", rules.voters)
        } else if voters.iter().any(|store| !allowed.contains(store)) {
            format!("voters only on {allowed:?}")
        } else if learners < rules.learners {
            format!("{} learners", rules.learners)
        } else if self.has_leaked_learner(region, rules) {
            "no learner that placement has left behind".to_owned()
        } else if learners == 0 && zones(&voters) < zones(&allowed).min(rules.voters) {
            "voters in more zones".to_owned()
        } else {
            return None;
        };
        Some(format!("{id} has peers {peers:?}; expected {expected}{}", self.last_decision(id)))
    }
}
