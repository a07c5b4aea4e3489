//! A cluster whose leaders are killed at given steps of membership changes.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{PlacementClient, PlacementOptions};
use quorate_proto::wire::placement as wire;
use quorate_proto::{RegionId, StoreId};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, VoterMonitor, eventually};

use super::progress::{ChangeGoal, ChangeProgress, Step};
use crate::load::{LoadOptions, TestLoad};
use crate::membership::{ALLOW_PROMOTIONS, CHANGE_TIMEOUT, change_settings, hold, pause_balance};
use crate::{RECOVERY_TIMEOUT, all_prefixes, clients};

/// Store flags. Snapshots are throttled so that one is observed in flight, and reports are frequent
/// so that placement soon learns that a learner has caught up.
const STORE_FLAGS: [&str; 2] = ["--snapshot-send-mib-per-sec=1", "--report-interval-ms=200"];
/// Cluster settings under which a caught-up learner soon becomes ready for promotion.
const SETTINGS: [(&str, &str); 2] = [ALLOW_PROMOTIONS, ("lifecycle.catch_up_ms", "5000")];
/// Timeout of one request while a configuration change is blocked.
const QUICK_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for a step while stores are paused (SIGSTOP) to prolong it. A leader without a
/// quorum steps down soon after this time.
const BRIEF_STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The workload's pause between operations. Two of these clusters share a machine.
const PACE: Duration = Duration::from_millis(12);

/// The leader to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Victim {
    /// The member that leads placement.
    Placement,
    /// The store that leads the region.
    Region,
}

/// A process that was killed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Killed {
    Placement(usize),
    Store(usize),
}

/// A region that is being changed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change {
    pub(super) region: RegionId,
    pub(super) wanted: ChangeGoal,
}

/// The cluster, its workload, and the outstanding kills.
pub(super) struct KillScenario {
    pub(super) cluster: Cluster,
    pub(super) placement: PlacementClient,
    pub(super) stores: Vec<StoreId>,
    load: TestLoad,
    voter_monitor: VoterMonitor,
    /// A client whose requests time out after [`QUICK_TIMEOUT`].
    quick_client: PlacementClient,
    outstanding: BTreeSet<(Step, Victim)>,
}

impl KillScenario {
    /// Starts three stores with a region per key prefix, `empty_stores` more without regions, and a
    /// workload. Each of `steps` needs one kill of each kind of leader.
    ///
    /// The empty stores have the label `spare`, whose values count from 1.
    pub(super) async fn begin(empty_stores: usize, steps: &[Step]) -> KillScenario {
        let shape =
            STORE_FLAGS.iter().fold(ClusterShape::default(), |shape, flag| shape.store_flag(flag));
        let mut cluster = Cluster::start(shape).await;
        cluster.split_and_spread_leaders().await;
        let placement = cluster.placement().await;
        pause_balance(&placement).await;
        for number in 1..=empty_stores {
            let label = format!("--labels=spare={number}");
            cluster.join_store(&[&STORE_FLAGS[..], &[label.as_str()]].concat());
        }
        let options = PlacementOptions { deadline: QUICK_TIMEOUT, ..PlacementOptions::default() };
        let quick_client = PlacementClient::connect(&cluster.placement_addresses(), options).await;
        let load = LoadOptions { contenders: 4, pause: PACE };
        let load = TestLoad::start(&clients(&cluster).await, load);
        load.wait_for_progress(&all_prefixes(), 20, RECOVERY_TIMEOUT).await;
        let both = |step: &Step| [(*step, Victim::Placement), (*step, Victim::Region)];
        let scenario = KillScenario {
            stores: cluster.store_ids(),
            quick_client: quick_client.unwrap(),
            voter_monitor: VoterMonitor::start(cluster.placement().await),
            outstanding: steps.iter().flat_map(both).collect(),
            cluster,
            placement,
            load,
        };
        scenario.set(&SETTINGS).await;
        scenario
    }

    /// Changes settings of the cluster.
    pub(super) async fn set(&self, settings: &[(&str, &str)]) {
        change_settings(&self.placement, settings).await;
    }

    /// Returns the next leader that is still to be killed at `step`, if any.
    pub(super) fn next_victim(&self, step: Step) -> Option<Victim> {
        self.outstanding.iter().find(|(at, _)| *at == step).map(|(_, victim)| *victim)
    }

