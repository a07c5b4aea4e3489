//! Impact demo: measures how membership changes affect writers. Compares the write p99 while voters
//! are added, removed or moved, or a store joins, with its usual value just before, under the same
//! load.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::placement::RegionInfo;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_proto::store_state;
use quorate_proto::wire::placement::{ChangeReplicaRequest, RemoveStoreRequest};
use quorate_proto::{Role, StoreId};

use super::demo_cluster::{ClusterShape, DemoCluster};
use super::spread::data_regions;
use super::{DemoArgs, DemoOutcome, Faults};
use crate::load::{CheckedLoad, WritePace, WriteTimeline};

/// Number of key ranges written. At [`PACE`], they add up to about 500 writes per second.
const KEY_RANGES: usize = 24;
const PACE: Duration = Duration::from_millis(50);
/// Number of replicas moved at once.
const MOVES: usize = 8;

/// Arguments of the impact demo.
#[derive(Clone, Debug, clap::Args)]
pub struct ImpactArgs {
    #[command(flatten)]
    pub(super) common: DemoArgs,
    /// Number of rounds of all changes
    #[arg(long, value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Seconds of baseline measurement before each change
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = quorate_commands::duration::seconds::<u16>(1..=3_600))]
    seconds: u16,
    /// Number of regions
    #[arg(long, value_name = "COUNT", default_value_t = 24,
          value_parser = clap::value_parser!(u16).range(3..=1_000))]
    regions: u16,
    /// Fail if a change raises the p99 by more than this factor
    #[arg(long, value_name = "RATIO", value_parser = parse_ratio)]
    max_ratio: Option<f64>,
}

fn parse_ratio(text: &str) -> Result<f64, &'static str> {
    let ratio = text.parse().ok().filter(|ratio: &f64| ratio.is_finite() && *ratio > 0.0);
    ratio.ok_or("expected a number above 0, such as 3")
}

/// The kind of change that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ImpactKind {
    Growth,
    Removal,
    Move,
    NewStore,
}

impl ImpactKind {
    const ALL: [Self; 4] = [Self::Growth, Self::Removal, Self::Move, Self::NewStore];

    const fn name(self) -> &'static str {
        match self {
            Self::Growth => "3→5 voters",
            Self::Removal => "5→3 voters",
            Self::Move => "replica moves",
            Self::NewStore => "store join",
        }
    }
}

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(args: &ImpactArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 5, store_settings: "" };
    let mut cluster = DemoCluster::start("impact", &args.common, &shape).await?;
    cluster.import_all().await?;
    cluster.split_into(args.regions.into()).await?;
    let load = cluster.paced_load(KEY_RANGES, WritePace::Every(PACE))?;
    let window = Duration::from_secs(args.seconds.into());
    let mut rounds = Rounds { cluster, load, window, ratios: Vec::new() };
    for round in 1..=args.rounds {
        for kind in ImpactKind::ALL {
            rounds.measure(round, kind).await?;
        }
    }
    let Rounds { mut cluster, load, ratios, .. } = rounds;
    cluster.screen.clear();
    let tally = load.stop(cluster.deadline).await?;

    let mut outcome = DemoOutcome::default();
    let wanted =
        args.max_ratio.map(|limit| format!(" (wanted: at most {limit})")).unwrap_or_default();
    outcome.add_measurement(format!(
        "p99 of writes during each change relative to before, median of {}{wanted}",
        output::plural(args.rounds, "round")
    ));
    for kind in ImpactKind::ALL {
        let kind_ratios =
            ratios.iter().filter(|(measured, _)| *measured == kind).map(|(_, ratio)| *ratio);
        let median = median(kind_ratios.collect());
        outcome.add_measurement(format!("{} × {median:.2}", kind.name()));
        let message = format!("{}: p99 × {median:.2}", kind.name());
        outcome.check(args.max_ratio.is_none_or(|limit| median <= limit), message);
    }
    outcome.check_load(&tally, Faults::None);
    outcome.check_records(cluster.verify().await);
    Ok(outcome)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// Returns the median of the p99 of each second in a window. Unlike the p99 of the whole window, it
