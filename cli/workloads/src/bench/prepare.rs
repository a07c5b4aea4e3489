//! Prepares a run: splits regions, loads the keys, and waits for placement to settle.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_client::PlacementClient;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::health::settling::{Settlement, SettlementWatcher};
use quorate_commands::output;
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::placement::SplitRegionRequest;

use super::keys::{BenchKeys, KeyGenerator};
use super::target::{BenchTarget, System};

/// Split keys per request.
const SPLIT_KEYS: usize = 16;
/// Concurrent writes while loading.
const LOAD_CONCURRENCY: usize = 256;
/// Timeout for placement to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// TTL of the keys written for `--expiring`.
const TTL: Duration = Duration::from_secs(5);

/// Splits the benchmark's key space evenly into `regions` regions.
///
/// # Errors
/// Placement rejects the request or does not respond.
pub(super) async fn split(
    placement: &PlacementClient,
    system: System,
    keys: &BenchKeys,
    regions: u64,
) -> CliResult {
    let existing = placement.scan_regions(Bytes::new(), Bytes::new(), 0).await?;
    let starts: BTreeSet<Bytes> =
        existing.into_iter().map(|info| info.region.range.start).collect();
    let wanted: Vec<Bytes> = (1..regions)
        .map(|number| {
            let kind = match system {
                System::Quorate => KeyKind::Raw,
                System::Transactions | System::Snapshots => KeyKind::Transactional,
                System::Etcd | System::EtcdTransactions => KeyKind::Etcd,
            };
            kind.bound(&keys.boundary(number, regions))
        })
        .filter(|key| !starts.contains(key))
        .collect();
    for keys in wanted.chunks(SPLIT_KEYS) {
        let request = SplitRegionRequest { keys: keys.to_vec(), region_id: 0 };
        placement.split_region(request).await?;
    }
    output::note(&format!("{} regions split off", wanted.len()));
    Ok(())
}

/// Writes every key `versions` times, each followed by `expiring` extra keys with a TTL.
///
/// # Errors
/// A write failed.
pub(super) async fn load(
    targets: &[BenchTarget],
    generator: &KeyGenerator,
    versions: u32,
    expiring: u16,
) -> CliResult {
    let started_at = Instant::now();
    let mut generator = generator.fork(0);
    let mut writing = FuturesUnordered::new();
    let group = 1 + u64::from(expiring);
    let keys = generator.space().loaded * group;
    let writes = keys * u64::from(versions);
    for number in 0..writes {
        if writing.len() >= LOAD_CONCURRENCY {
            check_write(writing.next().await)?;
        }
        let at = usize::try_from(number).unwrap_or(0) % targets.len();
        let (mut target, value) = (targets[at].clone(), generator.value());
        let (number, index_in_group) = (number % keys / group, number % group);
        let key = if index_in_group == 0 {
            generator.space().key(number)
        } else {
            generator.space().extra_key(number, index_in_group)
        };
        writing.push(async move {
            match index_in_group {
                0 => target.put(key, value).await,
                _ => target.raw()?.put_with_ttl(key, value, TTL).await.map_err(|e| e.to_string()),
            }
        });
    }
    while let Some(done) = writing.next().await {
        check_write(Some(done))?;
    }
    let rate = writes as f64 / started_at.elapsed().as_secs_f64();
    let times = if versions == 1 { String::new() } else { format!(" {versions} times") };
    output::note(&format!("{keys} keys written{times}, {}/s", output::count(rate)));
    Ok(())
}

fn check_write(done: Option<Result<(), String>>) -> CliResult {
    done.transpose()
        .map(|_| ())
        .map_err(|message| CliFailure::error(format!("loading stopped: {message}")))
}

/// Waits until placement has nothing left to repair or balance.
///
/// # Errors
/// Placement has not settled within the timeout.
pub(super) async fn wait_until_settled(placement: &PlacementClient) -> CliResult {
    let watcher = SettlementWatcher::until(Instant::now() + SETTLE_TIMEOUT);
    if let Settlement::Unsettled(why) = watcher.wait(placement).await? {
        return Err(CliFailure::error(format!(
            "placement has not settled within {} s: {why}; `quorate status --wait-settled` waits longer",
            SETTLE_TIMEOUT.as_secs()
        )));
    }
    let reports = placement.status().await?.stores.into_iter().filter_map(|store| store.last);
    let leaders: Vec<u32> = reports.map(|report| report.leader_count).collect();
    output::note(&format!("leaders per store: {leaders:?}"));
    Ok(())
}
