//! `quorate region check`: compares the checksums of replicas at one log index.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use quorate_backup::stall::MARGIN;
use quorate_client::PlacementClient;
use quorate_consensus::consistency::{CheckHistory, ConsistencyVerdict, differing_parts, judge};
use quorate_placement::core::driver::applied::GROUP as PLACEMENT_GROUP;
use quorate_proto::identity::Recipient;
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::consistency::consistency_client::ConsistencyClient;
use quorate_proto::wire::consistency::{CheckReport, CheckRequest, CheckedReplica};
use quorate_proto::{RegionId, StoreId};
use serde_json::{Value, json};

use super::AdminArgs;
use super::keys::{KindFlags, note_other_kinds};
use crate::admin::common::emit_named;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::Table;

/// Maximum number of concurrent checks. A store accepts up to eight.
const MAX_CONCURRENT_CHECKS: usize = 4;
/// Pause before a check that could not start is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Arguments of `quorate region check`.
#[derive(Clone, Debug, clap::Args)]
pub struct RegionCheckArgs {
    /// A region (17 or r17), `placement` for placement's own state, or `all` for everything
    ///
    /// A check may take up to 10 minutes. --timeout limits the wait for the next result.
    #[arg(value_name = "REGION", required_unless_present = "key", value_parser = scope)]
    scope: Option<CheckScope>,
    /// Check the region that holds this key
    #[arg(long, conflicts_with = "scope")]
    key: Option<String>,
    #[command(flatten)]
    kind: KindFlags,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Clone, Copy, Debug)]
enum CheckScope {
    Region(RegionId),
    Placement,
    All,
}

fn scope(text: &str) -> Result<CheckScope, String> {
    match text {
        "all" => Ok(CheckScope::All),
        "placement" => Ok(CheckScope::Placement),
        id => super::region_id(id)
            .map(CheckScope::Region)
            .map_err(|error| format!("{error}; or write `all` or `placement`")),
    }
}

/// The outcome of checking one Raft group.
enum CheckOutcome {
    Report(CheckReport),
    /// No leader could run the check, for this reason.
    Unavailable(String),
    /// The region no longer exists.
    Merged,
}

/// Runs the command.
///
/// # Errors
/// Exit code 2 if replicas differ or some have no checksum, 3 if a group could not be checked at
/// all.
pub(super) async fn check(
    RegionCheckArgs { scope, key, kind: flags, common }: RegionCheckArgs,
) -> CliResult {
    let placement = common.connection.placement_client().await?;
    let groups = match scope {
        Some(CheckScope::All) => {
            let regions = placement.scan_regions(Bytes::new(), Bytes::new(), usize::MAX).await?;
            regions.iter().map(|info| info.region.id).chain([PLACEMENT_GROUP]).collect()
        }
        Some(CheckScope::Placement) => vec![PLACEMENT_GROUP],
        Some(CheckScope::Region(id)) => {
            vec![super::find(&placement, id).await?.region.id]
        }
        None => {
            let kind = flags.resolve(&placement).await?;
            let (info, key) = super::locate(&placement, kind, &key.unwrap_or_default()).await?;
            note_other_kinds(&placement, &flags, kind.unwrap_or(KeyKind::Raw), &[key]).await;
            vec![info.region.id]
        }
    };
    let outcomes = check_groups(&placement, &groups, &common.connection).await?;

    let columns =
        ["region", "verdict", "index", "entries", "bytes", "checked", "divergent", "note"];
    let mut table = Table::new(&columns).with_sentences(&["note"]);
    let (mut degraded, mut unavailable) = (0, 0);
    for (group, result) in groups.iter().zip(&outcomes) {
        let name = json!(CheckHistory::group_name(*group));
        let unchecked = |verdict: &str, note: &str| {
            let (none, empty) = (|| Value::Null, || json!([]));
            vec![
                name.clone(),
                json!(verdict),
                none(),
                none(),
                none(),
                empty(),
                empty(),
                json!(note),
            ]
        };
        table.push(match result {
            CheckOutcome::Report(report) => {
                degraded += usize::from(judge(report) != ConsistencyVerdict::Consistent);
                row(report)
            }
            CheckOutcome::Unavailable(reason) => {
                unavailable += 1;
                unchecked("unavailable", reason)
            }
            CheckOutcome::Merged => {
                unchecked("merged", "it was merged into a neighbour during the check")
            }
        });
    }
    let format = common.output_args.format();
    emit_named(&placement, format, table).await?;
    let total = groups.len();
    match (unavailable, degraded) {
        (0, 0) => Ok(()),
        (0, _) => {
            let message =
                format!("{degraded} of {total} checks found differences or were incomplete");
            Err(CliFailure::new(Code::Degraded, message))
        }
        _ => Err(CliFailure::unavailable(format!(
            "{unavailable} of {total} checks could not run or did not finish; see `quorate status`"
        ))),
    }
}

