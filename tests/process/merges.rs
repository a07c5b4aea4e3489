//! Automatic and manual region merges, under load and while processes are killed.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_proto::RegionId;
use quorate_test_support::{Cluster, ClusterShape, CommandOutput, eventually, key_prefixes, until};

use crate::load::{LoadOptions, TestLoad};
use crate::membership::region_of;
use crate::{RECOVERY_TIMEOUT, all_prefixes, clients, running_load};

const RECORDS: usize = 12_000;
/// Every nth record is kept.
const KEEP_EVERY: usize = 40;
/// Timeout for all small regions to be merged.
const MERGE_TIMEOUT: Duration = Duration::from_secs(180);

fn key(number: usize) -> String {
    format!("record/{number:05}")
}

/// Returns the number of regions that hold records.
async fn record_regions(placement: &PlacementClient) -> Result<usize, String> {
    let (from, to) = (Bytes::from_static(b"record/"), Bytes::from_static(b"record0"));
    let regions = placement.scan_regions(from, to, 10_000).await;
    regions.map(|regions| regions.len()).map_err(|error| error.to_string())
}

/// Succeeds if no merge operator is running.
async fn no_merge_running(placement: &PlacementClient) -> Result<(), String> {
    let operators = placement.operators(0, false).await.map_err(|error| error.to_string())?;
    let merges = operators.iter().filter(|operator| operator.kind.contains("merge"));
    match merges.clone().count() {
        0 => Ok(()),
        _ => Err(format!("{:?}", merges.collect::<Vec<_>>())),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_regions_are_merged_automatically() {
    let shape = ClusterShape::default()
        // Neighbouring regions then belong to different workers, which apply in parallel.
        .store_flag("--raft-workers=3")
        .store_flag("--split-region-bytes=400000")
        .store_flag("--split-region-keys=1500")
        .store_flag("--split-check-interval-ms=100");
    let mut cluster = Cluster::start(shape).await;
    cluster.quorate(&["settings", "set", "merge.enabled=off"]).with_code(0);
    // Disable splits by load: the workload shares a region with the first records, and that region
    // must be merged too.
    cluster.quorate(&["settings", "set", "hot.split_load=0"]).with_code(0);
    cluster.split_and_spread_leaders().await;
    let placement = cluster.placement().await;
    let mut file = String::new();
    for number in 0..RECORDS {
        // 7919 is coprime to the count, so this is a permutation.
        let number = number * 7919 % RECORDS;
        writeln!(file, "{}\t{number}:{}", key(number), "v".repeat(40)).unwrap();
    }
    let path = cluster.home().join("records.tsv");
    std::fs::write(&path, file).unwrap();
    cluster.quorate(&["kv", "import", path.to_str().unwrap()]).with_code(0);
    let regions_before = eventually("the records are split", MERGE_TIMEOUT, || async {
        let regions = record_regions(&placement).await?;
        if regions >= 8 { Ok(regions) } else { Err(format!("{regions} regions")) }
    })
    .await;

    let all = all_prefixes();
    let load = TestLoad::start(&clients(&cluster).await, LoadOptions::default());
    let client = cluster.client().await;
    let keys_to_delete: Vec<Bytes> = (0..RECORDS)
        .filter(|number| number % KEEP_EVERY != 0)
        .map(|number| key(number).into())
        .collect();
    for page in keys_to_delete.chunks(500) {
        client.batch_delete(page.to_vec()).await.unwrap();
    }
    // Well below the split thresholds, even for a merged region of three times these limits.
    for set in ["merge.max_keys=400", "merge.max_bytes=100000", "merge.min_age_ms=2000"] {
        cluster.quorate(&["settings", "set", set]).with_code(0);
    }
    cluster.quorate(&["settings", "set", "merge.enabled=on"]).with_code(0);
    // Restarted processes recompute their region sizes, while merges begin.
    for number in 0..cluster.stores.len() {
        load.wait_for_progress(&all, 10, RECOVERY_TIMEOUT).await;
        cluster.stores[number].kill();
        load.wait_for_progress(&all, 10, RECOVERY_TIMEOUT).await;
        cluster.stores[number].start();
        cluster.wait_healthy().await;
        let leader = cluster.placement_leader().await;
        cluster.placements[leader].kill();
        load.wait_for_progress(&all, 10, RECOVERY_TIMEOUT).await;
        cluster.placements[leader].start();
        cluster.wait_healthy().await;
    }
    let regions_after = eventually("the regions are merged", MERGE_TIMEOUT, || async {
        let regions = record_regions(&placement).await?;
        if regions <= 2 { Ok(regions) } else { Err(format!("{regions} regions")) }
    })
    .await;
    eventually("no merge is running", MERGE_TIMEOUT, || no_merge_running(&placement)).await;
    println!("{regions_before} regions became {regions_after}");
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    load.stop().await.check(500);

    let mut found = BTreeMap::new();
    let mut start = Bytes::from_static(b"record/");
    loop {
        let page = client.scan(start.clone(), "record0", 1_000).await.unwrap();
        let Some((last, _)) = page.last() else { break };
        start = [last.as_ref(), &[0]].concat().into();
        found.extend(page);
    }
    let kept: BTreeMap<Bytes, Bytes> = (0..RECORDS)
        .step_by(KEEP_EVERY)
        .map(|number| (key(number).into(), format!("{number}:{}", "v".repeat(40)).into()))
        .collect();
    assert_eq!(found, kept);
    cluster.covering_regions().await;
    let status = cluster.wait_healthy().await;
    assert_eq!(status.stopped, 0, "regions are still frozen by a merge");
}

/// Requests a merge, retrying until placement considers the replicas of both regions healthy. A
/// process that was just killed may still be catching up.
#[track_caller]
pub(crate) fn merge(
    cluster: &Cluster,
    source: RegionId,
    into: RegionId,
    extra_flags: &[&str],
) -> CommandOutput {
    let (source, into) = (source.to_string(), into.to_string());
    let request =
        [&["region", "merge", &source, "--into", &into, "--timeout=60"], extra_flags].concat();
    until("the merge is accepted", RECOVERY_TIMEOUT, || {
        let output = cluster.quorate(&request);
        let is_refused = output.code == 1 && output.stderr.contains("merge_region refused");
        // A store that stalls during the merge makes it roll back.
        let is_rolled_back = output.code != 0 && output.stderr.contains(" is unreachable");
        let should_retry =
            is_rolled_back || (is_refused && output.stderr.contains("retry once it is healthy"));
        if should_retry { Err(output.stderr) } else { Ok(output.with_code(0)) }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_merges_survive_process_kills() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    // The merges gather the whole workload in one region, which must not be split again.
    cluster.quorate(&["settings", "set", "hot.split_load=0"]).with_code(0);
    cluster.split_and_spread_leaders().await;
    let all = all_prefixes();
    let load = running_load(&cluster).await;
    let placement = cluster.placement().await;
    let before = cluster.covering_regions().await.len();

    let sentinel = cluster.covering_regions().await.last().unwrap().region.id.to_string();
    let first = region_of(&placement, b'a').await.id.to_string();
    let refused = cluster.quorate(&["region", "merge", &sentinel]);
    refused.assert_fails(1, &["the cluster's last region, which is never merged"]);
    let refused = cluster.quorate(&["region", "merge", &first, "--into", &first]);
    refused.assert_fails(1, &["cannot be merged into itself"]);

    for (round, letter) in key_prefixes().skip(1).enumerate() {
        let source = region_of(&placement, letter).await.id;
        let into = region_of(&placement, letter - 1).await.id;
        match round % 4 {
            // The command waits for the merge.
            0 => {
                let merged = merge(&cluster, source, into, &[]);
                assert_eq!(merged.stdout.trim(), into.to_string());
            }
            kind => {
                merge(&cluster, source, into, &["--no-wait"]);
                match kind {
                    1 => {
                        let store = round % cluster.stores.len();
                        cluster.stores[store].kill();
                        load.wait_for_progress(&all, 5, RECOVERY_TIMEOUT).await;
                        cluster.stores[store].start();
                    }
                    2 => {
                        let leader = cluster.placement_leader().await;
                        cluster.placements[leader].kill();
                        load.wait_for_progress(&all, 5, RECOVERY_TIMEOUT).await;
                        cluster.placements[leader].start();
                    }
                    // The cancellation may come too late. The merge is atomic either way.
                    _ => {
                        cluster.quorate(&["region", "merge", &source.to_string(), "--cancel"]);
                    }
                }
                cluster.wait_healthy().await;
                eventually("the merge has ended", MERGE_TIMEOUT, || no_merge_running(&placement))
                    .await;
                // If the merge was rolled back, request it again. It must succeed in a healthy
                // cluster.
                eventually("the regions are merged", MERGE_TIMEOUT, || async {
                    if region_of(&placement, letter).await.id == into {
                        return Ok(());
                    }
                    let started = placement.merge_region(source, Some(into)).await;
                    Err(format!("{started:?}"))
                })
                .await;
            }
        }
        load.wait_for_progress(&all, 5, RECOVERY_TIMEOUT).await;
    }
    eventually("no merge is running", MERGE_TIMEOUT, || no_merge_running(&placement)).await;
    load.wait_for_progress(&all, 20, RECOVERY_TIMEOUT).await;
    load.stop().await.check(1_000);
    let after = cluster.covering_regions().await.len();
    assert_eq!(after, before - (key_prefixes().count() - 1));
    let events = cluster.quorate(&["events", "-o", "plain"]).with_code(0);
    assert!(events.stdout.contains("merged"), "{}", events.stdout);
    let status = cluster.wait_healthy().await;
    assert_eq!(status.stopped, 0, "regions are still frozen by a merge");
}
