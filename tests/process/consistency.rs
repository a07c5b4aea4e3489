//! Consistency checks on real processes. Replicas are made to diverge by editing a stopped
//! process's engine.

use prost::Message as _;
use quorate_engine::{Cf, Engine as _, RocksEngine, RocksOptions, WriteBatch};
use quorate_proto::memcomparable;
use quorate_proto::wire::consistency::CheckRequest;
use quorate_proto::wire::consistency::consistency_client::ConsistencyClient;
use quorate_proto::wire::placement_state::record::Kind;
use quorate_proto::wire::placement_state::{ChangedSettings, Record, Setting};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually, until};
use serde_json::{Value, json};

use crate::conditions::{TIMEOUT, await_event, metric};
use crate::membership::pause_balance;
use crate::run_cli;

const UNRESOLVED: &str = "quorate_consistency_unresolved";

/// Stops a process, puts or deletes one entry in its engine, and starts it again.
pub(crate) fn tamper(node: &mut TestProcess, cf: Cf, key: &[u8], value: Option<&[u8]>) {
    node.terminate();
    assert_eq!(node.wait_for_exit(TIMEOUT).code(), Some(0));
    alter(&node.data, cf, key, value);
    node.start();
    node.wait_ready(TIMEOUT);
}

/// Puts or deletes one entry in the engine of a stopped process.
pub(crate) fn alter(data: &std::path::Path, cf: Cf, key: &[u8], value: Option<&[u8]>) {
    let mut batch = WriteBatch::new();
    match value {
        Some(value) => batch.put(cf, key.to_vec(), value.to_vec()),
        None => batch.delete(cf, key.to_vec()),
    }
    let engine = RocksEngine::open(data, &RocksOptions::default()).unwrap();
    engine.write_synced(batch).unwrap();
}

/// Returns a valid record for placement's key `settings`, which no test cluster has.
pub(crate) fn other_settings() -> Vec<u8> {
    let settings = vec![Setting { name: "merge.at_once".to_owned(), value: "1".to_owned() }];
    Record { version: 2, kind: Some(Kind::Settings(ChangedSettings { settings })) }.encode_to_vec()
}

/// Repeats a check until `replicas` checksums were compared in every row. Returns exit code and
/// rows.
pub(crate) fn check(cluster: &Cluster, target: &str, replicas: usize) -> (i32, Vec<Value>) {
    until(&format!("{target} is checked"), TIMEOUT, || {
        let output = run_cli(cluster, &format!("region check {target} -o json"));
        let rows: Vec<Value> = serde_json::from_str(&output.stdout).map_err(|_| output.stderr)?;
        let members = cluster.placements.len();
        let expected = |row: &Value| if row["region"] == "placement" { members } else { replicas };
        let is_complete =
            rows.iter().all(|row| row["checked"].as_array().unwrap().len() == expected(row));
        if is_complete { Ok((output.code, rows)) } else { Err(output.stdout) }
    })
}

/// Returns the first row of a check, after comparing its exit code and verdict.
#[track_caller]
pub(crate) fn expect(cluster: &Cluster, target: &str, code: i32, verdict: &str) -> Value {
    let (found, rows) = check(cluster, target, 3);
    assert!(found == code && rows.iter().all(|row| row["verdict"] == verdict), "{found}: {rows:?}");
    rows[0].clone()
}

async fn cluster_with_data(placements: usize) -> Cluster {
    start_with_data(ClusterShape { placements, ..ClusterShape::default() }).await
}

pub(crate) async fn start_with_data(shape: ClusterShape) -> Cluster {
    let cluster = Cluster::start(shape).await;
    pause_balance(&cluster.placement().await).await;
    run_cli(&cluster, "region split g p").with_code(0);
    let client = cluster.client().await;
    let _watcher = client.watch("a".."z").await.unwrap();
    for key in ["a", "h", "q"] {
        crate::retried("a put", TIMEOUT, || client.put(key, "value")).await;
        let write = || async {
            let transaction = client.begin().await?;
            transaction.put(key, vec![7; 4_096])?;
            transaction.commit().await
        };
        crate::retried("a commit", TIMEOUT, write).await;
    }
    expect(&cluster, "all", 0, "consistent");
    cluster
}

