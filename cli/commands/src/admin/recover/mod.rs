//! `quorate recover`: unsafe recovery after the loss of a quorum.
//!
//! `quorate_placement::core` computes the plan. This module *surveys* the stores (asks each for the
//! state of its replicas), prints the plan, and sends each store its part of the plan.

mod file;
mod owner;
mod placement;
mod replaced;
mod show;
mod stores;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_client::PlacementClient;
use quorate_placement::core::driver::recovery::{self, IDS_PER_RANGE, RecoveryRefusal};
use quorate_proto::wire::recovery::{FenceRequest, RecoveryPlan};
use quorate_proto::{RegionId, StoreId};

use self::replaced::{Replacements, peer_stores};
use self::stores::SurveyedStores;
pub(super) use self::stores::responds;
use super::common::AdminArgs;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::health::roll_call::roll_call;
use crate::id::region_id;
use crate::names::Names;
use crate::output::{self, plural};
use crate::stream_gaps::warn_if_streaming;

/// Interval for polling a cluster that is still changing.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, clap::Subcommand)]
pub enum RecoverCommand {
    /// Report regions without a majority and the data at risk, and write a plan; changes nothing
    Plan {
        /// File to write the plan to
        #[arg(default_value = "recovery.plan", value_hint = clap::ValueHint::FilePath)]
        file: PathBuf,
        /// All permanently lost nodes or stores, even if a new node now runs under the same name
        #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
        lost: Vec<String>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Apply a recovery plan; cannot be undone, but is safe to repeat
    Apply {
        /// The plan file
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: PathBuf,
        /// The plan's regions that are recreated empty; their keys are lost
        #[arg(long, value_name = "REGION,…", value_delimiter = ',', value_parser = region_id)]
        accept_empty: Vec<RegionId>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Rebuild placement from a former member's data directory or from the stores alone
    Placement(placement::RebuildArgs),
}

/// Runs the command.
///
/// # Errors
/// A process does not respond, or the cluster's state contradicts the arguments or the plan.
pub async fn recover(command: RecoverCommand) -> CliResult {
    match command {
        RecoverCommand::Plan { file, lost, admin } => {
            let placement = connect(&admin.connection).await?.until(None);
            let names = Names::fetch(&placement).await?;
            let lost = resolve_lost(&placement, &names, &lost, &admin.connection).await?;
            let plan = plan(&placement, &lost, &admin).await.map_err(|it| names.failure(it))?;
            if !plan.orders.is_empty() {
                file::write(&file, &plan)?;
            }
            show::print_ranges(&plan, admin.output_args.format())?;
            let stores = plan
                .lost
                .iter()
                .copied()
                .map(StoreId)
                .chain(plan.ranges.iter().map(|it| it.store()));
            if let Some(legend) = names.explain(stores.map(Into::into).collect()) {
                output::note(&legend);
            }
            output::note(&show::advice(&plan, &file));
            Ok(())
        }
        RecoverCommand::Apply { file, accept_empty, admin } => {
            let plan = file::read(&file)?;
            check_accepted(&plan, &accept_empty)?;
            apply(&plan, &admin).await?;
            show::print_ranges(&plan, admin.output_args.format())?;
            output::note(&format!(
                "{} recovered, with one voter each; placement adds replicas if there are enough \
                 stores: see `quorate status`",
                plural(plan.ranges.len() as u64, "range")
            ));
            Ok(())
        }
        RecoverCommand::Placement(args) => placement::rebuild(&args).await,
    }
}

/// If placement is unavailable for lack of a leader, replaces the error by who answers and what to do.
pub(super) async fn with_recovery_hint<T>(
    mut result: CliResult<T>,
    connection: &ConnectArgs,
) -> CliResult<T> {
    if let Err(failure) = &mut result
        && failure.code == Code::Unavailable
        && let (Ok(dialer), Ok(addresses)) = (connection.dialer(), connection.addresses())
        && let Some(answers) = roll_call(&dialer, &addresses).await
    {
        failure.message = answers;
    }
    result
}

/// Connects to placement. The error has a recovery hint if placement has no leader.
pub(super) async fn connect(connection: &ConnectArgs) -> CliResult<PlacementClient> {
    with_recovery_hint(connection.placement_client().await, connection).await
}

impl From<RecoveryRefusal> for CliFailure {
    fn from(refusal: RecoveryRefusal) -> Self {
        Self::error(refusal.to_string())
    }
}

async fn plan(
    placement: &PlacementClient,
    lost: &[u64],
    admin: &AdminArgs,
) -> CliResult<RecoveryPlan> {
    let deadline = Instant::now() + admin.connection.timeout();
    loop {
        let mut placement_view = placement.prepare_recovery(lost, 0).await?;
        let stores = SurveyedStores::survey_all(&placement_view, &admin.connection).await?;
        match recovery::plan(&placement_view, &stores.surveys) {
            Err(RecoveryRefusal::Unsettled(..)) if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            draft => {
                let ids = draft?.ranges.len() as u64 * IDS_PER_RANGE;
                placement_view.first_id = placement.prepare_recovery(lost, ids).await?.first_id;
                let plan = recovery::plan(&placement_view, &stores.surveys)?;
                if !plan.ranges.is_empty() {
                    warn_if_streaming(placement, "applying this plan ends").await;
                }
                return Ok(plan);
            }
        }
    }
}

/// Resolves `--lost`. A rebuilt placement knows the nodes that it has fenced only as stores.
async fn resolve_lost(
    placement: &PlacementClient,
    names: &Names,
    lost: &[String],
    connection: &ConnectArgs,
) -> CliResult<Vec<u64>> {
    let status = placement.status().await?;
    let left = status.stores.iter().filter(|it| it.state == quorate_proto::store_state::LEFT);
    let left = left.filter_map(|it| it.store.as_ref());
    let fenced = Names::of_stores(left.clone().map(|it| (StoreId(it.id), it.address.as_str())));

    let named: BTreeSet<StoreId> = lost.iter().flat_map(|it| names.stores_ever_at(it)).collect();
    let running = SurveyedStores::survey_running(&status, &named, connection).await?;
    let routes = placement.prepare_recovery(&[], 0).await?.routes;
    let replacements = Replacements {
        names,
        surveys: &running.surveys,
        peers: peer_stores(routes.iter().flat_map(|route| &route.region)),
        nameless: left.filter(|it| it.address.is_empty()).map(|it| StoreId(it.id)).collect(),
    };
    let mut stores = Vec::new();
    for name in lost {
        let resolved = names.lost_store(name, &fenced);
        match replacements.predecessors(name) {
            Ok(Some(earlier)) => stores.extend(earlier),
            Ok(None) => stores.push(resolved?),
            // An ambiguous name gets the same error as in every other command.
            Err(alive) => return Err(resolved.err().unwrap_or(alive)),
        }
    }
    Ok(stores.into_iter().map(StoreId::get).collect())
}

/// Checks that `accepted` names exactly the regions that the plan recreates empty, because none of
/// their replicas survived. Their ids are unique to this plan, so a confirmation for another plan
/// does not match.
fn check_accepted(plan: &RecoveryPlan, accepted: &[RegionId]) -> CliResult {
    let empty: BTreeSet<RegionId> =
        show::lost_ranges(plan).map(|range| range.region_id()).collect();
    if empty == accepted.iter().copied().collect() {
        return Ok(());
    }
    if empty.is_empty() {
        return Err(CliFailure::error("this plan creates no empty region: omit --accept-empty"));
    }
    let keys: Vec<String> = show::lost_ranges(plan).map(|range| range.keys().to_string()).collect();
    Err(CliFailure::error(format!(
        "no store has any data of {}: to accept the loss of these keys, pass --accept-empty {}",
        keys.join(", "),
        show::join_ids(empty)
    )))
}

async fn apply(plan: &RecoveryPlan, admin: &AdminArgs) -> CliResult {
    let placement = connect(&admin.connection).await?.until(None);
    let (cluster_id, found) = (plan.cluster_id, placement.cluster_id());
    if cluster_id != found {
        let message = format!("the plan is for cluster {cluster_id}, and this is cluster {found}");
        return Err(CliFailure::error(message));
    }
    let stores = survey_and_check(plan, &placement, admin).await?;
    warn_if_streaming(&placement, "this recovery ends").await;
    let fence = FenceRequest { cluster_id, lost: plan.lost.clone(), id_floor: 0 };
    placement.fence(&fence).await?;
    let finish = async {
        stores.fence(&fence).await?;
        recover_ranges(plan, &placement, admin).await
    };
    finish.await.map_err(|failure| failure.after("placement has fenced the lost stores"))
}

/// Carries out the plan's orders once the lost stores are fenced, and waits for the new regions.
async fn recover_ranges(
    plan: &RecoveryPlan,
    placement: &PlacementClient,
    admin: &AdminArgs,
) -> CliResult {
    // Check again: until it was fenced, a lost store could still reach the others.
    let stores = survey_and_check(plan, placement, admin).await?;
    for order in &plan.orders {
        stores.recover(order).await?;
        // Record the ranges in placement's event log after each store, not at the end. After an
        // interruption, a new plan omits the recovered ranges, so they would never be recorded.
        let is_recovered_by_order =
            |store: StoreId| store.0 == order.store_id && !order.create.is_empty();
        let ranges_to_announce: Vec<_> =
            plan.ranges.iter().filter(|it| is_recovered_by_order(it.store())).cloned().collect();
        placement.announce_recovery(&ranges_to_announce).await?;
    }

    let deadline = Instant::now() + admin.connection.timeout();
    for region in plan.ranges.iter().flat_map(|range| &range.region) {
        let version = region.region_epoch.unwrap_or_default().version;
        while placement.get_region(region.start_key.clone()).await?.region.epoch.version < version {
            if Instant::now() >= deadline {
                return Err(CliFailure::unavailable(format!(
                    "the plan was applied, but r{} has not reported to placement yet: see \
                     `quorate status`",
                    region.id
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Surveys the surviving stores and checks that their state still matches the plan.
async fn survey_and_check(
    plan: &RecoveryPlan,
    placement: &PlacementClient,
    admin: &AdminArgs,
) -> CliResult<SurveyedStores> {
    let placement_view = placement.prepare_recovery(&plan.lost, 0).await?;
    let stores = SurveyedStores::survey_all(&placement_view, &admin.connection).await?;
    recovery::check(plan, &placement_view, &stores.surveys)?;
    Ok(stores)
}
