//! Administrative changes are atomic, applied at most once, and report their outcome truthfully.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, PlacementClient};
use quorate_proto::wire::placement::SplitRegionRequest;
use quorate_test_support::{Cluster, ClusterPermit, ClusterShape, TestProcess, eventually, run};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn setting(placement: &PlacementClient, name: &str) -> String {
    placement.settings().await.unwrap().into_iter().find(|it| it.name == name).unwrap().value
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_whose_response_is_lost_is_applied_once() {
    const NAME: &str = "gc.retention_ms";
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let home = tempfile::tempdir().unwrap();
    let flags = ["--initial-stores=1", "--replicas=1"];
    let mut member = TestProcess::new(home.path(), "placement", 1, flags.map(String::from).into());
    let proxy = member.advertise_proxy();
    let front = proxy.address();
    let mut store = TestProcess::new(home.path(), "store", 1, vec![format!("--placement={front}")]);
    member.start();
    store.start();
    store.wait_ready(TIMEOUT);
    let endpoints = [front];
    let client = Client::connect(&endpoints, ClientOptions::default()).await.unwrap();
    let options = quorate_client::PlacementOptions { deadline: TIMEOUT, ..Default::default() };
    let caller = PlacementClient::connect(&endpoints, options).await.unwrap();
    let observer = client.placement();

    // The retry reaches a restarted leader, after another administrator's change.
    proxy.lose_responses_to(b"61000");
    let overwrite = async {
        eventually("the setting changes", TIMEOUT, async || {
            let value = setting(observer, NAME).await;
            if value == "61000" { Ok(()) } else { Err(value) }
        })
        .await;
        observer.change_settings(vec![(NAME.into(), "62000".into())]).await.unwrap();
        member.kill();
        proxy.heal();
        member.start();
    };
    let change = caller.change_settings(vec![(NAME.into(), "61000".into())]);
    tokio::join!(change, overwrite).0.unwrap();
    assert_eq!(setting(observer, NAME).await, "62000");

    let pairs = (0..2_000).map(|n| (format!("k{n:04}").into(), vec![b'v'; 100].into()));
    client.batch_put(Vec::<(bytes::Bytes, bytes::Bytes)>::from_iter(pairs)).await.unwrap();
    let count = async || observer.scan_regions("", "", 0).await.unwrap().len();
    let (before, region_id) = (count().await, observer.get_region("k").await.unwrap().region.id.0);
    // The gRPC frame of the request.
    proxy.lose_responses_to(&[0, 0, 0, 0, 2, 0x10, u8::try_from(region_id).unwrap()]);
    let heal = async {
        eventually("the region splits", TIMEOUT, async || {
            if count().await > before { Ok(()) } else { Err("no new region".to_owned()) }
        })
        .await;
        proxy.heal();
    };
    let split = caller.split_region(SplitRegionRequest { keys: Vec::new(), region_id });
    assert_eq!(tokio::join!(split, heal).0.unwrap().len(), 2);
    assert_eq!(count().await, before + 1);

    proxy.lose_responses_to(b"63000");
    let (change, placement) = (format!("{NAME}=63000"), format!("--placement={}", endpoints[0]));
    run(home.path(), &["settings", "set", &change, "--timeout=3", &placement])
        .assert_fails(2, &["may have been applied"]);
    assert_eq!(setting(observer, NAME).await, "63000");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_all_take_effect() {
    let cluster = &Cluster::start(ClusterShape::small()).await;
    let placement = cluster.placement().await;
    let names = ["balance-leader", "balance-region", "hot-region", "load-split"];
    for paused in [true, false].repeat(5) {
        let changes = names.map(|name| placement.set_scheduler(name, paused));
        futures::future::try_join_all(changes).await.unwrap();
        let expected = if paused { names.join(",") } else { String::new() };
        assert_eq!(setting(&placement, "schedule.paused").await, expected);
    }
    std::thread::scope(|scope| {
        for name in ["a", "b", "c", "d"] {
            scope.spawn(move || cluster.quorate(&["keyspace", "create", name]).with_code(0));
        }
    });
    assert_eq!(placement.keyspaces().await.unwrap().len(), 5);
}

#[test]
fn concurrent_rotations_lose_no_certificate_authority() {
    let home = tempfile::tempdir().unwrap();
    let dir = format!("--dir={}", home.path().display());
    run(home.path(), &["cert", "ca", &dir]).with_code(0);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| run(home.path(), &["cert", "ca", "--rotate", &dir]).with_code(0));
        }
    });
    let authorities = std::fs::read_to_string(home.path().join("ca.crt")).unwrap();
    assert_eq!(authorities.matches("BEGIN CERTIFICATE").count(), 9);
}