/// Checks all groups. Gives up if a given `--timeout` passes without a report.
async fn check_groups(
    placement: &PlacementClient,
    groups: &[RegionId],
    connection: &ConnectArgs,
) -> CliResult<Vec<CheckOutcome>> {
    let mut end = connection.given_timeout().map(|_| placement.deadline());
    let (placement, timeout) = (&placement.until(None), connection.timeout());
    let checks = groups
        .iter()
        .copied()
        .map(|group| async move { (group, check_group(placement, group, timeout).await) });
    let mut checks = futures::stream::iter(checks).buffer_unordered(MAX_CONCURRENT_CHECKS);
    let mut outcomes = BTreeMap::new();
    loop {
        let left = end.map_or(Duration::MAX, |end| (end + MARGIN).duration_since(Instant::now()));
        let Ok(Some((group, outcome))) = tokio::time::timeout(left, checks.next()).await else {
            break;
        };
        if let Ok(CheckOutcome::Report(_)) = outcome {
            end = connection.end();
        }
        outcomes.insert(group, outcome?);
    }
    let late = || {
        CheckOutcome::Unavailable(format!(
            "no result within {timeout:?}; a started check may still finish"
        ))
    };
    Ok(groups.iter().map(|group| outcomes.remove(group).unwrap_or_else(late)).collect())
}

/// Requests a check from the group's leader. Retries for up to `timeout` if it cannot start.
async fn check_group(
    placement: &PlacementClient,
    group: RegionId,
    timeout: Duration,
) -> CliResult<CheckOutcome> {
    let started = Instant::now();
    loop {
        let address = if group == PLACEMENT_GROUP {
            let members = placement.status().await?.members;
            members.into_iter().find(|member| member.leader).map(|member| member.address)
        } else {
            let Some(info) = placement.get_region_by_id(group).await? else {
                return Ok(CheckOutcome::Merged);
            };
            match info.leader {
                Some(leader) => Some(placement.get_store(leader.store).await?.address),
                None => None,
            }
        };
        let call = async {
            let address = address.ok_or_else(|| tonic::Status::unavailable("no known leader"))?;
            // Any other process of this cluster responds that it does not lead the group.
            let recipient =
                Recipient { cluster_id: placement.cluster_id(), is_member: group.0 == 0, id: 0 };
            let link =
                placement.link_to_recipient(&address, Some(recipient)).await.map_err(|why| {
                    tonic::Status::unavailable(format!("cannot reach {address}: {why}"))
                })?;
            ConsistencyClient::new(link).check(CheckRequest { region_id: group.0 }).await
        };
        let status = match call.await {
            Ok(report) => return Ok(CheckOutcome::Report(report.into_inner())),
            Err(status) => status,
        };
        match status.code() {
            tonic::Code::FailedPrecondition
            | tonic::Code::PermissionDenied
            | tonic::Code::Unauthenticated => return Err(CliFailure::error(status.message())),
            _ if started.elapsed() + RETRY_DELAY >= timeout => {
                return Ok(CheckOutcome::Unavailable(status.message().to_owned()));
            }
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

fn row(report: &CheckReport) -> Vec<Value> {
    let (group, verdict) = (RegionId(report.region_id), judge(report));
    let name = |replica: &CheckedReplica| match group {
        PLACEMENT_GROUP => format!("placement/{}", replica.node_id),
        _ => StoreId(replica.node_id).to_string(),
    };
    let checksums = || report.replicas.iter().filter_map(|it| Some((name(it), it.checksum?)));
    let (mut shown, mut divergent, mut notes) = (checksums().next().map(|it| it.1), vec![], vec![]);
    match &verdict {
        ConsistencyVerdict::Consistent | ConsistencyVerdict::Incomplete => {}
        ConsistencyVerdict::Divergent { majority, .. } => {
            shown = Some(*majority);
            let consequence = if group == PLACEMENT_GROUP { "stops" } else { "is rebuilt" };
            for (name, sum) in checksums().filter(|(_, sum)| sum != majority) {
                notes.push(format!(
                    "{name} differs ({}) and {consequence}",
                    differing_parts(&sum, majority)
                ));
                divergent.push(name);
            }
        }
        ConsistencyVerdict::Unresolved => {
            notes.push(match report.is_disputed {
                true => "no replica is known to be right, so nothing is rebuilt".to_owned(),
                false => "no checksum has a majority, so nothing is rebuilt".to_owned(),
            });
            notes.extend(checksums().map(|(name, sum)| {
                let all = sum.raw ^ sum.transactional ^ sum.journal ^ sum.metadata;
                format!("{name} has checksum {all:016x} over {} entries", sum.entries)
            }));
        }
    }
    let missing = report.replicas.iter().filter(|it| it.checksum.is_none());
    notes.extend(missing.map(|it| format!("{} has no checksum: {}", name(it), it.error)));
    vec![
        json!(CheckHistory::group_name(group)),
        json!(verdict.name()),
        json!(shown.map(|sum| sum.index)),
        json!(shown.map(|sum| sum.entries)),
        json!(shown.map(|sum| sum.bytes)),
        json!(checksums().map(|(name, _)| name).collect::<Vec<_>>()),
        json!(divergent),
        json!(notes.join("; ")),
    ]
}
