//! Backups and the change log hold quotas, placement rules and settings.

use super::point_in_time::*;
use super::*;
use crate::run_cli;

/// Sets a quota and a setting to `mark`.
fn configure(cluster: &Cluster, mark: u64) {
    run_cli(cluster, &format!("quota set k/ --size {mark}")).with_code(0);
    run_cli(cluster, &format!("settings set merge.at_once={mark}")).with_code(0);
}

/// Returns the quota and the setting of [`configure`].
async fn marks(client: &Client) -> [u64; 2] {
    let quota = client.placement().quotas().await.unwrap().remove(0).quota.unwrap();
    let settings = client.placement().settings().await.unwrap();
    let setting = settings.iter().find(|it| it.name == "merge.at_once").unwrap();
    [quota.limit_bytes, setting.value.parse().unwrap()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_to_a_time_sets_the_configuration_of_that_time() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let mut times = Vec::new();
    configure(&cluster, 1);
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    times.push(now(&client).await);
    configure(&cluster, 2);
    times.push(now(&client).await);
    caught_up(&cluster, &client).await;
    stream.stop();
    configure(&cluster, 3);
    times.push(now(&client).await);
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    configure(&cluster, 4);
    stream.stop();

    // The cluster has no data, so it stays an empty target.
    for (mark, at) in (1..).zip(times) {
        backup(&cluster, &format!("restore repo --at {at}")).with_code(0);
        assert_eq!(marks(&client).await, [mark; 2]);
    }
    backup(&cluster, "restore repo --at latest").with_code(0);
    assert_eq!(marks(&client).await, [4; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_configuration_precedes_the_data_and_is_set_once() {
    let repository = tempfile::tempdir().unwrap();
    let (source, client) = start(1, &repository).await;
    client.batch_put(rows(100)).await.unwrap();
    commit(&client, &rows(100)).await;
    let wanted = contents(&client).await;
    configure(&source, 1);
    let rule = r#"placement.rules=1 voter from "k/" to "k0" where !spare"#;
    source.quorate(&["settings", "set", rule, "gc.retention_ms=1000"]).with_code(0);
    backup(&source, "create repo").with_code(0);
    drop(source);

    let (target, client) = start(3, &repository).await;
    // A lock stops the restore at its data. The GC hold keeps the short retention from ending it.
    let placement = client.placement();
    placement.hold_safe_point("test", placement.timestamp().await.unwrap(), DAY).await.unwrap();
    let holder = client.begin().await.unwrap();
    holder.get_for_update("k/00001").await.unwrap();
    let running = BackgroundCommand::start(command(&target, "restore repo latest"));
    eventually("the restore holds back GC for its data", TIMEOUT, || async {
        let holds = placement.gc_holds().await.unwrap();
        holds.iter().any(|it| it.name == "restore").then_some(()).ok_or(format!("{holds:?}"))
    })
    .await;
    drop(running);
    holder.commit().await.unwrap();
    assert_eq!(marks(&client).await, [1; 2]);
    assert_eq!(placement.get_region("k/1").await.unwrap().region.range.start, "k/");
    // The source has one replica only because it has one store.
    assert_eq!(placement.status().await.unwrap().replicas, 3);

    configure(&target, 2);
    backup(&target, "restore repo latest").with_code(0);
    assert_eq!(marks(&client).await, [2; 2]);
    assert!(contents(&client).await == wanted, "the restored data differs");
}
