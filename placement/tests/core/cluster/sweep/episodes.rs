//! Draws the sweep's clusters and what happens to them. Each event adds the bytes that an ideal
//! placement would copy because of it, at most.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use quorate_placement::core::changes::lifecycle::{MemberChange, ReplicaRole};
use quorate_placement::core::leader::oracle::CEILING_AHEAD_MS;
use quorate_placement::core::replicated::command::{Command, CommandOutcome, StoreJoinRequest};
use quorate_proto::{NodeId, StoreId};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::data::{Access, Load};
use super::facts::{Pin, Rules};
use super::hosts::{Fault, Host};
use super::keys::{KEYS, PINS, TABLE, key, keys_of, overlap, table};
use super::rule_changes::Splits;
use super::{MIB, Run};
use crate::cluster::{Cluster, FIRST};
use crate::support::{TestState, initialize, store_join_request};

const LARGE_DISK: u64 = 32 * 1024 * MIB;

impl Run {
    /// Creates three stores with data, and up to three more that have just joined.
    pub fn new(seed: u64, is_traced: bool) -> Self {
        Self::with_regions(seed, is_traced, 5..=12, 4 * MIB..96 * MIB)
    }

    /// Like `new`, with thousands of regions, of which one round of the checkers visits only a part.
    /// They are small, so that moving all of them takes minutes.
    pub fn large(seed: u64, is_traced: bool) -> Self {
        let mut run = Self::with_regions(seed, is_traced, 2_500..=4_500, MIB / 64..MIB / 16);
        run.has_slow_patrol = false;
        run.is_long = false;
        run.fail_over();
        run.cluster.set("merge.enabled", "off");
        run
    }

    fn with_regions(
        seed: u64,
        is_traced: bool,
        count: RangeInclusive<u64>,
        bytes: Range<u64>,
    ) -> Self {
        let (mut rng, mut machine) = (SmallRng::seed_from_u64(seed), TestState::default());
        machine.apply(initialize(77, 3));
        let mut run = Self {
            cluster: Cluster::from_state(machine, 0, 1),
            zones: [0, 0, 2, 3, 3, 4][rng.random_range(0..6)],
            rng,
            is_traced,
            is_long: seed.is_multiple_of(10),
            has_slow_patrol: seed.is_multiple_of(2),
            may_lose_stores: !seed.is_multiple_of(3),
            splits: Splits::default(),
            unsafe_steps: Vec::new(),
            second: 0,
            hosts: BTreeMap::new(),
            rules: Rules::DEFAULT,
            requested_learners: Vec::new(),
            loads: Vec::new(),
            deleted_tables: Vec::new(),
            merges_are_due: false,
            snapshots: BTreeMap::new(),
            changed: BTreeSet::new(),
            copied_bytes: 0,
            necessary_bytes: 0,
            active_at: 0,
            newest_operator: (0, String::new()),
        };
        run.cluster.set("schedule.paused", "");
        assert!(run.cluster.machine.state.settings().overrides().is_empty());
        (0..3).for_each(|_| run.join(false));
        run.cluster.machine.apply(Command::Bootstrap);
        // Skips the ids of the model's first regions and peers.
        (0..2).for_each(|_| drop(run.cluster.machine.apply(Command::AllocateIds { count: 1_000 })));
        let step = (KEYS.end - KEYS.start) / run.rng.random_range(count) + 1;
        for id in run.split(FIRST, KEYS.step_by(step as usize).skip(1).map(key)) {
            let unit = bytes.start / 4;
            let units = run.rng.random_range(bytes.start / unit..bytes.end / unit);
            run.cluster.regions.get_mut(&id).unwrap().bytes = units * unit;
        }
        run.fail_over();
        run.run_seconds(3);
        (0..run.rng.random_range(0..=3)).for_each(|_| run.join(false));
        run
    }

