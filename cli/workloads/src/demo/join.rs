//! Join demo: two stores join, and their learners are promoted in pairs, from three voters to five.
//! Then one store joins alone. Its learners are not promoted, because the number of voters must
//! stay odd. They become *standby learners*, which keep replicating until they are needed as
//! voters.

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
    cluster.import_all().await?;
    cluster.split_into(REGIONS).await?;
    let regions = cluster.regions().await?;
    let watched = data_regions(&regions).nth(REGIONS / 2).map(|info| info.region.id);
    let watched = watched.ok_or_else(|| CliFailure::error("there are no regions"))?;
    let load = cluster.start_load(KEY_RANGES)?;
    let mut observer = JoinObserver {
        watched,
        events: EventFollower::listen(&cluster.placement),
        even_voter_sets: Vec::new(),
    };

    cluster.change_settings(&[("replicas", "5")]).await?;
    cluster.screen.println(&format!("showing the membership events of {watched}"));
    let started_at = cluster.screen.elapsed();
    cluster.add_store().await?;
    cluster.add_store().await?;
    observer.wait_for_voters(&mut cluster, &load, 5, "every region has five voters").await?;
    let took = cluster.screen.elapsed() - started_at;
    cluster
        .screen
        .println(&format!("all regions have five voters after {}", output::format_duration(took)));

    cluster.change_settings(&[("replicas", "7")]).await?;
    let (name, lone_store) = cluster.add_store().await?;
    let standby = observer.wait_for_standby(&mut cluster, &load, lone_store.get()).await?;
    cluster.screen.clear();
    let tally = load.stop(cluster.deadline).await?;

    let mut outcome = DemoOutcome::default();
    let promoted = observer.events.promotions();
    let data_region_ids: BTreeSet<RegionId> =
        data_regions(&cluster.regions().await?).map(|info| info.region.id).collect();
    let pairs: BTreeSet<RegionId> = promoted
        .iter()
        .filter(|promotion| promotion.learners.len() == 2 && promotion.voters == 5)
        .map(|promotion| promotion.region)
        .collect();
    outcome.add_measurement(format!(
        "3→5 voters in {} regions after {}, promoted in pairs",
        data_region_ids.len(),
        output::format_duration(took)
    ));
    let unpaired: Vec<String> =
        data_region_ids.difference(&pairs).map(|region| region.to_string()).collect();
    outcome.check(unpaired.is_empty(), format!("not promoted as a pair: {}", unpaired.join(", ")));
    // Polling can miss a short-lived configuration, so also check those in the promotion events.
    let even_promotions = promoted.iter().filter(|promotion| promotion.voters % 2 == 0);
    observer.even_voter_sets.extend(
        even_promotions
            .map(|promotion| format!("{} had {} voters", promotion.region, promotion.voters)),
    );
    outcome.add_measurement(format!("{standby} lone learners on {name} stand by"));
    outcome.add_measurement(format!("{} even voter sets seen", observer.even_voter_sets.len()));
    outcome.check(observer.even_voter_sets.is_empty(), observer.even_voter_sets.join("; "));
    let regions = cluster.regions().await?;
    let grown = data_regions(&regions).all(|info| info.region.voters() == (5, 5));
    outcome.check(grown, "an unpaired learner was promoted, or a voter was removed");
    outcome.check_load(&tally, Faults::None);
    outcome.check_records(cluster.verify().await);
    Ok(outcome)
}

/// The observations made while members join.
struct JoinObserver {
    watched: RegionId,
    events: EventFollower,
    /// Descriptions of configurations with an even number of voters. In joint consensus, both the
    /// old and the new voter set count.
    even_voter_sets: Vec<String>,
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
                self.even_voter_sets
                    .push(format!("{} had {before}→{after} voters", info.region.id));
            }
            all.push((before, after));
        }
        Ok(all)
    }

    /// Waits until every region has `wanted` voters and has left joint consensus.
    async fn wait_for_voters(
        &mut self,
        cluster: &mut DemoCluster,
        load: &CheckedLoad,
        wanted: usize,
        what: &str,
    ) -> CliResult {
        loop {
            let all = self.poll(cluster).await?;
            let done = all.iter().filter(|voters| **voters == (wanted, wanted)).count();
            if done == all.len() && self.events.has_printed("member-promoted") {
                return Ok(());
            }
            let row = format!("{done} of {} regions have {wanted} voters", all.len());
            cluster.screen.set_rows(vec![row, load.progress_line()]);
            cluster.check_deadline(what)?;
            cluster.pause().await;
        }
    }

    /// Returns the id of the sentinel: the last region, which is kept empty.
    async fn sentinel(&self, cluster: &DemoCluster) -> CliResult<u64> {
        let regions = cluster.regions().await?;
        Ok(regions.last().map_or(0, |info| info.region.id.get()))
    }

    /// Waits until every region's learner on `store` is a standby learner. Returns their number.
    async fn wait_for_standby(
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
            let lone_learners = members.iter().filter(|member| {
                member.node_id == store && member.region_id != 0 && member.region_id != last
            });
            let standby_count =
                lone_learners.filter(|member| member.state == "StandbyLearner").count();
            if standby_count >= regions && self.events.has_printed("member-standby") {
                return Ok(standby_count);
            }
            let row = format!("{standby_count} of {regions} unpaired learners are on standby");
            cluster.screen.set_rows(vec![row, load.progress_line()]);
            cluster.check_deadline("every unpaired learner is on standby")?;
            cluster.pause().await;
        }
    }
}