/// ignores the compactions that follow the previous change.
fn usual_p99(timeline: &WriteTimeline, from: Duration, window: Duration) -> Duration {
    let at = |second| from + Duration::from_secs(second);
    let p99 = |second| timeline.stats(at(second), at(second + 1)).p99.as_secs_f64();
    Duration::from_secs_f64(median((0..window.as_secs()).map(p99).collect()))
}

struct Rounds {
    cluster: DemoCluster,
    load: CheckedLoad,
    window: Duration,
    ratios: Vec<(ImpactKind, f64)>,
}

impl Rounds {
    /// Measures a baseline window, performs one change, and records how much it raised the p99.
    async fn measure(&mut self, round: u16, kind: ImpactKind) -> CliResult {
        self.cluster.wait_until_settled(Some(&self.load)).await?;
        let from = self.load.elapsed();
        while self.load.elapsed() < from + self.window {
            self.cluster.screen.set_rows(vec![self.load.progress_line()]);
            self.cluster.check_deadline("the baseline measurement before a change")?;
            self.cluster.pause().await;
        }
        let started_at = self.load.elapsed();
        let (mut added_store, mut quiet) = (None, Duration::ZERO);
        match kind {
            ImpactKind::Growth => self.set_replica_count(5).await?,
            ImpactKind::Removal => self.set_replica_count(3).await?,
            ImpactKind::Move => self.move_replicas().await?,
            ImpactKind::NewStore => {
                added_store = Some(self.cluster.add_store().await?);
                quiet = self.cluster.wait_until_settled(Some(&self.load)).await?;
            }
        }
        let ended = self.load.elapsed().saturating_sub(quiet).max(started_at);
        let (before, during) = self.load.with_timeline(|timeline| {
            (usual_p99(timeline, from, self.window), timeline.stats(started_at, ended))
        });
        let ratio = during.p99.as_secs_f64() / before.as_secs_f64().max(1e-6);
        self.ratios.push((kind, ratio));
        self.cluster.screen.println(&format!(
            "round {round}, {}: p99 {} before, {} during the change ({}): × {ratio:.2}",
            kind.name(),
            output::format_duration(before),
            output::format_duration(during.p99),
            output::format_duration(ended - started_at),
        ));
        match added_store {
            Some((name, id)) => self.remove_store(&name, id).await,
            None => Ok(()),
        }
    }

    /// Waits until `done` holds for the regions and no operator is running.
    async fn until(&mut self, what: &str, done: impl Fn(&[RegionInfo]) -> bool) -> CliResult {
        loop {
            let busy = self.cluster.placement.operators(0, false).await?;
            if busy.is_empty() && done(&self.cluster.regions().await?) {
                return Ok(());
            }
            let row = format!("{what}: {} running", output::plural(busy.len() as u64, "operator"));
            self.cluster.screen.set_rows(vec![row, self.load.progress_line()]);
            self.cluster.check_deadline(what)?;
            self.cluster.pause().await;
        }
    }

    async fn set_replica_count(&mut self, count: usize) -> CliResult {
        self.cluster.change_settings(&[("replicas", &count.to_string())]).await?;
        let what = format!("every region has {count} voters");
        let has_target_voters = |regions: &[RegionInfo]| {
            data_regions(regions).all(|r| r.region.voters() == (count, count))
        };
        self.until(&what, has_target_voters).await
    }

