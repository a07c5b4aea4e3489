//! Describes each change of replicas to the oracle, as the model executes it.

use quorate_placement::core::changes::operators::{OperatorStep, Order};
use quorate_proto::Region;
use quorate_tests::end_state::{self, Replicas, Step};

use super::Run;
use super::facts::Rules;
use super::hosts::Fault;
use super::keys::keys_of;

impl Run {
    /// Applies an order. If no administrator has asked for it, the oracle checks its effect.
    pub fn apply_checked(&mut self, order: Order) {
        let id = order.region;
        let operator = self.cluster.leader.operators().iter().find(|it| it.id == order.operator);
        let is_requested = operator.is_some_and(|it| it.is_requested());
        // A merge gives the source's keys the target's replicas.
        let before = match &order.step {
            OperatorStep::CommitMerge { source, .. } => source.clone(),
            _ => self.cluster.regions[&id].region.clone(),
        };
        self.cluster.apply_order(order);
        if !is_requested {
            let step = self.describe_step(&before, &self.cluster.regions[&id].region);
            for violation in end_state::check_step(&step) {
                self.trace(&violation);
                self.unsafe_steps.push(violation);
            }
        }
    }

    fn describe_step(&self, before: &Region, after: &Region) -> Step {
        let is_lost = |store| self.hosts[&store].fault == Some(Fault::Dead);
        let is_emergency =
            self.splits.were_blocked && before.peers.iter().any(|peer| is_lost(peer.store.0));
        let pins = self.rules.pins_of(&keys_of(before)).into_iter();
        let mut rules = Vec::from_iter(pins.map(|pin| self.rules.of_pin(pin, self.hosts.iter())));
        if is_emergency {
            // Placement does not know that the gaps between the tables hold no keys, and may choose
            // a store that suits only a gap.
            let gaps = Rules { voters: 1, ..self.rules };
            rules.push(gaps.of_pin(Rules::UNPINNED, self.hosts.iter()));
        }
        let requested = self.requested_learners.iter().filter(|it| it.0.overlaps(&before.range));
        Step {
            region: before.id.0,
            before: Replicas::of(before),
            after: Replicas::of(after),
            rules,
            requested_learners: requested.map(|(_, store)| *store).collect(),
            is_emergency,
        }
    }
}
