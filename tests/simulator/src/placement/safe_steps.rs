//! Checks that each change of replicas that placement orders by itself is safe for all keys of its
//! region, under the rules that are set at that moment.

use std::collections::BTreeSet;

use quorate_placement::core::changes::lifecycle::LearnerPurpose;
use quorate_placement::core::scheduling::checker::{replica, rescue};
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::{Order, order};
use quorate_proto::{PeerId, Region, RegionId};
use quorate_tests::end_state::{self, Replicas, Rule, Step};

use super::MemberRole;
use crate::cx::SimContext;
use crate::range_rules::{RangeRules, ruled_range};

impl MemberRole {
    /// Checks an order that is about to be sent.
    pub(super) fn check_order(&self, order: &Order, cx: &mut SimContext) {
        for violation in self.describe_step(order).iter().flat_map(end_state::check_step) {
            cx.checks.fail(|| format!("placement orders an unsafe step: {violation}"));
        }
    }

    /// Describes an order to the oracle, if it is an automatic change of replicas.
    fn describe_step(&self, order: &Order) -> Option<Step> {
        let Some(order::Step::ChangePeers(step)) = &order.step else { return None };
        let leader = self.driver.leader_state()?;
        let region = &leader.tree().get(RegionId(step.region_id))?.region;
        let operator = leader.operators().of(region.id)?;
        if operator.is_requested() || replica::is_shrink(&operator.proposer, &operator.goal) {
            return None;
        }
        let before = Replicas::of(region);
        let mut after = before.clone();
        let stores = |peers: &[u64]| -> BTreeSet<u64> {
            peers.iter().filter_map(|id| region.peer(PeerId(*id))).map(|it| it.store.0).collect()
        };
        match step.change.as_ref()? {
            Change::AddLearner(learner) => after.learners.extend([learner.store_id]),
            Change::EnterJoint(joint) => {
                let promoted = stores(&joint.promote);
                let demoted = stores(&joint.demote);
                after.voters = &(&before.voters | &promoted) - &demoted;
                after.learners = &(&before.learners | &demoted) - &promoted;
            }
            Change::LeaveJoint(_) | Change::RemoveLearner(_) => return None,
        }
        let records = leader.lifecycles().of(region.id).iter();
        let requested = records.filter(|record| record.purpose == LearnerPurpose::Request);
        Some(Step {
            region: region.id.0,
            before,
            after,
            rules: self.rules_of(region),
            requested_learners: requested.map(|record| record.node.0).collect(),
            is_emergency: operator.proposer == rescue::NAME,
        })
    }

    /// Returns the rules of the region's keys inside the ruled range, and of those outside it.
    fn rules_of(&self, region: &Region) -> Vec<Vec<Rule>> {
        let stores_outside = |zone: Option<u64>| {
            let label = zone.map(|zone| format!("z{zone}"));
            let stores = self.state.stores().values();
            stores
                .filter(move |store| label.is_none() || store.labels.get("zone") != label.as_ref())
                .map(|store| store.id.0)
        };
        let mut all = Vec::new();
        let ruled = RangeRules::of(&self.state).filter(|_| ruled_range().overlaps(&region.range));
        if let Some(rules) = ruled {
            let voters = Rule::voters(rules.voters, stores_outside(rules.barred_zone));
            all.push(vec![voters, Rule::learners(rules.learners, stores_outside(None))]);
        }
        if ruled.is_none() || !ruled_range().covers(&region.range) {
            let replicas = self.state.cluster().map_or(1, |cluster| cluster.replicas);
            all.push(vec![Rule::voters(replicas as usize, stores_outside(None))]);
        }
        all
    }
}