/// Waits until every store reports `regions` regions in which no checksum has a majority. Followers
/// learn the verdict after the leader does.
fn await_unresolved(cluster: &Cluster, regions: u64) {
    until("all stores know the verdict", TIMEOUT, || {
        let counts: Vec<_> = cluster.stores.iter().map(|store| metric(store, UNRESOLVED)).collect();
        counts.iter().all(|count| *count == regions).then_some(()).ok_or(format!("{counts:?}"))
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_divergent_minority_is_found_in_every_kind_of_data() {
    let mut cluster = cluster_with_data(1).await;
    run_cli(&cluster, "region check").assert_fails(1, &["required"]);
    run_cli(&cluster, "region check r999999").assert_fails(1, &["there is no region r999999"]);
    let (ids, placement) = (cluster.store_ids(), cluster.placement().await);
    let stray = |key: &[u8]| [memcomparable::encode(key), b"strayed!".to_vec()].concat();
    for (victim, (key, cf, stored, value, part)) in [
        ("a", Cf::Data, b"a".to_vec(), None, "raw data"),
        ("h", Cf::Value, stray(b"h"), Some(&b"x"[..]), "transactional data"),
        ("q", Cf::Journal, stray(b"q"), Some(&b"x"[..]), "journal"),
    ]
    .into_iter()
    .enumerate()
    {
        tamper(&mut cluster.stores[victim], cf, &stored, value);
        let store = ids[victim];
        // The first replica to be tampered with is its region's leader.
        eventually("the tampered replica is the leader", TIMEOUT, || async {
            let info = placement.get_region(key).await.map_err(|error| error.to_string())?;
            if victim > 0 || info.leader.is_some_and(|leader| leader.store == store) {
                return Ok(());
            }
            Err(format!("{:?}", placement.transfer_leader(info.region.id, store).await))
        })
        .await;
        let row = expect(&cluster, &format!("--key {key}"), 2, "divergent");
        assert_eq!(row["divergent"], json!([store.to_string()]));
        assert!(row["note"].as_str().unwrap().contains(&format!("({part})")), "{row}");
        let region = format!("of {} ", row["region"].as_str().unwrap());
        await_event(&cluster, "replica-diverged", &[&format!("{store} "), &region, part]).await;
        // The event is recorded before the replica is taken out of service, so one more check can
        // find the same difference.
        until("the replica is rebuilt", TIMEOUT, || {
            match check(&cluster, &format!("--key {key}"), 3) {
                (0, _) => Ok(()),
                (_, rows) => Err(format!("{rows:?}")),
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn periodic_check_alerts_if_no_checksum_has_a_majority() {
    let mut cluster = cluster_with_data(1).await;
    tamper(&mut cluster.stores[0], Cf::Data, b"b", Some(b"one\0"));
    tamper(&mut cluster.stores[1], Cf::Data, b"b", Some(b"two\0"));
    run_cli(&cluster, "settings set consistency.interval_ms=2000").with_code(0);
    let events = await_event(&cluster, "replicas-differ", &["without a majority"]).await;
    assert!(events.iter().all(|event| event.kind != "replica-diverged"), "{events:?}");
    run_cli(&cluster, "settings set consistency.interval_ms=0").with_code(0);
    let region = expect(&cluster, "--key b", 2, "unresolved")["region"].clone();
    await_unresolved(&cluster, 1);
    until("the status names the region", TIMEOUT, || {
        let output = run_cli(&cluster, "status -o plain");
        let expected = format!("without a majority ({})", region.as_str().unwrap());
        if output.code == 2 && output.stdout.contains(&expected) {
            Ok(())
        } else {
            Err(output.stdout)
        }
    });

    // Overwriting the key makes the replicas equal again.
    let client = cluster.client().await;
    crate::retried("a put", TIMEOUT, || client.put("b", "three")).await;
    expect(&cluster, "--key b", 0, "consistent");
    await_unresolved(&cluster, 0);
    await_event(&cluster, "replicas-differ-ended", &["agrees again"]).await;

    cluster.stores[2].kill();
    let (code, rows) = check(&cluster, "--key b", 2);
    assert_eq!((code, &rows[0]["verdict"]), (2, &json!("incomplete")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_divergent_placement_member_stops_and_stays_stopped() {
    let mut cluster = cluster_with_data(3).await;
    tamper(&mut cluster.placements[1], Cf::Data, b"settings", Some(&other_settings()));
    let row = expect(&cluster, "placement", 2, "divergent");
    assert_eq!(row["divergent"], json!(["placement/2"]));
    let (member, advice) = (&mut cluster.placements[1], ["majority", "quorate member replace"]);
    member.assert_exits_with_error(TIMEOUT, &advice);
    member.start();
    member.assert_exits_with_error(TIMEOUT, &advice);
    await_event(&cluster, "replica-diverged", &["placement-2 "]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dispute_that_placement_missed_is_recorded_from_the_alert() {
    let mut cluster = cluster_with_data(1).await;
    tamper(&mut cluster.stores[0], Cf::Data, b"b", Some(b"one\0"));
    tamper(&mut cluster.stores[1], Cf::Data, b"b", Some(b"two\0"));
    cluster.wait_healthy().await;
    let region_id = cluster.placement().await.get_region("b").await.unwrap().region.id.0;
    cluster.placements[0].kill();
    eventually("the leader finds the difference", TIMEOUT, || async {
        let mut errors = String::new();
        for store in &cluster.stores {
            let url = format!("http://{}", store.address);
            let channel = tonic::transport::Endpoint::from_shared(url).unwrap().connect_lazy();
            let result = ConsistencyClient::new(channel).check(CheckRequest { region_id }).await;
            errors += &format!("{result:?}");
        }
        errors.contains("not recorded the verdict `unresolved`").then_some(()).ok_or(errors)
    })
    .await;
    cluster.placements[0].start();
    cluster.placements[0].wait_ready(TIMEOUT);
    await_event(&cluster, "replicas-differ", &["without a majority"]).await;
    tamper(&mut cluster.stores[1], Cf::Data, b"b", Some(b"one\0"));
    expect(&cluster, "--key b", 2, "unresolved");
    await_event(&cluster, "dispute-alert-closed", &["recorded as disputed"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_absent_disputed_replica_catches_up_without_a_snapshot() {
    let flags = ["--raft-max-log-entries=32", "--raft-truncate-entries=4"].map(str::to_owned);
    let shape = ClusterShape { placements: 1, store_flags: flags.into(), ..Default::default() };
    let mut cluster = start_with_data(shape).await;
    tamper(&mut cluster.stores[0], Cf::Data, b"b", Some(b"right\0"));
    tamper(&mut cluster.stores[1], Cf::Data, b"b", Some(b"wrong\0"));
    expect(&cluster, "--key b", 2, "unresolved");
    let (right, client) = (cluster.store_ids()[0], cluster.client().await);
    cluster.stores[0].kill();
    // The parent and the child of a split both outgrow the limit. The restarts also ensure that no
    // store acts on a response from before the check or the split.
    for split in ["e", "d"] {
        for store in &mut cluster.stores[1..] {
            store.kill();
            store.start();
            store.wait_ready(TIMEOUT);
        }
        for _ in 0..50 {
            crate::retried("a put", TIMEOUT, || client.put("c", "value")).await;
        }
        run_cli(&cluster, &format!("region split {split}")).with_code(0);
    }
    cluster.stores[0].start();
    cluster.stores[0].wait_ready(TIMEOUT);
    let row = expect(&cluster, "--key b", 2, "unresolved");
    let repair = format!("region repair {} --from {right} --yes", row["region"].as_str().unwrap());
    run_cli(&cluster, &format!("{repair} --save {}/saved", cluster.home().display())).with_code(0);
    assert_eq!(run_cli(&cluster, "kv get b").stdout, "right\n");
}
