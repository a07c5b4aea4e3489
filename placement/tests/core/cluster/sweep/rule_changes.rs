//! Episodes in which rules for single tables are added, changed and removed, while regions split
//! and merge, stores fail, and placement changes its leader.

use quorate_proto::StoreId;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;

use super::facts::{Pin, Rules};
use super::hosts::Fault;
use super::keys::{KEYS, PINS, keys_of};
use super::{Cluster, Run};

/// What keeps regions from splitting at the bounds of rules.
#[derive(Default)]
pub struct Splits {
    /// The stores refuse placement's orders to split.
    pub are_refused: bool,
    /// Splits have been refused or paused since the cluster was last at rest.
    pub were_blocked: bool,
}

impl Run {
    /// Draws a few changes of the rules, among other events. Most follow within a step or two.
    pub fn churn_rules(&mut self) {
        self.cluster.set("merge.min_age_ms", "3000");
        for _ in 0..self.rng.random_range(6..=14) {
            match self.rng.random_range(0..16) {
                0..=6 => self.change_pin(),
                7 => self.change_rules(),
                8 => self.join(false),
                9 => self.start_import(),
                10 => self.delete_tables(),
                11 => self.fail_over(),
                12 => self.toggle_drain(),
                13 => self.remove_store(),
                14 => self.block_splits(),
                _ => self.lose_a_store(),
            }
            let longest_pause = if self.rng.random_bool(0.7) { 3 } else { 25 };
            let pause = self.rng.random_range(0..=longest_pause);
            self.run_seconds(pause);
        }
        self.splits.are_refused = false;
        self.cluster.set("schedule.paused", "");
        while !self.loads.is_empty() {
            self.run_seconds(1);
        }
        // Every merge and every change of mind may move data.
        self.necessary_bytes += self.rules.voters as u64 * self.bytes_in(&KEYS);
    }

    fn change_pin(&mut self) {
        let mut choices = vec![None, Some(Pin::Voters(3)), Some(Pin::Voters(5))];
        if !self.may_lose_stores {
            choices.push(Some(Pin::Voters(1)));
        }
        if self.zones > 0 {
            choices.extend([Pin::MajorityInA, Pin::Only("a"), Pin::Outside("a")].map(Some));
        }
        let mut pins = self.rules.pins;
        let pin = self.rng.random_range(0..PINS.len());
        pins[pin] = choices.into_iter().choose(&mut self.rng).unwrap();
        self.set_rules(Rules { pins, ..self.rules });
    }

    fn block_splits(&mut self) {
        self.splits.were_blocked = true;
        if self.rng.random_bool(0.5) {
            self.trace("the stores refuse splits");
            self.splits.are_refused = true;
        } else {
            self.trace("the split checker is paused");
            self.cluster.set("schedule.paused", "split-checker");
        }
    }

    /// Kills a store, unless one is dead already, and declares it dead if placement accepts that.
    fn lose_a_store(&mut self) {
        if !self.may_lose_stores || self.hosts.values().any(|host| host.fault.is_some()) {
            return;
        }
        let store = self.draw_store();
        self.trace(format_args!("s{store} dies"));
        self.hosts.get_mut(&store).unwrap().fault = Some(Fault::Dead);
        self.necessary_bytes += self.hosts[&store].used_bytes;
        self.run_seconds(6);
        let Cluster { leader, machine, now, .. } = &mut self.cluster;
        let approval = leader.remove_store(&machine.state, StoreId(store), false, true, *now);
        if let Ok((command, _)) = approval {
            machine.apply(command);
            self.trace(format_args!("s{store} is declared dead"));
            self.hosts.get_mut(&store).unwrap().is_removed = true;
        } else {
            self.cluster.set("store.down_ms", "60000");
        }
    }
}

/// Returns three stores in zone `a` with all replicas, of which one is lost, and one in zone `b`.
/// One table, which shares its regions with others, must stay in zone `a`.
fn lose_a_voter_as_a_rule_is_set(are_splits_refused: bool) -> Run {
    let zones = |run: &Run| String::from_iter(run.hosts.values().map(|host| host.zone.as_str()));
    let mut run = (0..).map(|seed| Run::new(seed, false)).find(|run| zones(run) == "aaab").unwrap();
    run.cluster.set("schedule.paused", "replica-checker,balance-region,hot-region");
    run.hosts.get_mut(&3).unwrap().fault = Some(Fault::Dead);
    run.cluster.set("store.down_ms", "30000");
    run.run_seconds(35);

    run.splits = Splits { are_refused: are_splits_refused, were_blocked: are_splits_refused };
    run.set_rules(Rules { pins: [None, Some(Pin::Only("a")), None, None], ..Rules::DEFAULT });
    run.cluster.set("schedule.paused", "");
    run.run_seconds(120);
    assert_eq!(run.unsafe_steps, []);
    run
}

#[test]
fn a_lost_voter_is_replaced_against_a_rule_only_if_its_region_cannot_split() {
    for are_splits_refused in [false, true] {
        let run = lose_a_voter_as_a_rule_is_set(are_splits_refused);
        let is_overridden = run.cluster.events().iter().any(|it| it.contains("only some of its"));
        assert_eq!(is_overridden, are_splits_refused);
        for hosted in run.cluster.regions.values() {
            let is_pinned = !run.rules.pins_of(&keys_of(&hosted.region)).contains(&Rules::UNPINNED);
            let has_lost_voter = hosted.region.peer_on(StoreId(3)).is_some();
            assert_eq!(has_lost_voter, is_pinned, "{:?}", hosted.region);
        }
    }
}
