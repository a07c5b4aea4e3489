//! Formats a recovery plan for the user.

use std::path::Path;

use quorate_proto::wire::recovery::{RecoveredRange, RecoveryPlan};
use quorate_proto::{RegionId, StoreId};
use serde_json::json;

use crate::bounds::{BoundFormat, DECODED_COLUMNS};
use crate::exit::CliResult;
use crate::output::{self, Format, Table, plural};

/// Prints one row for each range without a majority.
pub(super) fn print_ranges(plan: &RecoveryPlan, format: Format) -> CliResult {
    let mut table = Table::new(&[
        "region",
        "start",
        "end",
        "survivor",
        "term",
        "index",
        "leader index",
        "becomes",
        "at risk",
        DECODED_COLUMNS[0],
        DECODED_COLUMNS[1],
    ])
    .with_sentences(&["at risk"]);
    for range in &plan.ranges {
        let (keys, survivor) = (range.keys(), range.survivor.as_ref());
        let placement_region =
            range.known.as_ref().and_then(|it| Some(RegionId(it.region.as_ref()?.id)));
        let region = survivor.map(|survivor| survivor.region_id()).or(placement_region);
        // Show the leader's last known log index only if the surviving replica belongs to the same
        // region: log indexes of different regions are not comparable.
        let known =
            range.known.as_ref().filter(|known| placement_region == region && known.last_index > 0);
        let leader_index = known.map(|known| known.last_index);
        let [start, end] = match format {
            Format::Table => BoundFormat::default().texts(&keys),
            Format::Plain | Format::Json => [&keys.start, &keys.end].map(|it| output::escaped(it)),
        };
        let [decoded_start, decoded_end] = BoundFormat::default().cells(&keys, format);
        table.push(vec![
            json!(region.map(|region| region.to_string())),
            start,
            end,
            json!(survivor.map(|_| range.store().to_string())),
            json!(survivor.map(|survivor| survivor.last_term)),
            json!(survivor.map(|survivor| survivor.last_index)),
            json!(leader_index),
            json!(range.region_id().to_string()),
            json!(risk(range, leader_index.unwrap_or(0))),
            decoded_start,
            decoded_end,
        ]);
    }
    match format {
        Format::Table if table.is_empty() => Ok(()),
        Format::Table => output::emit(&table.without(&DECODED_COLUMNS).render(format)),
        Format::Plain | Format::Json => output::emit(&table.render(format)),
    }
}

/// Describes the writes that may be lost, and how many log entries the surviving replica lacks.
fn risk(range: &RecoveredRange, leader_index: u64) -> String {
    let Some(survivor) = &range.survivor else { return "ALL KEYS: no replica is left".to_owned() };
    let writes = match survivor.time_ms {
        0 => format!("writes after entry {}", survivor.last_index),
        time_ms => format!("writes after {}", output::utc_time(time_ms)),
    };
    match leader_index.saturating_sub(survivor.last_index) {
        _ if range.outdated => format!("{writes}; the survivor missed a split or a merge"),
        0 => writes,
        behind => format!("{writes}; behind by {behind} or more log entries"),
    }
}

/// Summarizes the plan and gives the command that applies it.
pub(super) fn advice(plan: &RecoveryPlan, file: &Path) -> String {
    if plan.orders.is_empty() {
        return "every region has a majority: there is nothing to recover, and no plan was written"
            .to_owned();
    }
    let mut message = match plan.ranges.len() {
        0 => "every region has a majority; replicas of obsolete regions remain to be removed"
            .to_owned(),
        count => format!("{} without a majority", plural(count as u64, "range")),
    };
    if !plan.lost.is_empty() {
        message += &format!(
            "; {} will be fenced permanently",
            join_ids(plan.lost.iter().copied().map(StoreId))
        );
    }
    let file = file.to_string_lossy();
    let file = output::shell_word(&file);
    message +=
        &format!("\nNothing has changed yet. To apply the plan:\n  quorate recover apply {file}");
    if lost_ranges(plan).next().is_some() {
        message += &format!(
            " --accept-empty {}",
            join_ids(lost_ranges(plan).map(RecoveredRange::region_id))
        );
    }
    message
}

/// Returns the ranges that have no surviving replica.
pub(super) fn lost_ranges(plan: &RecoveryPlan) -> impl Iterator<Item = &RecoveredRange> {
    plan.ranges.iter().filter(|range| range.survivor.is_none())
}

/// Joins ids with commas, as flags expect them.
pub(super) fn join_ids(ids: impl IntoIterator<Item = impl ToString>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(",")
}