    /// Returns whether both victims have been killed at every step.
    pub(super) fn is_done(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Records that `victim` was killed at `step`. The kill itself is done by [`Self::kill`].
    pub(super) fn record_kill(&mut self, step: Step, victim: Victim) {
        println!("{:>5.1} s: {victim:?} killed at {step:?}", self.load.elapsed().as_secs_f64());
        self.outstanding.remove(&(step, victim));
    }

    /// Returns the region's state, retrying until placement responds.
    pub(super) async fn fetch_progress(&self, change: Change) -> ChangeProgress {
        eventually("placement reports the region's state", RECOVERY_TIMEOUT, || {
            ChangeProgress::fetch(&self.placement, change.region)
        })
        .await
    }

    /// Waits until the membership change reaches `step`. Returns `None` if it is already past it.
    pub(super) async fn await_step(&self, change: Change, step: Step) -> Option<ChangeProgress> {
        eventually(&format!("{} reaches {step:?}", change.region), CHANGE_TIMEOUT, || async {
            let current = ChangeProgress::fetch(&self.placement, change.region).await?;
            match (current.is_at(step, change.wanted), current.is_past(step, change.wanted)) {
                (true, _) => Ok(Some(current)),
                (false, true) => Ok(None),
                (false, false) => Err(format!("{current:?}")),
            }
        })
        .await
    }

    /// Polls for a short-lived step as fast as placement responds.
    pub(super) async fn await_brief_step(
        &self,
        change: Change,
        step: Step,
    ) -> Option<ChangeProgress> {
        let polling = async {
            loop {
                if let Ok(current) = ChangeProgress::fetch(&self.quick_client, change.region).await
                    && current.is_at(step, change.wanted)
                {
                    return current;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(BRIEF_STEP_TIMEOUT, polling).await.ok()
    }

    /// Kills the victim as soon as a long-lived step is observed. The kill is recorded only if the
    /// region is not past the step afterwards.
    pub(super) async fn kill_at_step(&mut self, change: Change, step: Step) {
        // Look up the leader first, to minimize the delay between observation and kill.
        let leader = self.cluster.placement_leader().await;
        let seen = self.await_step(change, step).await;
        let (Some(victim), Some(seen)) = (self.next_victim(step), seen) else { return };
        let killed = self.kill(victim, leader, &seen);
        let after = self.fetch_progress(change).await;
        if killed.is_some() && !after.is_past(step, change.wanted) {
            self.record_kill(step, victim);
        }
        self.restart(killed).await;
    }

    /// Kills placement's leader, or the store that leads the region.
    pub(super) fn kill(
        &mut self,
        victim: Victim,
        leader: usize,
        seen: &ChangeProgress,
    ) -> Option<Killed> {
        let killed = match victim {
            Victim::Placement => Killed::Placement(leader),
            Victim::Region => Killed::Store(self.index_of(seen.leader?)),
        };
        self.node(killed).kill();
        Some(killed)
    }

    /// Restarts the victim and waits for the workload to progress in all regions.
    pub(super) async fn restart(&mut self, killed: Option<Killed>) {
        if let Some(killed) = killed {
            let node = self.node(killed);
            node.start();
            node.wait_ready(CHANGE_TIMEOUT);
        }
        self.load.wait_for_progress(&all_prefixes(), 5, RECOVERY_TIMEOUT).await;
    }

    fn node(&mut self, killed: Killed) -> &mut TestProcess {
        match killed {
            Killed::Placement(at) => &mut self.cluster.placements[at],
            Killed::Store(at) => &mut self.cluster.stores[at],
        }
    }

    fn index_of(&self, store: StoreId) -> usize {
        self.stores.iter().position(|id| *id == store).expect("unknown store id")
    }

    /// Sends SIGSTOP to these stores.
    pub(super) fn pause(&self, stores: &[StoreId]) {
        stores.iter().for_each(|store| self.cluster.stores[self.index_of(*store)].pause());
    }

    pub(super) fn resume(&self, stores: &[StoreId]) {
        stores.iter().for_each(|store| self.cluster.stores[self.index_of(*store)].resume());
    }

    /// Pauses (*holds*) a joining member's progress towards promotion, or resumes it.
    pub(super) async fn hold(&self, change: Change, store: StoreId, held: bool) {
        hold(&self.placement, change.region, store, held).await;
    }

    /// Waits until these members, of which one must be held, are ready for promotion.
    pub(super) async fn wait_until_caught_up(&self, change: Change, stores: &[StoreId]) {
        eventually("the learners are ready", CHANGE_TIMEOUT, || async {
            let current = ChangeProgress::fetch(&self.placement, change.region).await?;
            let ready =
                |store: &StoreId| matches!(current.state(*store), Some("Ready" | "Pairing"));
            if stores.iter().all(ready) { Ok(()) } else { Err(format!("{current:?}")) }
        })
        .await;
    }

    /// Waits until no operator is running.
    pub(super) async fn await_idle(&self) {
        eventually("no operator is left", CHANGE_TIMEOUT, || async {
            let left = self.placement.operators(0, false).await;
            let left = left.map_err(|error| error.to_string())?;
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
    }

    /// Runs the final checks. Each `promoted` region must have exactly one promotion event.
    pub(super) async fn end(mut self, promoted: &[RegionId]) {
        assert!(self.outstanding.is_empty(), "these kills never happened: {:?}", self.outstanding);
        self.await_idle().await;
        self.cluster.wait_healthy().await;
        self.load.wait_for_progress(&all_prefixes(), 10, RECOVERY_TIMEOUT).await;
        let events = self.placement.events(wire::EventsRequest::default()).await;
        let (mut events, mut reported) = (events.unwrap(), Vec::new());
        while let Some(event) = events.message().await.unwrap() {
            reported.push(event);
        }
        for region in promoted {
            let is_of_region = |event: &&wire::Event| event.region_id == region.0;
            let count = |kind: &str| {
                reported.iter().filter(is_of_region).filter(|event| event.kind == kind).count()
            };
            assert_eq!(count("member-promoted"), 1, "{region}: {reported:#?}");
        }
        let seen = self.voter_monitor.stop().await;
        assert!(
            seen.even_voter_sets.is_empty(),
            "even numbers of voters: {:#?}",
            seen.even_voter_sets
        );
        assert!(seen.polls >= 100, "only {} polls of all regions", seen.polls);
        let load_report = self.load.stop().await;
        load_report.check(1_000);
        self.cluster.covering_regions().await;
    }
}
