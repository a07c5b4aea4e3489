//! A copy of all data directories is put back while no gateway runs.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_test_support::{Cluster, TestProcess, copy_dir, eventually};

use super::session::{TIMEOUT, next, start};
use crate::retried;

fn for_servers(cluster: &mut Cluster, action: impl FnMut(&mut TestProcess)) {
    cluster.placements.iter_mut().chain(&mut cluster.stores).for_each(action);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_watchers_that_have_seen_the_lost_period_must_list_again() {
    let (mut cluster, mut gateway, session) = start().await;
    let kept = session.put("kept", 0).await;
    for_servers(&mut cluster, TestProcess::kill);
    for_servers(&mut cluster, |it| copy_dir(&it.data, &it.data.with_extension("copy")));
    for_servers(&mut cluster, TestProcess::start);
    // Only the first write can have a timestamp from the millisecond in which the copy ends.
    session.put("lost", 0).await;
    let lost = session.put("lost", 0).await;
    let placement = cluster.placement().await;
    let end = retried("timestamp", TIMEOUT, || placement.timestamp()).await;
    gateway.kill();
    for_servers(&mut cluster, TestProcess::kill);

    // A restart puts placement's clock ahead, and histories that overlap cannot be told apart.
    let end = UNIX_EPOCH + Duration::from_millis(end.physical_ms + 2);
    eventually("the wall clock passes the lost period", TIMEOUT, || async {
        SystemTime::now().duration_since(end).map_err(|error| error.to_string())
    })
    .await;
    for_servers(&mut cluster, |it| {
        std::fs::remove_dir_all(&it.data).unwrap();
        std::fs::rename(it.data.with_extension("copy"), &it.data).unwrap();
    });
    for_servers(&mut cluster, TestProcess::start);
    gateway.start();
    assert!(session.put("new", 0).await > lost);

    let stale = next(&mut session.watch(lost + 1).await).await.unwrap();
    assert!(stale.canceled && stale.compact_revision > lost, "{stale:?}");
    let resumed = next(&mut session.watch(kept + 1).await).await.unwrap();
    assert_eq!(resumed.events[0].kv.as_ref().unwrap().key, "new");
}
