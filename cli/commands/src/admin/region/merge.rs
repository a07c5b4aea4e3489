//! `quorate region merge`: merges a region into its neighbour and shows the progress.

use std::time::{Duration, Instant};

use quorate_client::{Error, PlacementClient};
use quorate_proto::RegionId;
use quorate_proto::wire::placement::OperatorStatus;
use serde_json::json;

use super::super::operator;
use super::AdminArgs;
use crate::exit::{CliFailure, CliResult};
use crate::output::{self, Format};

/// Interval for polling the operator.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `quorate region merge`.
#[derive(Clone, Debug, clap::Args)]
pub struct MergeArgs {
    /// The source region: 17 or r17
    #[arg(value_parser = super::region_id)]
    source: RegionId,
    /// The neighbour to merge into [default: the most suitable one]
    #[arg(long, value_name = "REGION", value_parser = super::region_id)]
    into: Option<RegionId>,
    /// Do not wait for the merge to finish
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,
    /// Cancel this region's running merge; a region blocked by the merge resumes serving
    #[arg(long, conflicts_with = "into")]
    cancel: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond or rejects the request, or the merge fails.
pub(super) async fn merge(args: MergeArgs) -> CliResult {
    let MergeArgs { source, into, no_wait, cancel, common } = args;
    let end = common.connection.end();
    let placement = common.connection.placement_client().await?;
    if cancel {
        return cancel_merge(&placement, source).await;
    }
    let (id, target) = placement.merge_region(source, into).await?;
    let format = common.output_args.format();
    if no_wait {
        return operator::report_accepted(id, &format!("merging {source} into {target}"), format);
    }
    output::note(&format!("merging {source} into {target} (operator {id})"));
    let placement = placement.until(None);
    let unknown = |failure: CliFailure| failure.after("the merge has started and may complete");
    // Without --timeout, wait for as long as placement lets the operator run.
    let left = end.map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()));
    let followed = tokio::time::timeout(left, follow(&placement, id, source)).await;
    let seconds = common.connection.timeout().as_secs_f64();
    let late = format!("it did not end within --timeout {seconds}; see `quorate operator list`");
    let final_status = followed.unwrap_or(Err(CliFailure::error(late))).map_err(unknown)?;
    let merged = match &final_status {
        None => true,
        Some(status) => match status.kind.as_str() {
            "merge" => status.ended == "done",
            // The operator became a rollback. If the source is gone, the merge committed first.
            _ => {
                let found = placement.get_region_by_id(source).await;
                found.map_err(|error| unknown(error.into()))?.is_none()
            }
        },
    };
    if merged {
        return match format {
            Format::Json => output::emit_done(&format!(
                "{}\n",
                json!({ "operator": id, "source": source.to_string(), "target": target.to_string() })
            )),
            Format::Table | Format::Plain => {
                output::note(&format!("merged {source} into {target}"));
                output::emit_done(&format!("{target}\n"))
            }
        };
    }
    let why = final_status.map(|status| status.reason).unwrap_or_default();
    Err(CliFailure::error(format!(
        "failed to merge {source} into {target} ({why}); see `quorate region explain {source}`"
    )))
}

/// Prints each step once until the operator ends. Returns `None` if a new placement leader does not
/// know the operator and the source region no longer exists.
async fn follow(
    placement: &PlacementClient,
    id: u64,
    source: RegionId,
) -> CliResult<Option<OperatorStatus>> {
    let mut last_printed = String::new();
    loop {
        let status = match placement.operators(id, true).await {
            Ok(operators) => operators.into_iter().find(|operator| operator.id == id),
            Err(Error::Refused { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        let Some(status) = status else {
            return match placement.get_region_by_id(source).await? {
                None => Ok(None),
                Some(_) => Err(CliFailure::error(format!(
                    "operator {id} has ended, but placement's new leader does not know its outcome; see \
                     `quorate region explain {source}`"
                ))),
            };
        };
        if !status.ended.is_empty() {
            return Ok(Some(status));
        }
        let current_step = step(&status);
        // A failed merge is rolled back under the same id.
        if current_step != last_printed && status.kind == "merge" {
            output::note(&current_step);
            last_printed = current_step;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn step(status: &OperatorStatus) -> String {
    let number = status.done as usize;
    let waits = match status.waits_for.is_empty() {
        true => String::new(),
        false => format!(" (waiting: {})", status.waits_for),
    };
    match status.steps.get(number) {
        Some(step) => format!("step {} of {}: {step}{waits}", number + 1, status.steps.len()),
        None => format!("all {} steps are done{waits}", status.steps.len()),
    }
}

async fn cancel_merge(placement: &PlacementClient, source: RegionId) -> CliResult {
    let operators = placement.operators(0, false).await?;
    let merge = operators
        .iter()
        .find(|operator| operator.region_id == source.get() && operator.kind == "merge");
    let Some(merge) = merge else {
        return Err(CliFailure::error(format!(
            "no merge of {source} is running: see `quorate operator list`"
        )));
    };
    placement.cancel_operator(merge.id).await?;
    output::note(&format!("the merge of {source} is cancelled, unless it has already committed"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_shows_what_it_waits_for() {
        let mut status = OperatorStatus {
            steps: vec!["r7 stops".to_owned(), "every replica of r7 has its log".to_owned()],
            done: 1,
            ..OperatorStatus::default()
        };
        assert_eq!(step(&status), "step 2 of 2: every replica of r7 has its log");
        status.waits_for = "s3".to_owned();
        assert_eq!(step(&status), "step 2 of 2: every replica of r7 has its log (waiting: s3)");
    }
}