    /// Draws a few events, in such quick succession that their effects overlap.
    pub fn change_cluster(&mut self) {
        for _ in 0..self.rng.random_range(2..=6) {
            match self.rng.random_range(0..19) {
                0 | 1 => self.join(false),
                2 | 3 => {
                    self.join(false);
                    self.start_import();
                }
                4 => self.start_import(),
                5 | 6 => {
                    let learners = self.rules.learners.max(1);
                    self.set_rules(Rules { learners, ..self.rules });
                    self.join(true);
                }
                7..=9 => self.change_rules(),
                10 | 11 => self.toggle_fault(),
                12 => self.request_learner(),
                13 => self.remove_store(),
                14 => self.toggle_drain(),
                15 | 16 => self.toggle_pin(),
                17 => self.delete_tables(),
                _ => self.fail_over(),
            }
            let pause = self.rng.random_range(1..20);
            self.run_seconds(pause);
        }
        while !self.loads.is_empty() {
            self.run_seconds(1);
        }
    }

    /// Sends 120 puts a second to three tables at a time. No copy pays for itself at that rate.
    pub fn apply_periodic_load(&mut self) {
        let period = self.rng.random_range(20..=50);
        for turn in 0..4 {
            for table in 3 * turn..3 * turn + 3 {
                let start = KEYS.start + table % 8 * TABLE;
                self.start_load(start..start + TABLE, Access::Overwrite, 40, 8_192, Some(period));
            }
            self.run_seconds(period);
        }
    }

    /// Starts to read about 40 MiB/s, in few requests, from the regions that one store leads.
    pub fn start_large_reads(&mut self) {
        let regions = self.cluster.regions.values().filter(|hosted| hosted.bytes > 0);
        let Some(store) = regions.clone().choose(&mut self.rng).map(|it| it.leader) else { return };
        let led =
            Vec::from_iter(regions.filter(|it| it.leader == store).map(|it| keys_of(&it.region)));
        for keys in &led {
            self.start_load(keys.clone(), Access::Read, 160 / led.len() as u64, MIB / 4, None);
        }
    }

    pub fn start_heavy_writes(&mut self) {
        let keys = self.draw_tables();

        self.start_load(keys, Access::Overwrite, 16_000, 256, None);
    }

    /// Runs for so long that a dead store's replicas are replaced, and small regions are merged.
    pub fn lose_a_store_for_an_hour(&mut self) {
        self.hosts.values_mut().for_each(|host| host.fault = None);
        let store = self.draw_store();
        self.trace(format_args!("s{store} dies"));
        self.hosts.get_mut(&store).unwrap().fault = Some(Fault::Dead);
        self.necessary_bytes += self.hosts[&store].used_bytes;
        self.add_merge_copies();
        self.run_seconds(3_700);
    }

    /// Deletes tables, and waits until GC has emptied their regions and they are old enough to
    /// merge. Both take an hour by default, which only a long run waits for.
    pub fn delete_and_await_merges(&mut self) {
        self.hosts.values_mut().for_each(|host| host.fault = None);
        let seconds = if self.is_long { 3_600 } else { 20 };
        self.cluster.set("gc.retention_ms", &format!("{seconds}000"));
        self.delete_tables();
        self.run_seconds(seconds + 1);
        // Each merge restarts the wait, so the defaults would take many more hours.
        self.cluster.set("merge.min_age_ms", "20000");
        self.add_merge_copies();
        self.merges_are_due = true;
    }

    pub fn delete_tables(&mut self) {
        let keys = self.draw_tables();
        self.trace(format_args!(
            "the tables {:?} are deleted",
            keys.start / TABLE..keys.end / TABLE
        ));
        // The remaining data may be spread unevenly.
        self.necessary_bytes += self.to_spread(self.bytes_in(&keys));
        let tables = keys.start / TABLE..keys.end / TABLE;
        self.deleted_tables.extend(tables.map(|table| (table, self.second)));
    }

    /// Allows for moving each small region to the stores of a neighbour.
    fn add_merge_copies(&mut self) {
        let small = self.cluster.regions.values().filter(|hosted| hosted.bytes <= 20 * MIB);
        self.necessary_bytes +=
            small.map(|it| it.bytes * it.region.peers.len() as u64).sum::<u64>();
    }

