//! An orchestrator that knows only `/live` and `/ready` is safe and does not deadlock.

use std::time::Duration;

use quorate_tests::process::{Cluster, ClusterShape, TestProcess, free_pair, until};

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
