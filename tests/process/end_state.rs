//! The end-state oracle on real processes: stores join during an import, with all schedulers on.
//!
//! By default, regions are small and snapshots slow in proportion. `QUORATE_IMPORT_MIB=5120`
//! imports that much into stores with full-size regions and the default snapshot rate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, PlacementClient};
use quorate_proto::Role;
use quorate_test_support::{Cluster, ClusterShape, eventually};
use quorate_tests::end_state::{self, Condition, EndState, Region, Rule, Store, Verdict};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::task::JoinSet;

use crate::conditions::metric;
use crate::{retried, run_cli};

const VALUE_BYTES: u64 = 16_384;
const WRITERS: u64 = 16;
const RULES: &str = "placement.rules=3 voters where !tier; 1 learner where tier=analytics";
/// The zone of each store in the order of joining, and whether the store is for analytics.
const STORES: [(&str, bool); 7] = [
    ("a", false),
    ("a", false),
    ("b", false),
    ("a", true),
    ("c", false),
    ("b", false),
    ("b", true),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_during_joins_ends_in_a_good_state() {
    let size = std::env::var("QUORATE_IMPORT_MIB").ok();
    let (mib, quiet_seconds, flags): (u64, u64, &[&str]) = match size {
        Some(mib) => (mib.parse().expect("a number of MiB"), 60, &["--memory-mib=512"]),
        None => (8, 3, &["--split-region-bytes=1MiB", "--snapshot-receive-mib-per-sec=2"]),
    };
    let timeout = Duration::from_secs(120 + mib / 4);
    let tier = |is_for_analytics| if is_for_analytics { ",tier=analytics" } else { "" };
    let mut labels = STORES.iter().map(|it| format!("--labels=zone={}{}", it.0, tier(it.1)));
    let store_flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    let shape = ClusterShape { placements: 1, store_flags, ..ClusterShape::default() };
    let mut cluster = Cluster::start_with(shape, |process| {
        if process.name.starts_with("store") {
            process.replace_flag(&labels.next().unwrap());
        }
    })
    .await;
    cluster.quorate(&["settings", "set", RULES]).with_code(0);
    let (client, placement) = (cluster.client().await, cluster.placement().await);

    // A store joins after each fifth of the import, and may need a copy of all data so far.
    let (part_bytes, mut necessary_bytes) = ((mib << 20) / 5, 0);
    import(&client, 0, part_bytes).await;
    for (part, labels) in (1..).zip(labels) {
        cluster.join_store(&[flags, &[labels.as_str()]].concat());
        import(&client, part, part_bytes).await;
        necessary_bytes += (part + 1) * part_bytes;
    }

    let state = eventually("the oracle accepts the cluster", timeout, || async {
        wait_until_quiet(&placement, Duration::from_secs(quiet_seconds), timeout).await;
        let state = EndState { necessary_bytes, ..observe(&cluster, &placement).await };
        let violations = end_state::check(&state);
        if violations.is_empty() { Ok(state) } else { Err(format!("{violations:#?}")) }
    })
    .await;
    let (regions, copied_mib) = (state.regions.len(), state.copied_bytes >> 20);
    println!("{mib} MiB imported into {regions} regions; {copied_mib} MiB copied");
}

/// Writes incompressible values under random keys, so that all regions grow.
async fn import(client: &Client, part: u64, bytes: u64) {
    let mut writers = JoinSet::new();
    for seed in part * WRITERS..(part + 1) * WRITERS {
        let (client, mut rng) = (client.clone(), SmallRng::seed_from_u64(seed));
        writers.spawn(async move {
            for _ in 0..bytes.div_ceil(VALUE_BYTES * WRITERS) {
                let mut value = vec![0; VALUE_BYTES as usize];
                rng.fill_bytes(&mut value);
                let (key, value) = (format!("k{:016x}", rng.next_u64()), Bytes::from(value));
                let put = || client.put(key.clone(), value.clone());
                retried("a put is admitted", Duration::from_secs(120), put).await;
            }
        });
    }
    writers.join_all().await;
}

/// Waits until no operator has run for `quiet`.
async fn wait_until_quiet(placement: &PlacementClient, quiet: Duration, timeout: Duration) {
    let last_change = std::cell::Cell::new((None, Instant::now()));
    eventually("no operator runs", timeout, || async {
        let operators = placement.operators(0, true).await.unwrap();
        let newest = operators.iter().max_by_key(|operator| operator.id);
        let id = newest.map(|operator| operator.id);
        let running = operators.iter().find(|operator| operator.ended.is_empty());
        if id != last_change.get().0 || running.is_some() {
            last_change.set((id, Instant::now()));
        }
        if last_change.get().1.elapsed() >= quiet {
            Ok(())
        } else {
            Err(format!("{:?}", running.or(newest)))
        }
    })
    .await;
}

async fn observe(cluster: &Cluster, placement: &PlacementClient) -> EndState {
    let plan: BTreeMap<u64, _> = cluster.store_ids().iter().map(|id| id.0).zip(STORES).collect();
    let tier = |analytics| plan.iter().filter(move |it| it.1.1 == analytics).map(|it| *it.0);
    let status = placement.status().await.unwrap();
    let settled = run_cli(cluster, "status --wait-settled 5");
    let mut verdict = Verdict {
        is_healthy: run_cli(cluster, "status").code == 0,
        has_unsatisfiable_rule: status.conditions.iter().any(|it| it.kind == "rule-unsatisfiable"),
        unsettled: Vec::from_iter((settled.code != 0).then_some(settled.stderr)),
        ..Verdict::default()
    };
    let mut state = EndState::default();
    for entry in &status.stores {
        let (id, report) = (entry.store.as_ref().unwrap().id, entry.last.as_ref().unwrap());
        if entry.state != "Up" || status.conditions.iter().any(|it| it.process == format!("s{id}"))
        {
            verdict.blamed_stores.insert(id);
        }
        // The stores share one disk, so none has more room than another.
        let (zone, used_bytes) = (plan[&id].0.to_owned(), report.used_bytes);
        state
            .stores
            .insert(id, Store { zone, condition: Condition::Up, capacity_bytes: 0, used_bytes });
    }
    for info in cluster.covering_regions().await {
        let (id, peers) = (info.region.id, &info.region.peers);
        let explanation = placement.explain_region(id).await.unwrap();
        if explanation.state != "healthy" {
            verdict.unhealthy_regions.insert(id.0);
        }
        let with_role = |role| -> BTreeSet<u64> {
            peers.iter().filter(|peer| peer.role == role).map(|peer| peer.store.0).collect()
        };
        state.regions.push(Region {
            id: id.0,
            bytes: explanation.approximate_bytes,
            leader: info.leader.map(|peer| peer.store.0),
            voters: with_role(Role::Voter),
            learners: with_role(Role::Learner),
            rules: vec![Rule::voters(3, tier(false)), Rule::learners(1, tier(true))],
            is_sentinel: info.region.range.end.is_empty(),
            ..Region::default()
        });
    }
    let running = placement.operators(0, false).await.unwrap();
    let received = |store| metric(store, "quorate_raft_snapshot_bytes_received_total");
    EndState {
        late_operators: running.into_iter().map(|operator| operator.reason).collect(),
        copied_bytes: cluster.stores.iter().map(received).sum(),
        verdict: Some(verdict),
        ..state
    }
}
