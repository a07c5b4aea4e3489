//! The end of the split demo: the records are deleted, and the emptied regions merge.

use std::time::Duration;

use quorate_commands::exit::CliResult;
use quorate_commands::kv::KvKind;
use quorate_commands::{output, screen};
use quorate_proto::wire::placement::ListRegionsRequest;

use super::demo_cluster::DemoCluster;
use super::spread::{covers, data_regions};

/// Keys that one request or transaction deletes.
const BATCH: usize = 1_024;
/// The value of each shortened wait, in milliseconds.
const SHORT_WAIT_MS: &str = "2000";
/// The settings that delay a merge, each with what it waits for.
const MERGE_AGE: (&str, &str) = ("merge.min_age_ms", "a region may be merged");
const RETENTION: (&str, &str) = ("gc.retention_ms", "GC removes deleted versions");

/// Deletes every record. The load's few keys remain.
///
/// # Errors
/// A deletion fails, or the time limit passes.
pub(super) async fn delete_records(cluster: &mut DemoCluster) -> CliResult {
    let (all, mut done) = (cluster.records.keys.len() as u64, 0);
    for keys in cluster.records.keys.clone().chunks(BATCH) {
        match cluster.kind {
            KvKind::Raw => cluster.client.batch_delete(keys.to_vec()).await?,
            KvKind::Transactional => {
                let deletions = Vec::from_iter(keys.iter().map(|key| (key.clone(), None)));
                cluster.client.write_blind_within_deadline(&deletions).await?;
            }
        }
        done += keys.len() as u64;
        let row = format!("delete {} {done} of {all} records", screen::bar(done, all));
        cluster.screen.set_rows(vec![row]);
        cluster.check_deadline("the records are deleted")?;
    }
    cluster.screen.clear();
    cluster.screen.println(&format!("{all} records deleted"));
    Ok(())
}

/// Waits until only `wanted` regions are left, and returns how long that took.
///
/// # Errors
/// The time limit passes first.
pub(super) async fn wait_for_merges(
    cluster: &mut DemoCluster,
    wanted: usize,
) -> CliResult<Duration> {
    let started_at = cluster.screen.elapsed();
    shorten_waits(cluster).await?;
    let mut last = data_regions(&cluster.regions().await?).count();
    loop {
        let regions = cluster.regions().await?;
        let count = data_regions(&regions).count();
        let state = format!("{} with {}", output::plural(count, "region"), size(cluster).await?);
        if count < last {
            cluster.screen.println(&format!("merged: {state}"));
        }
        last = count;
        // A listing can lack a region whose report is on its way.
        if count <= wanted && covers(&regions) {
            cluster.screen.clear();
            return Ok(cluster.screen.elapsed() - started_at);
        }
        cluster.check_deadline(&format!("the emptied regions merge ({state})"))?;
        cluster.screen.set_rows(vec![state]);
        cluster.pause().await;
    }
}

/// Returns the number of records that still exist.
///
/// # Errors
/// The scan fails.
pub(super) async fn remaining_records(cluster: &DemoCluster) -> CliResult<usize> {
    let (client, limit) = (&cluster.client, cluster.records.keys.len());
    let pairs = match cluster.kind {
        KvKind::Raw => client.scan("", "", limit).await?,
        KvKind::Transactional => {
            client.snapshot(cluster.placement.timestamp().await?).scan("", "", limit).await?
        }
    };
    Ok(pairs.iter().filter(|(key, _)| cluster.records.keys.binary_search(key).is_ok()).count())
}

/// Shortens the waits before a merge, and prints each with the value that it had.
async fn shorten_waits(cluster: &DemoCluster) -> CliResult {
    let waits: &[(&str, &str)] = match cluster.kind {
        KvKind::Raw => &[MERGE_AGE],
        KvKind::Transactional => &[MERGE_AGE, RETENTION],
    };
    let duration = |ms: &str| {
        ms.parse().map_or(ms.to_owned(), |ms| output::format_duration(Duration::from_millis(ms)))
    };
    for setting in cluster.placement.settings().await? {
        if let Some((name, what)) = waits.iter().find(|(name, _)| *name == setting.name) {
            let (from, to) = (duration(&setting.value), duration(SHORT_WAIT_MS));
            let line = format!("shortened the wait until {what} from {from} to {to} ({name})");
            cluster.screen.println(&line);
        }
    }
    let changes = Vec::from_iter(waits.iter().map(|(name, _)| (*name, SHORT_WAIT_MS)));
    cluster.change_settings(&changes).await
}

/// Formats the total size of the regions, as placement knows it.
async fn size(cluster: &DemoCluster) -> CliResult<String> {
    let (mut request, mut bytes) =
        (ListRegionsRequest { limit: u32::MAX, ..Default::default() }, 0);
    loop {
        let page = cluster.placement.list_regions(request.clone()).await?;
        bytes += page.regions.iter().map(|region| region.approximate_bytes).sum::<u64>();
        request.offset += page.regions.len() as u32;
        if page.regions.is_empty() || u64::from(request.offset) >= page.total {
            return Ok(output::bytes(bytes));
        }
    }
}
