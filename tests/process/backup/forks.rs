//! Streams, backups, feeds and watches report a forked history, but not a restart.

use std::fs;

use futures::StreamExt as _;
use quorate_client::change_feed::{FeedError, FeedEvent, FeedOptions};
use quorate_proto::history::tag_of;
use quorate_proto::wire::change_feed::{WatchRequest, change_feed_client::ChangeFeedClient};
use quorate_proto::{KeyRange, Tso};
use quorate_test_support::{TestProcess, copy_dir};

use super::point_in_time::*;
use super::*;
use crate::run_cli;

/// Kills all processes, calls `change` for each, and starts them again.
async fn restart(cluster: &mut Cluster, change: fn(&TestProcess)) {
    let mut processes = Vec::from_iter(cluster.placements.iter_mut().chain(&mut cluster.stores));
    processes.iter_mut().for_each(|process| process.kill());
    for process in processes {
        change(process);
        process.start();
    }
    cluster.wait_healthy().await;
}

fn save_copy(process: &TestProcess) {
    copy_dir(&process.data, &process.data.with_extension("copy"));
}

fn restore_copy(process: &TestProcess) {
    fs::remove_dir_all(&process.data).unwrap();
    copy_dir(&process.data.with_extension("copy"), &process.data);
}

/// Restarts the cluster if its era has the same random tag as the foreign timestamp `at`.
async fn avoid_tag(cluster: &mut Cluster, at: u64, change: fn(&TestProcess)) {
    while tag_of(Tso(now(&cluster.client().await).await)) == tag_of(Tso(at)) {
        restart(cluster, change).await;
    }
}