    pub fn join(&mut self, is_for_analytics: bool) {
        let zone =
            (b'a'..b'a' + self.zones).choose(&mut self.rng).map(|it| char::from(it).to_string());
        let disk_bytes = match self.rng.random_range(0..6) {
            0 | 1 if self.hosts.len() >= 3 => self.rng.random_range(300..1_200) * MIB,
            2 => self.rng.random_range(4_000..8_000) * MIB,
            _ => LARGE_DISK,
        };
        let tier = is_for_analytics.then(|| ("tier".to_owned(), "analytics".to_owned()));
        let labels = zone.iter().map(|it| ("zone".to_owned(), it.clone())).chain(tier).collect();
        let request =
            StoreJoinRequest { labels, ..store_join_request(self.hosts.len() as u64 + 1) };
        let response = self.cluster.machine.apply(Command::JoinStore(request.clone()));
        let CommandOutcome::Joined(id) = response else { panic!("{response:?}") };
        self.cluster.machine.apply(Command::ActivateStore(id));
        self.trace(format_args!("{id} joins with {} MiB, {:?}", disk_bytes / MIB, request.labels));
        let host = Host {
            zone: zone.unwrap_or_default(),
            is_for_analytics,
            disk_bytes,
            ..Host::default()
        };
        self.necessary_bytes += self.bytes_in(&KEYS).min(host.usable_bytes());
        self.hosts.insert(id.0, host);
    }

    pub fn start_import(&mut self) {
        let (keys, seconds) = (self.draw_tables(), self.rng.random_range(8..20));
        let (rate, seconds) = if self.is_long { (256, 8 * seconds) } else { (1_024, seconds) };
        self.necessary_bytes += self.to_spread(self.bytes_in(&keys) + rate * 16_384 * seconds);
        self.start_load(keys, Access::Insert, rate, 16_384, Some(seconds));
    }

    fn start_load(
        &mut self,
        keys: Range<u64>,
        access: Access,
        per_second: u64,
        value_bytes: u64,
        seconds: Option<u64>,
    ) {
        if seconds.is_none() {
            // Lasting load repays its moves: busy replicas go one way, and idle ones the other.
            self.necessary_bytes += 2 * self.to_spread(self.bytes_in(&keys));
        }
        let until = seconds.map_or(u64::MAX, |seconds| self.second + seconds);
        let load = Load { keys, access, per_second, value_bytes, until };
        self.trace(format_args!("{load:?}"));
        self.loads.push(load);
    }

    pub fn change_rules(&mut self) {
        let mut rules = self.rules;
        match self.rng.random_range(0..2) {
            0 => rules.learners = (rules.learners + self.rng.random_range(1..3)) % 3,
            _ => rules.voters = if rules.voters == 3 { 5 } else { 3 },
        }
        self.set_rules(rules);
    }

    fn toggle_pin(&mut self) {
        if self.zones > 0 {
            let mut rules = self.rules;
            let pin = &mut rules.pins[self.rng.random_range(0..2usize)];
            *pin = pin.xor(Some(Pin::MajorityInA));
            self.set_rules(rules);
        }
    }

    pub fn set_rules(&mut self, new: Rules) {
        let old = std::mem::replace(&mut self.rules, new);
        let mut copies =
            new.voters.saturating_sub(old.voters) + new.learners.saturating_sub(old.learners);
        if (new.learners == 0) != (old.learners == 0) {
            // The analytics stores gain or lose their voters.
            copies += self.hosts.values().filter(|host| host.is_for_analytics).count();
        }
        self.necessary_bytes += copies as u64 * self.bytes_in(&KEYS);
        for pin in (0..PINS.len()).filter(|pin| new.pins[*pin] != old.pins[*pin]) {
            let bytes: u64 = PINS[pin].1.iter().map(|it| self.bytes_in(&table(*it))).sum();
            let voters = new.pins[pin].map_or(0, Pin::voter_count).max(new.voters);
            self.necessary_bytes += voters as u64 * bytes;
        }
        self.trace(format_args!("rules: {}", new.text()));
        self.cluster.set("placement.rules", &new.text());
    }

