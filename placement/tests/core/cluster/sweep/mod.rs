//! A seeded sweep with all schedulers on and default settings, which the end-state oracle checks.
//!
//! A seed draws a cluster and a few episodes. In an episode, things happen to the cluster
//! (`episodes`, `rule_changes`), and the oracle checks each change of replicas (`steps`). Then faults
//! and load stop changing, and the cluster must come to rest in a state that the oracle accepts
//! (`facts`). The sweep gives the store model long keys of every kind (`keys`), disks, snapshots
//! that take time, splits, load, deletions and GC (`data`), and faults and incremental reports
//! (`hosts`).
//!
//! `QUORATE_SEEDS` and `QUORATE_FIRST` select the seeds. `QUORATE_SEED` replays one with a trace.

mod data;
mod episodes;
mod facts;
mod hosts;
mod keys;
mod rule_changes;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_placement::core::replicated::command::Command;
use quorate_proto::{KeyRange, PeerId, RegionId};
use quorate_tests::end_state::{self, Violation, ViolationKind};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use self::data::Load;
use self::facts::{Pin, Rules};
use self::hosts::Host;
use self::rule_changes::Splits;
use super::Cluster;

const MIB: u64 = 1 << 20;
/// A cluster is at rest after this long without an operator.
const QUIET_SECONDS: u64 = 60;
/// The same at the end of a long run. It outlasts placement's waits, and so reveals slow cycles.
const LONG_QUIET_SECONDS: u64 = 600;
/// The time that a cluster gets to reach a good state.
const SETTLE_SECONDS: u64 = 1_200;

/// The run of one seed.
struct Run {
    cluster: Cluster,
    rng: SmallRng,
    is_traced: bool,
    /// Whether imports are slow and long, and the run ends with [`LONG_QUIET_SECONDS`].
    is_long: bool,
    /// Whether the checkers also visit regions without a reason, which hides a forgotten trigger.
    has_slow_patrol: bool,
    /// Whether stores may die while the rules change. If so, no rule asks for a single voter.
    may_lose_stores: bool,
    splits: Splits,
    /// What the oracle has found wrong with the steps so far.
    unsafe_steps: Vec<Violation>,
    second: u64,
    /// The number of zones; 0 if the stores have no zone labels.
    zones: u8,
    hosts: BTreeMap<u64, Host>,
    rules: Rules,
    /// The keys and the store of each learner that an administrator has added.
    requested_learners: Vec<(KeyRange, u64)>,
    loads: Vec<Load>,
    /// The deleted tables that still take space, and the second in which each was deleted.
    deleted_tables: Vec<(u64, u64)>,
    /// Whether the empty regions must have merged at the end of this episode.
    merges_are_due: bool,
    /// The bytes received so far by each replica that waits for a snapshot.
    snapshots: BTreeMap<PeerId, u64>,
    /// The regions that are due to be reported.
    changed: BTreeSet<RegionId>,
    /// The bytes that this episode has copied, and those that its events made necessary.
    copied_bytes: u64,
    necessary_bytes: u64,
    /// The last second in which an operator ran, and the id and description of the newest one.
    active_at: u64,
    newest_operator: (u64, String),
}

#[test]
fn every_cluster_comes_to_rest_in_a_good_state() {
    sweep(50, |seed, is_traced| Run::new(seed, is_traced).run());
}

#[test]
fn every_step_is_safe_while_the_rules_change() {
    sweep(100, |seed, is_traced| {
        let mut run = Run::new(seed, is_traced);
        (0..2).for_each(|_| run.join(false));
        run.churn_rules();
        run.settle(QUIET_SECONDS)?;
        run.churn_rules();
        run.settle(QUIET_SECONDS)
    });
}

#[test]
fn thousands_of_regions_come_to_rest_without_the_slow_patrol() {
    sweep(2, |seed, is_traced| {
        let mut run = Run::large(seed, is_traced);
        run.churn_rules();
        run.settle(QUIET_SECONDS)?;
        run.change_cluster();
        run.settle(QUIET_SECONDS)
    });
}

/// Runs the seeds that the environment selects. By default these are the first `seeds`, or a tenth
/// of them in a build with debug assertions.
fn sweep(seeds: u64, run: fn(u64, bool) -> Result<(), Vec<Violation>>) {
    let variable = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().expect(name));
    let replayed = variable("QUORATE_SEED");
    let first = replayed.or(variable("QUORATE_FIRST")).unwrap_or(0);
    let default = if cfg!(debug_assertions) { seeds.div_ceil(10) } else { seeds };
    let count = replayed.map(|_| 1).or(variable("QUORATE_SEEDS")).unwrap_or(default);
    let fails = |seed: &u64| {
        let outcome = std::panic::catch_unwind(|| run(*seed, replayed.is_some()));
        let Ok(outcome) = outcome else { return true };
        let Err(mut violations) = outcome else { return false };
        violations.sort_by_key(|violation| violation.kind);
        violations.dedup_by_key(|violation| violation.kind);
        violations.iter().for_each(|violation| println!("seed {seed}: {violation}"));
        true
    };
    let failed: Vec<u64> = (first..first + count).filter(fails).collect();
    assert!(failed.is_empty(), "replay these seeds with QUORATE_SEED: {failed:?}");
}