/// Waits until the cluster's clock has passed `at`, and checks that no feed starts there.
async fn assert_feeds_refuse(cluster: &Cluster, at: u64) {
    let client = cluster.client().await;
    eventually("the clock passes the position", TIMEOUT, || async {
        (now(&client).await > at).then_some(()).ok_or(String::new())
    })
    .await;
    run_cli(cluster, &format!("kv watch --txn --limit 0 --after {at}"))
        .assert_fails(1, &["has forked"]);
    let address = format!("http://{}", cluster.stores[0].address);
    let request = WatchRequest { after_ts: Some(at), ..WatchRequest::default() };
    let code = eventually("the store reaches placement", TIMEOUT, || async {
        let mut service = ChangeFeedClient::connect(address.clone()).await.unwrap();
        let status = service.watch(request.clone()).await.unwrap_err();
        Some(status.code()).filter(|it| *it != tonic::Code::Unavailable).ok_or(status.to_string())
    });
    assert_eq!(code.await, tonic::Code::DataLoss);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_and_resumed_consumers_survive_a_restart_but_not_a_restored_copy() {
    let repository = tempfile::tempdir().unwrap();
    let (mut cluster, client) = start(1, &repository).await;
    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("builds on backup");
    let mut watch = client.watch(KeyRange::default()).await.unwrap();
    let mut feed = client.change_feed(KeyRange::default(), FeedOptions::default()).await.unwrap();
    let (shared, shared_revision) = (now(&client).await, watch.revision());

    restart(&mut cluster, save_copy).await;
    client.put("lost", "").await.unwrap();
    commit(&client, &[("lost".into(), "1".into())]).await;
    watch.next().await.unwrap().unwrap();
    while !matches!(feed.next().await.unwrap().unwrap(), FeedEvent::Commit(_)) {}
    let (lost, lost_revision) = (feed.position().as_u64(), watch.revision());
    assert_eq!(caught_up(&cluster, &client).await.len(), 1);

    restart(&mut cluster, restore_copy).await;
    avoid_tag(&mut cluster, lost, restore_copy).await;
    churn(&client, 0).await;
    assert_feeds_refuse(&cluster, lost).await;
    assert!(watch.next().await.unwrap().unwrap_err().to_string().contains("has forked"));
    let mut events =
        feed.filter(|it| std::future::ready(!matches!(it, Ok(FeedEvent::Resolved(_)))));
    assert_eq!(events.next().await, Some(Err(FeedError::Forked)));
    let resume = |from: String| run_cli(&cluster, &format!("kv watch --limit 1 {from}"));
    resume(format!("--revision {lost_revision}")).assert_fails(1, &["has forked"]);
    resume(format!("--revision {shared_revision}")).with_code(0);
    for after in
        [shared.to_string(), "5m".to_owned(), (now(&client).await - (300_000 << 18)).to_string()]
    {
        resume(format!("--txn --after {after}")).with_code(0);
    }

    stream.assert_exits(1, "has forked");
    backup(&cluster, STREAM).assert_fails(1, &["has a gap", "has forked", "--new-window"]);
    let stream = Stream::start(&cluster, &format!("{STREAM} --new-window"));
    // Until then, the lost history's window may cover the current time.
    stream.wait_for("builds on backup");
    assert_eq!(caught_up(&cluster, &client).await.len(), 2);
    stream.stop();
    let wanted = contents(&client).await;
    backup(&cluster, "restore repo --at latest --into-prefix p/").with_code(0);
    assert!(contents_under(&client, "p/").await == wanted, "the restored data differs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_a_lost_history_is_neither_resumed_nor_used_as_a_base() {
    let repository = tempfile::tempdir().unwrap();
    let (mut cluster, client) = start(1, &repository).await;
    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("builds on backup");
    stream.stop();
    restart(&mut cluster, save_copy).await;
    client.batch_put(rows(40_000)).await.unwrap();
    backup(&cluster, "create repo").with_code(0);
    let lost = start_and_kill_backup(&cluster).1.as_u64();
    restart(&mut cluster, restore_copy).await;
    avoid_tag(&mut cluster, lost, restore_copy).await;
    churn(&client, 0).await;
    assert_feeds_refuse(&cluster, lost).await;

    // The log ended before the copy was made, so it continues without a gap.
    let stream = Stream::start(&cluster, STREAM);
    assert_eq!(caught_up(&cluster, &client).await.len(), 1);
    stream.stop();
    assert!(backup(&cluster, "verify repo").with_code(0).stderr.contains("has forked"));
    let wanted = contents(&client).await;
    backup(&cluster, "restore repo latest --into-prefix log/")
        .assert_fails(1, &["forked", "--at latest"]);
    let restored = backup(&cluster, "restore repo --at latest --into-prefix log/").with_code(0);
    assert!(restored.stderr.contains("forked"), "{restored:?}");
    backup(&cluster, "prune repo --keep-last 1 --keep-log 1ms --yes").with_code(0);
    backup(&cluster, "restore repo --at latest --into-prefix p/").with_code(0);
    assert!(contents_under(&client, "p/").await == wanted, "the restored data differs");
    let created = backup(&cluster, "create repo");
    assert_eq!(created.stderr.matches("has forked").count(), 2, "{created:?}");
    assert_eq!(json(created)["resumed_keys"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_accepted_stale_store_and_a_rebuilt_placement_are_forks() {
    let repository = tempfile::tempdir().unwrap();
    let (mut cluster, client) = start(1, &repository).await;
    let before = now(&client).await;
    cluster.stores[0].kill();
    fs::write(cluster.stores[0].data.join("ACCEPT_STALE"), "").unwrap();
    cluster.stores[0].start();
    cluster.wait_healthy().await;
    assert_feeds_refuse(&cluster, before).await;
    let after = now(&client).await;
    restart(&mut cluster, |_| {}).await;
    run_cli(&cluster, &format!("kv watch --txn --limit 0 --after {after}")).with_code(0);

    cluster.placements[0].kill();
    let TestProcess { data, address, .. } = &cluster.placements[0];
    let (old, new) = (data.display(), data.with_extension("new").display().to_string());
    let line = format!("recover placement --from {old} --data {new} --advertise {address} --apply");
    let rebuilt = until("the store loses contact with placement", TIMEOUT, || {
        let output = run_cli(&cluster, &line);
        if output.code == 0 { Ok(output) } else { Err(output.stderr) }
    });
    assert!(rebuilt.stderr.contains("backup stream"), "{rebuilt:?}");
    let status = &cluster.placements[0].status_address;
    let arguments = ["placement", "--data", &new, "--listen", address, "--status-address", status]
        .map(str::to_owned);
    cluster.placements[0].set_arguments(arguments.into());
    cluster.placements[0].start();
    cluster.wait_healthy().await;
    avoid_tag(&mut cluster, after, |_| {}).await;
    assert_feeds_refuse(&cluster, after).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsafe_recovery_warns_before_it_ends_the_stream() {
    let repository = tempfile::tempdir().unwrap();
    let (mut cluster, client) = start(3, &repository).await;
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    let ids = cluster.store_ids();
    cluster.stores[1..].iter_mut().for_each(TestProcess::kill);
    let plan = format!("recover plan --lost {},{}", ids[1], ids[2]);
    until("the recovery is applied", TIMEOUT, || {
        for line in [plan.as_str(), "recover apply recovery.plan --timeout 60"] {
            let output = run_cli(&cluster, line);
            if output.code != 0 {
                return Err(output.stderr);
            }
            assert!(output.stderr.contains("ends the cluster's backup stream"), "{output:?}");
        }
        Ok(())
    });
    stream.assert_exits(1, "has a gap");
    assert!(backup(&cluster, "create repo").with_code(0).stderr.contains("has forked"));
    assert!(!backup(&cluster, "create repo").with_code(0).stderr.contains("has forked"));
}
