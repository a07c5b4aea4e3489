//! An orchestrator that knows only `/live` and `/ready` is safe and does not deadlock.

use std::time::Duration;

use quorate_test_support::{Cluster, ClusterShape, TestProcess, free_pair, until};

const TIMEOUT: Duration = Duration::from_secs(60);

#[track_caller]
fn await_ready(process: &TestProcess) {
    until(&format!("{} is ready", process.name), TIMEOUT, || {
        let page = process.page("/ready").map_err(|error| error.to_string())?;
        if page.status == 200 { Ok(()) } else { Err(page.body) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_off_store_is_not_ready_and_stopped_stores_return_one_by_one() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let store = &mut cluster.stores[2];
    store.kill();
    let address = store.address.clone();
    store.replace_flag(&format!("--advertise={address}"));
    store.replace_flag(&format!("--listen={}", free_pair().0));
    store.start();
    until("the store names a broken link", TIMEOUT, || {
        let page = store.page("/ready").map_err(|error| error.to_string())?;
        if page.status == 503 && page.body.contains("is broken") { Ok(()) } else { Err(page.body) }
    });
    assert_eq!(store.page("/live").unwrap().status, 200);
    store.replace_flag(&format!("--listen={address}"));
    cluster.placements.iter().chain(&cluster.stores[..2]).for_each(await_ready);

    cluster.stores.iter_mut().for_each(TestProcess::kill);
    for store in cluster.stores.iter_mut().rev() {
        store.start();
        await_ready(store);
    }
    cluster.stores[1].kill();
    cluster.client().await.put("key", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_is_unready_on_both_ports_even_after_a_restart() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let lost = cluster.store_ids()[2];
    let region = cluster.covering_regions().await[0].region.id.to_string();
    cluster.stores[2].kill();
    let await_refusal = |process: &TestProcess| {
        until("the node waits for the lost store", TIMEOUT, || {
            let page = process.page("/ready").map_err(|error| error.to_string())?;
            assert_eq!(page.status, 503);
            page.body.contains(&format!("{lost} to return")).then_some(()).ok_or(page.body)
        });
    };
    until("placement has noticed the loss", TIMEOUT, || {
        let status = cluster.quorate(&["status"]);
        let shows = |state| status.stdout.contains(&format!("{lost} {state}"));
        (shows("silent") || shows("suspect")).then_some(()).ok_or(format!("{status:?}"))
    });
    let join = format!("--join={}", cluster.placement_addresses().join(","));
    let mut node = crate::nodes::node(cluster.home(), "new", &join);
    node.start();
    await_refusal(&node);
    until("the node has a replica", TIMEOUT, || {
        let health = node.health().map_err(|error| error.to_string())?;
        if health["regions"] != 0 {
            return Ok(());
        }
        let store = format!("s{}", health["id"]);
        let output = cluster.quorate(&["region", "add-replica", &region, &store, "--learner"]);
        Err(format!("{output:?}"))
    });
    node.terminate();
    assert!(node.wait_for_exit(TIMEOUT).success());
    node.start();
    await_refusal(&node);

    let port: u16 = node.address.rsplit(':').next().unwrap().parse().unwrap();
    node.status_address = format!("127.0.0.1:{}", port + 1);
    await_refusal(&node);
    cluster.stores[2].start();
    await_ready(&node);
}
