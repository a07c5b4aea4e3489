//! Join demo: two stores join, and their learners are promoted in pairs, from three voters to five.
//! Then one store joins alone. Its learners find no partner and become standby learners.

use std::collections::BTreeSet;

use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_proto::RegionId;
use quorate_proto::wire::placement::MembersRequest;

use super::demo_cluster::{ClusterShape, DemoCluster};
use super::event_follower::EventFollower;
use super::spread::data_regions;
use super::{DemoArgs, DemoOutcome, Faults};
use crate::load::CheckedLoad;

/// Number of regions.
const REGIONS: usize = 6;
/// Number of key ranges that the load writes to.
const KEY_RANGES: usize = 12;
/// The scheduler that would move replicas to the new stores during the demo.
const PAUSED: &str = "balance-region";

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 3, store_settings: "" };
    let mut cluster = DemoCluster::start("join", common, &shape).await?;
    cluster
        .change_settings(&[
            ("lifecycle.stable_ms", "1000"),
            ("lifecycle.pairing_ms", "15000"),
            ("store_limit.additions", "1000"),
        ])
        .await?;
    cluster.placement.set_scheduler(PAUSED, true).await?;
    cluster.screen.println(&format!("demo settings: {PAUSED} is paused"));
    cluster.import_all().await?;
    cluster.split_into(REGIONS).await?;
    let regions = cluster.regions().await?;
    let watched = data_regions(&regions).nth(REGIONS / 2).map(|info| info.region.id);
    let watched = watched.ok_or_else(|| CliFailure::error("there are no regions"))?;
    let load = cluster.load(KEY_RANGES)?;
    let mut observer = JoinObserver {
        watched,
        events: EventFollower::listen(&cluster.placement),
        even: Vec::new(),
    };

    cluster.change_settings(&[("replicas", "5")]).await?;
    cluster.screen.println(&format!("showing the membership events of {watched}"));
    let started_at = cluster.screen.elapsed();
    cluster.add_store().await?;
    cluster.add_store().await?;
    observer.until(&mut cluster, &load, 5, "every region has five voters").await?;
    let took = cluster.screen.elapsed() - started_at;
    cluster.screen.println(&format!("all regions have five voters after {}", output::time(took)));

    cluster.change_settings(&[("replicas", "7")]).await?;
    let (name, lone_store) = cluster.add_store().await?;
    let standby = observer.standby(&mut cluster, &load, lone_store.get()).await?;
    cluster.screen.clear();
    let tally = load.stop(cluster.deadline).await?;

    let mut outcome = DemoOutcome::default();
    let promoted = observer.events.promoted();
    let data_region_ids: BTreeSet<RegionId> =
        data_regions(&cluster.regions().await?).map(|info| info.region.id).collect();
    let pairs: BTreeSet<RegionId> = promoted
        .iter()
        .filter(|one| one.together == 2 && one.voters == 5)
        .map(|one| one.region)
        .collect();
    outcome.add_measurement(format!(
        "3→5 voters in {} regions after {}, promoted in pairs",
        REGIONS,
        output::time(took)
    ));
    let unpaired: Vec<String> =
        data_region_ids.difference(&pairs).map(|region| region.to_string()).collect();
    outcome.check(unpaired.is_empty(), format!("not promoted as a pair: {}", unpaired.join(", ")));
    // Each event reports a configuration that was applied.
    let even = promoted.iter().filter(|one| one.voters % 2 == 0);
    observer.even.extend(even.map(|one| format!("{} had {} voters", one.region, one.voters)));
    outcome.add_measurement(format!("{standby} lone learners on {name} stand by"));
    outcome.add_measurement(format!("{} even voter sets seen", observer.even.len()));
    outcome.check(observer.even.is_empty(), observer.even.join("; "));
    let regions = cluster.regions().await?;
    let grown = data_regions(&regions).all(|info| info.region.voters() == (5, 5));
    outcome.check(grown, "a lone learner was promoted, or a voter lost");
    outcome.load(&tally, Faults::None);
    outcome.records(cluster.verify().await);
    Ok(outcome)
}

/// The observations made while members join.
struct JoinObserver {
    watched: RegionId,
    events: EventFollower,
    /// Descriptions of configurations with an even number of voters. In joint consensus, both the
    /// old and the new voter set count.
    even: Vec<String>,
}

impl JoinObserver {
    /// Prints new events and records even voter sets. Returns each region's old and new voter
    /// counts.
    async fn poll(&mut self, cluster: &DemoCluster) -> CliResult<Vec<(usize, usize)>> {
        self.events.print_events(cluster, self.watched);
        let regions = cluster.regions().await?;
        let mut all = Vec::new();
        for info in data_regions(&regions) {
            let (before, after) = info.region.voters();
            if before % 2 == 0 || after % 2 == 0 {
                self.even.push(format!("{} had {before}→{after} voters", info.region.id));
            }
            all.push((before, after));
        }
        Ok(all)
    }

    /// Waits until every region has `wanted` voters and has left joint consensus.
    async fn until(
        &mut self,
        cluster: &mut DemoCluster,
        load: &CheckedLoad,
        wanted: usize,
        what: &str,
    ) -> CliResult {
        loop {
            let all = self.poll(cluster).await?;
            let done = all.iter().filter(|both| **both == (wanted, wanted)).count();
            if done == all.len() && self.events.has_printed("member-promoted") {
                return Ok(());
            }
            let row = format!("{done} of {} regions have {wanted} voters", all.len());
            cluster.screen.rows(vec![row, load.line()]);
            cluster.check_deadline(what)?;
            cluster.pause().await;
        }
    }

    /// Returns the id of the sentinel region, which holds no records.
    async fn sentinel(&self, cluster: &DemoCluster) -> CliResult<u64> {
        let regions = cluster.regions().await?;
        Ok(regions.last().map_or(0, |info| info.region.id.get()))
    }

    /// Waits until every region's learner on `store` is a standby learner. Returns their number.
    async fn standby(
        &mut self,
        cluster: &mut DemoCluster,
        load: &CheckedLoad,
        store: u64,
    ) -> CliResult<usize> {
        loop {
            let regions = self.poll(cluster).await?.len();
            let last = self.sentinel(cluster).await?;
            let request = MembersRequest { region_id: 0, placement: false };
            let members = cluster.placement.lifecycles(request).await?;
            let lone_learners = members
                .iter()
                .filter(|one| one.node_id == store && one.region_id != 0 && one.region_id != last);
            let standby_count = lone_learners.filter(|one| one.state == "StandbyLearner").count();
            if standby_count >= regions && self.events.has_printed("member-standby") {
                return Ok(standby_count);
            }
            let row = format!("{standby_count} of {regions} lone learners stand by");
            cluster.screen.rows(vec![row, load.line()]);
            cluster.check_deadline("lone learners stand by")?;
            cluster.pause().await;
        }
    }
}
