//! Describes a run to the oracle. Only the verdict and the operators come from placement.

use std::collections::BTreeSet;
use std::ops::Range;

use quorate_proto::{RegionId, Role};
use quorate_tests::end_state::{Condition, EndState, Extent, Region, Rule, Store, Verdict};

use super::hosts::{Fault, Host};
use super::keys::{PINS, keys_of, overlap, table};
use super::{MIB, Run};
use crate::cluster::{Cluster, ModelRegion};
use crate::support::health;

/// The placement rules of a run.
#[derive(Clone, Copy)]
pub struct Rules {
    pub voters: usize,
    /// The number of learners on analytics stores. If there are any, those stores get no voters.
    pub learners: usize,
    /// For each of [`PINS`], the rule for the voters of its tables, if they have their own.
    pub pins: [Option<Pin>; PINS.len()],
}

/// A rule for the voters of some tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pin {
    /// Two voters in zone `a`, and one elsewhere.
    MajorityInA,
    /// This many voters, in any zones.
    Voters(usize),
    /// Three voters in this zone.
    Only(&'static str),
    /// Three voters outside this zone.
    Outside(&'static str),
}

/// A condition on the zone of a store.
#[derive(Clone, Copy)]
enum Zones {
    All,
    Only(&'static str),
    Outside(&'static str),
}

impl Pin {
    /// Returns the numbers of voters, each with the zones that they may be in.
    fn voters(self) -> Vec<(usize, Zones)> {
        match self {
            Pin::MajorityInA => vec![(2, Zones::Only("a")), (1, Zones::Outside("a"))],
            Pin::Voters(count) => vec![(count, Zones::All)],
            Pin::Only(zone) => vec![(3, Zones::Only(zone))],
            Pin::Outside(zone) => vec![(3, Zones::Outside(zone))],
        }
    }

    pub fn voter_count(self) -> usize {
        self.voters().into_iter().map(|(count, _)| count).sum()
    }
}

impl Zones {
    fn condition(self) -> Option<String> {
        match self {
            Zones::All => None,
            Zones::Only(zone) => Some(format!("zone={zone}")),
            Zones::Outside(zone) => Some(format!("zone!={zone}")),
        }
    }

    fn contain(self, host: &Host) -> bool {
        match self {
            Zones::All => true,
            Zones::Only(zone) => host.zone == zone,
            Zones::Outside(zone) => host.zone != zone,
        }
    }
}

impl Rules {
    pub const DEFAULT: Self = Self { voters: 3, learners: 0, pins: [None; PINS.len()] };
    /// Stands for the rules of the keys that are not pinned.
    pub const UNPINNED: usize = PINS.len();

    /// Returns the value of `placement.rules`.
    pub fn text(self) -> String {
        let voters = |count: usize, keys: &str, zones: Zones| {
            let tier = (self.learners > 0).then(|| "!tier".to_owned());
            let conditions = Vec::from_iter(zones.condition().into_iter().chain(tier));
            let keyword = if conditions.is_empty() { "" } else { "where" };
            format!("{count} voters {keys} {keyword} {}", conditions.join(", "))
        };
        let mut rules = vec![voters(self.voters, "", Zones::All)];
        if self.learners > 0 {
            rules.push(format!("{} learners where tier=analytics", self.learners));
        }
        for ((keys, _), pin) in PINS.iter().zip(self.pins) {
            for (count, zones) in pin.map(Pin::voters).unwrap_or_default() {
                rules.push(voters(count, keys, zones));
            }
        }
        rules.join("; ")
    }

    /// Returns the rules of a pin, or of [`Self::UNPINNED`], with those of `hosts` that they permit.
    pub fn of_pin<'a>(
        self,
        pin: usize,
        hosts: impl Iterator<Item = (&'a u64, &'a Host)> + Clone,
    ) -> Vec<Rule> {
        let stores = |permits: &dyn Fn(&Host) -> bool| -> Vec<u64> {
            hosts.clone().filter(|(_, host)| permits(host)).map(|(id, _)| *id).collect()
        };
        let may_vote = |host: &Host| self.learners == 0 || !host.is_for_analytics;
        let mut rules = vec![Rule::learners(self.learners, stores(&|it| it.is_for_analytics))];
        let pin = self.pins.get(pin).copied().flatten().unwrap_or(Pin::Voters(self.voters));
        for (count, zones) in pin.voters() {
            rules.push(Rule::voters(count, stores(&|it| may_vote(it) && zones.contain(it))));
        }
        rules
    }

    /// Returns the pins that apply to these keys. A region without keys lies between two tables.
    pub fn pins_of(self, keys: &Range<u64>) -> BTreeSet<usize> {
        let pin = |number| {
            let mut pins = (0..PINS.len()).filter(|pin| self.pins[*pin].is_some());
            pins.find(|pin| PINS[*pin].1.contains(&number)).unwrap_or(Self::UNPINNED)
        };
        let held = (0..8).filter(|number| overlap(keys, &table(*number)) > 0);
        held.map(pin).chain(keys.is_empty().then_some(Self::UNPINNED)).collect()
    }
}

impl Run {
    pub fn end_state(&self, quiet_seconds: u64) -> EndState {
        let store = |host: &Host| Store {
            zone: host.zone.clone(),
            condition: match host.fault {
                Some(Fault::Dead) => Condition::Lost,
                Some(Fault::Lossy | Fault::Freezing(_) | Fault::Crashing(_)) => Condition::Failing,
                None if host.is_removed => Condition::Leaving,
                None if host.is_drained => Condition::Drained,
                None => Condition::Up,
            },
            capacity_bytes: host.usable_bytes(),
            used_bytes: host.used_bytes,
        };
        let hosts = self.hosts.iter().filter(|(_, host)| !host.is_removed || host.replicas > 0);
        let is_active = self.second < self.active_at + quiet_seconds;
        EndState {
            stores: hosts.map(|(id, host)| (*id, store(host))).collect(),
            regions: self.cluster.regions.values().map(|hosted| self.region(hosted)).collect(),
            late_operators: Vec::from_iter(is_active.then(|| self.newest_operator.1.clone())),
            copied_bytes: self.copied_bytes,
            necessary_bytes: self.necessary_bytes,
            verdict: Some(self.verdict()),
        }
    }

    /// Describes the keys of the regions in `state`, in key order.
    pub fn extents(&self, state: &EndState) -> Vec<Extent> {
        let mut regions = Vec::from_iter(self.cluster.regions.values().zip(&state.regions));
        regions.sort_by_key(|(hosted, _)| &hosted.region.range.start);
        let extent = |(hosted, region): (&ModelRegion, &Region)| Extent {
            id: region.id,
            bytes: region.bytes,
            rules: self.rules.pins_of(&keys_of(&hosted.region)),
            may_merge: self.merges_are_due && region.can_merge(state),
        };
        regions.into_iter().map(extent).collect()
    }

    fn region(&self, hosted: &ModelRegion) -> Region {
        let keys = keys_of(&hosted.region);
        let with_role = |is_learner| {
            let peers = hosted.region.peers.iter();
            peers
                .filter(|it| (it.role == Role::Learner) == is_learner)
                .map(|it| it.store.0)
                .collect()
        };
        let requested = self.requested_learners.iter();
        let requested = requested
            .filter(|it| it.0.overlaps(&hosted.region.range) && !self.hosts[&it.1].is_removed);
        let cpu_us: f64 = self.loads.iter().map(|it| it.rate_in(&keys) * it.cost_us() as f64).sum();
        Region {
            id: hosted.region.id.0,
            bytes: hosted.bytes,
            leader: Some(hosted.leader.0),
            voters: with_role(false),
            learners: with_role(true),
            rules: self.rules_for(&keys),
            requested_learners: requested.map(|(_, store)| *store).collect(),
            load_percent: (cpu_us / 10_000.0).round() as u64,
            is_sentinel: hosted.region.is_sentinel(),
        }
    }

    fn rules_for(&self, keys: &Range<u64>) -> Vec<Rule> {
        let pin = *self.rules.pins_of(keys).first().unwrap();
        self.rules.of_pin(pin, self.hosts.iter().filter(|(_, host)| !host.is_removed))
    }

    /// Collects what `quorate status` and `quorate region explain` get from placement.
    fn verdict(&self) -> Verdict {
        let Cluster { leader, machine, now, .. } = &self.cluster;
        let (state, now) = (&machine.state, *now);
        let scan = health(leader, state, now);
        let conditions = [leader.conditions(now), scan.store_conditions].concat();
        let blamed = state.stores().values().filter(|store| {
            !["Up", "Leaving", "Left"].contains(&leader.state_name(store, now))
                // The status shows a drained store as such, whatever happens to it.
|| state.drained_stores().contains(&store.id)
|| conditions.iter().any(|it| it.process == store.id.to_string())
        });
        let blamed_stores: BTreeSet<u64> = blamed.map(|store| store.id.0).collect();
        let has_unsatisfiable_rule = !leader.rule_conditions(state, now).is_empty();
        let unhealthy =
            leader.tree().iter().filter(|it| leader.health(state, it, now) != "healthy");
        let counts = scan.counts;
        // The oracle knows a store that was declared dead only as lost, not as leaving.
        let mut unsettled = leader.settling(now).reasons;
        for (id, _) in self.hosts.iter().filter(|(_, it)| it.is_removed && it.replicas > 0) {
            unsettled.retain(|reason| *reason != format!("s{id} is leaving"));
        }
        Verdict {
            is_healthy: conditions.is_empty()
                && blamed_stores.is_empty()
                && !has_unsatisfiable_rule
                && counts.under_replicated + counts.leaderless + counts.without_quorum == 0,
            blamed_stores,
            has_unsatisfiable_rule,
            unhealthy_regions: unhealthy.map(|info| info.region.id.0).collect(),
            unsettled,
        }
    }

    pub fn trace_state(&self, state: &EndState) {
        self.cluster.events().iter().for_each(|event| self.trace(format_args!("event: {event}")));
        for (id, Store { zone, condition, capacity_bytes, used_bytes }) in &state.stores {
            let (used, capacity) = (used_bytes / MIB, capacity_bytes / MIB);
            self.trace(format_args!(
                "s{id} in zone {zone:?}: {condition:?}, {used} of {capacity} MiB"
            ));
        }
        for it in &state.regions {
            let (mib, leader, load) = (it.bytes / MIB, it.leader.unwrap(), it.load_percent);
            let decision = self.cluster.decisions(RegionId(it.id)).pop().unwrap_or_default();
            self.trace(format_args!(
                "{it}, led by s{leader}, {mib} MiB, load {load} %; {decision}"
            ));
        }
        for scheduler in self.cluster.leader.schedulers().list() {
            self.trace(format_args!("{}: {}", scheduler.name, scheduler.last_summary));
        }
    }
}