/// Returns a cluster at rest whose stores are in several zones.
fn cluster_with_zones() -> Run {
    let mut run = (1..).map(|seed| Run::new(seed, false)).find(|run| run.zones > 2).unwrap();
    run.settle(QUIET_SECONDS).unwrap();
    run
}

#[test]
fn pinned_keys_of_every_kind_move_and_their_regions_merge_once_they_are_empty() {
    let mut run = cluster_with_zones();
    run.set_rules(Rules { pins: [Some(Pin::MajorityInA); 4], ..Rules::DEFAULT });
    run.settle(QUIET_SECONDS).unwrap();
    run.deleted_tables.extend((0..8).map(|table| (table, run.second)));
    run.delete_and_await_merges();
    run.settle(QUIET_SECONDS).unwrap();
}

#[test]
fn the_oracle_rejects_a_rule_that_covers_only_its_bounds() {
    let mut run = cluster_with_zones();
    run.set_rules(Rules { pins: [Some(Pin::MajorityInA), None, None, None], ..Rules::DEFAULT });
    // This is the command of a placement leader before cluster version 18.
    let change = vec![("placement.rules".to_owned(), run.rules.text())];
    run.cluster.machine.apply(Command::ChangeSettings(change));
    run.assert_violates(ViolationKind::MixedRules);
}

#[test]
fn the_oracle_rejects_empty_regions_that_stay_apart() {
    let mut run = cluster_with_zones();
    run.cluster.set("merge.enabled", "off");
    run.deleted_tables.extend((0..8).map(|table| (table, run.second)));
    run.delete_and_await_merges();
    run.assert_violates(ViolationKind::UnmergedRegion);
}

impl Run {
    #[track_caller]
    fn assert_violates(&mut self, kind: ViolationKind) {
        let violations = self.settle(QUIET_SECONDS).unwrap_err();
        assert!(violations.iter().any(|it| it.kind == kind), "{violations:?}");
    }

    fn run(mut self) -> Result<(), Vec<Violation>> {
        self.change_cluster();
        self.settle(QUIET_SECONDS)?;
        match self.rng.random_range(0..100) {
            0 => self.lose_a_store_for_an_hour(),
            1..30 => self.apply_periodic_load(),
            30..45 => self.start_large_reads(),
            45..55 => self.start_heavy_writes(),
            55..70 => self.delete_and_await_merges(),
            _ => self.change_cluster(),
        }
        self.settle(if self.is_long { LONG_QUIET_SECONDS } else { QUIET_SECONDS })
    }

    /// Runs until the oracle accepts the cluster, which ends the episode.
    fn settle(&mut self, quiet_seconds: u64) -> Result<(), Vec<Violation>> {
        let deadline = self.second + SETTLE_SECONDS + quiet_seconds;
        loop {
            self.run_seconds(QUIET_SECONDS);
            while self.second < deadline.min(self.active_at + quiet_seconds) {
                self.run_seconds(1);
            }
            if !self.unsafe_steps.is_empty() {
                return Err(std::mem::take(&mut self.unsafe_steps));
            }
            let state = self.end_state(quiet_seconds);
            let mut violations = end_state::check(&state);
            violations.extend(end_state::check_bounds(&self.extents(&state)));
            if violations.is_empty() {
                self.trace("at rest");
                (self.copied_bytes, self.necessary_bytes) = (0, 0);
                self.splits.were_blocked = false;
                return Ok(());
            }
            let is_final = violations.iter().any(|it| it.kind == ViolationKind::ExcessCopies);
            if is_final || self.second >= deadline {
                self.trace_state(&state);
                return Err(violations);
            }
        }
    }

    fn run_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            self.inject_faults();
            let has_freed_space = self.collect_garbage();
            self.replicate(has_freed_space);
            self.serve_load();
            self.send_periodic_reports();
            self.tick();
            self.tick();
        }
    }

    /// Advances placement by the longest step that it does not take for a pause of its own.
    fn tick(&mut self) {
        let now = self.cluster.now + Duration::from_millis(500);
        self.cluster.now = now;
        let mut due = self.cluster.leader.tick(&self.cluster.machine.state, now);
        while self.cluster.leader.has_steps_left() {
            due = self.cluster.leader.tick(&self.cluster.machine.state, now);
        }
        let mut running = Vec::from_iter(self.cluster.leader.operators().iter());
        running.sort_by_key(|operator| operator.id);
        for it in running {
            self.active_at = self.second;
            if it.id > self.newest_operator.0 {
                let text = format!("{}: {} {}: {}", it.proposer, it.region, it.goal, it.reason);
                self.trace(&text);
                self.newest_operator = (it.id, text);
            }
        }
        for store in due {
            if self.hosts[&store.0].is_reachable() {
                for order in self.cluster.leader.orders_for(store, 64, now) {
                    self.execute(store, order);
                }
            }
        }
        self.cluster.replicate();
    }

    fn trace(&self, text: impl std::fmt::Display) {
        if self.is_traced {
            println!("{:5} s  {text}", self.second);
        }
    }
}