    /// Repairs the failing store, or makes one fail if there is none.
    fn toggle_fault(&mut self) {
        let failing = self.hosts.iter().find(|(_, host)| host.fault.is_some()).map(|it| *it.0);
        let period = self.rng.random_range(12..30);
        let faults = [Fault::Lossy, Fault::Lossy, Fault::Freezing(period), Fault::Crashing(period)];
        let (store, fault) = match failing {
            Some(store) => (store, None),
            None => (self.draw_store(), faults.into_iter().choose(&mut self.rng)),
        };
        self.trace(format_args!("s{store} has the fault {fault:?}"));
        self.hosts.get_mut(&store).unwrap().fault = fault;
    }

    pub fn toggle_drain(&mut self) {
        let drained = self.hosts.iter().find(|(_, host)| host.is_drained).map(|it| *it.0);
        let (store, drains) = (drained.unwrap_or_else(|| self.draw_store()), drained.is_none());
        let Cluster { leader, machine, .. } = &mut self.cluster;
        if let Ok(command) = leader.drain_store(&machine.state, StoreId(store), drains) {
            machine.apply(command);
            self.trace(format_args!("s{store} is drained: {drains}"));
            self.hosts.get_mut(&store).unwrap().is_drained = drains;
        }
    }

    fn request_learner(&mut self) {
        let store = self.draw_store();
        let Cluster { leader, machine, regions, now, .. } = &mut self.cluster;
        let hosted = regions.values().filter(|it| it.bytes > 0).choose(&mut self.rng);
        let Some(hosted) = hosted else { return };
        let change = MemberChange::Add { to: NodeId(store), role: ReplicaRole::PermanentLearner };
        let (id, host) = (hosted.region.id, &self.hosts[&store]);
        // Placement may move a learner off a disk that fills up.
        if host.disk_bytes == LARGE_DISK
            && leader.change_replica(&machine.state, id, change, false, *now).is_ok()
        {
            self.requested_learners.push((hosted.region.range.clone(), store));
            self.necessary_bytes += hosted.bytes;
            self.trace(format_args!("{id} gets a learner on s{store} by request"));
        }
    }

    pub fn remove_store(&mut self) {
        let store = self.draw_store();
        let Cluster { leader, machine, now, .. } = &mut self.cluster;
        let approval = leader.remove_store(&machine.state, StoreId(store), false, false, *now);
        if let Ok((command, _)) = approval {
            machine.apply(command);
            self.trace(format_args!("s{store} is removed"));
            self.necessary_bytes += self.hosts[&store].used_bytes;
            self.hosts.get_mut(&store).unwrap().is_removed = true;
        }
    }

    pub fn fail_over(&mut self) {
        self.trace("placement fails over");
        let ceiling_ms = self.cluster.leader.time_ms(self.cluster.now) + CEILING_AHEAD_MS + 1;
        self.cluster.machine.apply(Command::ExtendTime { ceiling_ms });
        self.cluster.replace_leader();
        if !self.has_slow_patrol {
            self.cluster.leader.stop_slow_patrol();
        }
        self.hosts.values_mut().for_each(|host| host.reports = 0);
    }

    pub fn draw_store(&mut self) -> u64 {
        *self.hosts.iter().filter(|(_, host)| !host.is_removed).choose(&mut self.rng).unwrap().0
    }

    fn draw_tables(&mut self) -> Range<u64> {
        let count = 1 << self.rng.random_range(0..4);
        let start = KEYS.start + self.rng.random_range(0..=8 - count) * TABLE;
        start..start + count * TABLE
    }

    /// Returns the size of the regions with these keys, once the running imports have ended.
    pub fn bytes_in(&self, keys: &Range<u64>) -> u64 {
        let regions = self.cluster.regions.values();
        let stored =
            regions.filter(|it| overlap(&keys_of(&it.region), keys) > 0).map(|it| it.bytes);
        let imports = self.loads.iter().filter(|load| load.access == Access::Insert);
        let due = |it: &Load| it.rate_in(keys) as u64 * it.value_bytes * (it.until - self.second);
        stored.chain(imports.map(due)).sum()
    }

    /// Returns the bytes to copy in order to spread data from one set of replicas over all stores.
    fn to_spread(&self, bytes: u64) -> u64 {
        let (copies, stores) = (self.rules.voters as u64, self.hosts.len() as u64);
        bytes * copies * stores.saturating_sub(copies) / stores
    }
}