    /// For several evenly spaced regions, moves one follower to a store that has no replica yet.
    async fn move_replicas(&mut self) -> CliResult {
        let stores = self.cluster.store_ids().await?;
        let regions = self.cluster.regions().await?;
        let all: Vec<&RegionInfo> = data_regions(&regions).collect();
        let step = (all.len() / MOVES).max(1);
        let mut requests = Vec::new();
        for (number, info) in all.iter().step_by(step).take(MOVES).enumerate() {
            let Some((from, to)) = pick_move(info, &stores, number) else { continue };
            let request = ChangeReplicaRequest {
                region_id: info.region.id.get(),
                add_store_id: to.get(),
                remove_store_id: from.get(),
                analytics: false,
            };
            requests.push(self.cluster.placement.change_replica(request));
        }
        let mut moves = Vec::new();
        for result in futures::future::join_all(requests).await {
            match result {
                // The schedulers react to the first moves, and may take a region of a later one.
                Err(Error::Refused { reason, .. }) => {
                    self.cluster.screen.println(&format!("a move is left out: {reason}"));
                }
                result => moves.push(result?),
            }
        }
        if moves.is_empty() {
            return Err(CliFailure::error("placement accepted no move"));
        }
        let what = format!("{} have moved", output::plural(moves.len() as u64, "replica"));
        // The schedulers may move replicas back, so only the operators show that these have moved.
        self.until(&what, |_| true).await?;
        let ended = self.cluster.placement.operators(0, true).await?;
        match ended
            .iter()
            .find(|it| moves.contains(&it.id) && !["", "done"].contains(&it.ended.as_str()))
        {
            Some(it) => {
                Err(CliFailure::error(format!("the move of r{}: {}", it.region_id, it.ended)))
            }
            None => Ok(()),
        }
    }

    /// Removes the added store, so that every round starts from the same state.
    async fn remove_store(&mut self, name: &str, id: StoreId) -> CliResult {
        let request = RemoveStoreRequest { store_id: id.get(), ..RemoveStoreRequest::default() };
        self.cluster.placement.remove_store(request).await?;
        loop {
            let status = self.cluster.status().await?;
            let left = status.stores.iter().any(|entry| {
                entry.state == store_state::LEFT
                    && entry.store.as_ref().is_some_and(|s| s.id == id.get())
            });
            if left {
                return self.cluster.local.forget_removed(self.cluster.deadline).await;
            }
            self.cluster
                .screen
                .set_rows(vec![format!("removing store {name}"), self.load.progress_line()]);
            self.cluster.check_deadline(&format!("{name} has left"))?;
            self.cluster.pause().await;
        }
    }
}

/// Picks a follower's store and a store without a replica of the region. `number` varies the
/// choice.
fn pick_move(info: &RegionInfo, stores: &[StoreId], number: usize) -> Option<(StoreId, StoreId)> {
    let leader = info.leader.map(|leader| leader.store);
    let peers = info.region.peers.iter();
    let followers = peers.filter(|peer| peer.role == Role::Voter && Some(peer.store) != leader);
    let from: Vec<StoreId> = followers.map(|peer| peer.store).collect();
    let free = stores.iter().copied().filter(|store| info.region.peer_on(*store).is_none());
    let to: Vec<StoreId> = free.collect();
    let pick = |candidates: &[StoreId]| candidates.get(number % candidates.len().max(1)).copied();
    Some((pick(&from)?, pick(&to)?))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId};

    use super::*;

    #[test]
    fn median_is_computed() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(Vec::new()), 0.0);
    }

    #[test]
    fn a_disturbed_second_does_not_raise_the_baseline() {
        let mut timeline = WriteTimeline::new(1);
        for at in (1..3_000).step_by(2) {
            let took = Duration::from_micros(if at < 200 { 50_000 } else { 2_000 });
            timeline.record(0, Duration::from_millis(at), took);
        }
        let baseline = usual_p99(&timeline, Duration::ZERO, Duration::from_secs(3));
        assert_eq!(baseline, Duration::from_millis(2));
    }

    #[test]
    fn a_follower_moves_to_a_store_without_a_replica() {
        let peer = |store| Peer { id: PeerId(store), store: StoreId(store), role: Role::Voter };
        let region = Region {
            id: RegionId(7),
            range: KeyRange::new(Bytes::new(), Bytes::new()),
            epoch: Epoch { conf_ver: 1, version: 1 },
            peers: vec![peer(1), peer(2), peer(3)],
        };
        let info = RegionInfo { region, leader: Some(peer(1)) };
        let stores: Vec<StoreId> = (1..=5).map(StoreId).collect();
        assert_eq!(pick_move(&info, &stores, 0), Some((StoreId(2), StoreId(4))));
        assert_eq!(pick_move(&info, &stores, 1), Some((StoreId(3), StoreId(5))));
        assert_eq!(pick_move(&info, &stores[..3], 0), None);
    }
}
