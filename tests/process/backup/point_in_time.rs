//! Continuous backups through kills, splits, gaps and prunes, and restores to past times.
//!
//! `backup stream` writes a change log as files called *segments*. A restore replays them over a
//! full backup, the *base*. A *window* is a span of restorable times; a *gap* in the log ends it.

use std::fs;
use std::ops::RangeInclusive;

use super::*;

pub(super) const STREAM: &str = "stream repo --interval 200ms";
/// Minimum time between a raw write and a restore's target time, in milliseconds. Raw writes have
/// no commit timestamp, so their times are approximate.
const RAW_MARGIN_MS: u64 = 250;

/// A running `backup stream`, which is killed on drop.
pub(crate) struct Stream {
    process: BackgroundCommand,
    log: tempfile::NamedTempFile,
}

impl Stream {
    pub(crate) fn start(cluster: &Cluster, line: &str) -> Self {
        Self::of(command(cluster, line))
    }

    pub(super) fn of(mut command: Command) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        command.stderr(log.reopen().unwrap());
        Self { process: BackgroundCommand::start(command), log }
    }

    #[track_caller]
    pub(super) fn assert_exits(mut self, code: i32, message: &str) {
        let status = until("the stream exits", TIMEOUT, || self.process.exit_status());
        assert_eq!(status.code(), Some(code));
        assert!(fs::read_to_string(&self.log).unwrap().contains(message), "missing {message:?}");
    }

    pub(crate) fn wait_for(&self, message: &str) {
        until("the stream prints a message", TIMEOUT, || {
            let log = fs::read_to_string(&self.log).unwrap();
            log.contains(message).then_some(()).ok_or(log)
        });
    }

    pub(super) fn signal(&self, signal: Signal) {
        send_signal(self.process.id(), signal);
    }

    pub(crate) fn stop(self) {
        self.signal(Signal::TERM);
        self.assert_exits(0, "the change log ends at");
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        println!("{}", fs::read_to_string(&self.log).unwrap_or_default());
    }
}

pub(super) async fn now(client: &Client) -> u64 {
    client.placement().timestamp().await.unwrap().as_u64()
}

/// Returns a timestamp that is clearly after all earlier writes and clearly before all later ones.
pub(super) async fn quiet_time(client: &Client) -> u64 {
    let margin = RAW_MARGIN_MS << 18;
    let at = now(client).await + margin;
    eventually("the clock advances", TIMEOUT, || async {
        (now(client).await > at + margin).then_some(at).ok_or(String::new())
    })
    .await
}

/// Waits until the last window that `list` shows ends after `at`. Returns all windows.
fn windows_until(at: u64, list: impl Fn(&str) -> CommandOutput) -> Vec<RangeInclusive<u64>> {
    until("the window reaches the time", TIMEOUT, || {
        let listed = list("list repo --windows");
        let rows: Vec<Value> = serde_json::from_str(&listed.stdout).unwrap_or_default();
        let number = |text: &Value| text.as_str().unwrap().parse::<u64>().unwrap();
        let windows = Vec::from_iter(
            rows.iter().map(|it| number(&it["from_timestamp"])..=number(&it["until_timestamp"])),
        );
        windows
            .last()
            .is_some_and(|last| *last.end() > at)
            .then_some(windows)
            .ok_or(format!("{listed:?}"))
    })
}

pub(crate) async fn caught_up(cluster: &Cluster, client: &Client) -> Vec<RangeInclusive<u64>> {
    windows_until(now(client).await, |line| backup(cluster, line))
}

/// Returns the raw and transactional pairs under `prefix`, without that prefix.
pub(super) async fn contents_under(client: &Client, prefix: &str) -> [BTreeMap<Bytes, Bytes>; 2] {
    contents(client).await.map(|all| {
        let inside = all.into_iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        inside.map(|(key, value)| (key.slice(prefix.len()..), value)).collect()
    })
}

/// Overwrites and deletes raw and transactional keys all over the key space.
pub(super) async fn churn(client: &Client, round: usize) {
    let keys = rows(300).into_iter().map(|(key, _)| key).step_by(round + 1);
    let pairs: Vec<(Bytes, Bytes)> = keys.map(|key| (key, round.to_string().into())).collect();
    commit(client, &pairs).await;
    client.batch_put(pairs.clone()).await.unwrap();
    let gone = &pairs[round].0;
    client.transaction(|txn| async move { txn.delete(gone.clone()) }).await.unwrap();
    client.delete(gone.clone()).await.unwrap();
    client.increment("counter", 1).await.unwrap();
}

pub(super) fn segments(repository: &tempfile::TempDir) -> Vec<PathBuf> {
    let files = repository.path().join("log").read_dir().unwrap().map(|file| file.unwrap().path());
    BTreeSet::from_iter(files.filter(|file| !is_partial(file))).into_iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn past_times_are_restored_after_kills_splits_and_a_second_stream() {
    let repository = tempfile::tempdir().unwrap();
    let (mut source, client) = start(3, &repository).await;
    churn(&client, 0).await;
    client.put("expired", "in the base").await.unwrap();
    let first = Stream::start(&source, STREAM);
    caught_up(&source, &client).await;
    let second = Stream::start(&source, STREAM);
    client.put_with_ttl("expired", "briefly", Duration::from_secs(1)).await.unwrap();
    client.put_with_ttl("counter", "0", DAY).await.unwrap();
    source.quorate(&["keyspace", "create", "early"]).with_code(0);
    source.split(client.placement(), vec!["k/00050".into(), "k/00100".into()]).await;
    churn(&client, 1).await;
    first.assert_exits(1, "has taken over");
    let regions = source.covering_regions().await;
    crate::merges::merge(&source, regions[1].region.id, regions[0].region.id, &[]).with_code(0);
    let region = source.covering_regions().await.remove(0);
    let leader =
        source.store_ids().iter().position(|id| Some(*id) == region.leader.map(|it| it.store));
    source.stores[leader.unwrap()].kill();
    churn(&client, 2).await;
    caught_up(&source, &client).await;
    source.stores[leader.unwrap()].start();
    drop(second);
    // The newest segment so far is neither the first nor the last that the restore replays.
    let middle_segment = segments(&repository).pop().unwrap();

    // No stream is running now, so the next one must catch up on these changes.
    source.split(client.placement(), vec!["k/00200".into()]).await;
    client.put("large", vec![7; 4 << 20]).await.unwrap();
    churn(&client, 3).await;
    let (before, mut intact) = (quiet_time(&client).await, contents(&client).await);
    intact[0].remove(&b"expired"[..]);
    client.delete_all().await.unwrap();
    source.quorate(&["keyspace", "create", "late"]).with_code(0);
    churn(&client, 4).await;
    let (after, damaged) = (quiet_time(&client).await, contents(&client).await);
    let third = Stream::start(&source, STREAM);
    assert_eq!(caught_up(&source, &client).await.len(), 1);
    let txn = client.begin().await.unwrap();
    txn.put("exact", "").unwrap();
    let committed = txn.commit().await.unwrap().as_u64();
    third.stop();
    assert_eq!(json(backup(&source, "list repo")).as_array().unwrap().len(), 1, "one base");
    drop(source);

    let (target, client) = start(1, &repository).await;
    let restore = format!("restore repo --at {before}");
    // The restore reads all segments before it starts, so a lock holds it until the gate is set.
    let holder = client.begin().await.unwrap();
    holder.get_for_update("k/00001").await.unwrap();
    let running = BackgroundCommand::start(command(&target, &restore));
    wait_for_restore(&client).await;
    let gate = FileGate::at(middle_segment);
    holder.commit().await.unwrap();
    eventually("a replayed segment", TIMEOUT, || async {
        let marker = client.get("\0quorate/unfinished-restore").await.unwrap().ok_or("none")?;
        let marker: Value = serde_json::from_slice(&marker).unwrap();
        (marker["replay"]["replayed"] != 0).then_some(()).ok_or(marker.to_string())
    })
    .await;
    drop((running, gate));
    for other in ["restore repo latest", &format!("restore repo --at {after}")] {
        backup(&target, other).assert_fails(1, &["unfinished", &format!("--at {before}")]);
    }
    let resumed = json(backup(&target, &restore));
    assert!(contents(&client).await == intact, "the restored data differs");
    let ttl = client.ttl("counter").await.unwrap();
    assert!(matches!(ttl, Some(Ttl::Left(left)) if left > DAY / 2 && left < DAY * 2), "{ttl:?}");
    let keyspaces = client.placement().keyspaces().await.unwrap();
    assert_eq!(Vec::from_iter(keyspaces.iter().map(|it| it.name.as_str())), ["DEFAULT", "early"]);

    let whole = json(backup(&target, &format!("restore repo --at {after} --into-prefix a/")));
    assert!(resumed["replayed_segments"].as_u64() < whole["replayed_segments"].as_u64());
    assert!(whole["replayed_changes"].as_u64() > Some(0));
    assert!(contents_under(&client, "a/").await == damaged, "the prefixed data differs");
    assert!(client.get("counter").await.unwrap().is_some(), "a deletion reached beyond the prefix");
    for at in [committed - 1, committed] {
        backup(&target, &format!("restore repo --at {at} --into-prefix {at}/")).with_code(0);
        let found = client.begin().await.unwrap().get(format!("{at}/exact")).await.unwrap();
        assert_eq!(found.is_some(), at == committed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_deletions_are_logged_for_a_running_and_for_a_stopped_stream() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    churn(&client, 0).await;
    let mut stream = Some(Stream::start(&cluster, STREAM));
    caught_up(&cluster, &client).await;
    cluster.split(client.placement(), vec!["k/00100".into()]).await;
    let mut states = Vec::new();
    for round in [1, 2] {
        churn(&client, round).await;
        states.push((quiet_time(&client).await, contents(&client).await));
        let holder = client.begin().await.unwrap();
        holder.get_for_update("k/00060").await.unwrap();
        client.destroy_txn_range("k/00050", "k0").await.unwrap();
        assert!(client.txn_locks("k/00050", "k0", 1).await.unwrap().is_empty());
        let at = now(&client).await;
        let left = client.snapshot(Timestamp::from_u64(at)).scan("k/00050", "k0", 1).await;
        assert_eq!(left.unwrap(), []);
        states.push((at, contents(&client).await));
        quiet_time(&client).await;
        stream.take().into_iter().for_each(Stream::stop);
    }
    let stream = Stream::start(&cluster, STREAM);
    assert_eq!(caught_up(&cluster, &client).await.len(), 1);
    stream.stop();
    for (at, expected) in states {
        backup(&cluster, &format!("restore repo --at {at} --into-prefix {at}/")).with_code(0);
        assert!(contents_under(&client, &format!("{at}/")).await == expected, "wrong data at {at}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_gap_is_an_error_until_a_new_window_is_started() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    churn(&client, 0).await;
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    stream.stop();
    fs::write(segments(&repository).pop().unwrap(), "damaged").unwrap();
    let in_gap = now(&client).await;
    backup(&cluster, STREAM).assert_fails(1, &["has a gap", "--new-window"]);

    let address = format!("127.0.0.1:{}", free_port());
    let restart = format!("{STREAM} --new-window --metrics-listen {address}");
    let stream = Stream::start(&cluster, &restart);
    assert_eq!(caught_up(&cluster, &client).await.len(), 2);
    backup(&cluster, &restart).assert_fails(1, &["cannot serve metrics"]);
    check_metrics(&address);
    backup(&cluster, &format!("restore repo --at {in_gap} --into-prefix p"))
        .assert_fails(1, &["outside every", "restorable from"]);
    drop(stream);
    for _ in 0..10 {
        client.put("large", vec![7; 8 << 20]).await.unwrap();
    }
    client.delete("large").await.unwrap();
    for _ in 0..2 {
        backup(&cluster, STREAM).assert_fails(1, &["has a gap", "raw keys"]);
    }

    let stream = Stream::start(&cluster, &restart);
    let windows = caught_up(&cluster, &client).await;
    assert_eq!(windows.len(), 3);
    drop(stream);
    let killed = now(&client).await;
    let held = advance_safe_point(&cluster, *windows[2].start()).await;
    assert!(held.as_u64() < killed, "a killed stream must still hold back the GC safe point");
    // Remove the killed stream's service safe point, as its expiry would.
    let last = segments(&repository).pop().unwrap();
    let service = format!("backup stream {}", last.to_str().unwrap().rsplit('-').nth(1).unwrap());
    client.placement().hold_safe_point(&service, held, Duration::ZERO).await.unwrap();
    advance_safe_point(&cluster, killed).await;
    eventually("the region adopts the safe point", TIMEOUT, || async {
        client.snapshot(Timestamp::from_u64(killed - 1)).get("k").await.err().ok_or(String::new())
    })
    .await;
    backup(&cluster, STREAM).assert_fails(1, &["has a gap", "GC"]);
}

/// Checks that the stream exports a positive value for every backup metric that
/// `docs/continuous-backup.md` or the alert rules name.
fn check_metrics(address: &str) {
    let texts = [
        include_str!("../../../docs/prometheus-rules.yml"),
        include_str!("../../../docs/continuous-backup.md"),
    ];
    let words =
        texts.iter().flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && c != '_'));
    let documented = BTreeSet::from_iter(words.filter(|word| word.starts_with("quorate_backup_")));
    until("all metrics are positive", TIMEOUT, || {
        let page = http::get(address, "/metrics").unwrap().body;
        let samples = page
            .lines()
            .filter(|line| line.starts_with("quorate_"))
            .filter_map(|line| line.split_once(' '));
        let positive =
            BTreeSet::from_iter(samples.filter(|(_, value)| *value != "0").map(|it| it.0));
        (positive == documented).then_some(()).ok_or(page.clone())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pruned_segments_are_distinguished_from_lost_and_damaged_ones() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let run = |line: &str| backup(&cluster, line);
    run("restore repo --at 1s").assert_fails(1, &["no change log"]);
    run("restore repo --at 1s --overwrite").assert_fails(1, &["cannot be used with"]);
    run("stream repo --interval 0s").assert_fails(1, &["100ms to 1min"]);
    let stream = Stream::start(&cluster, STREAM);
    let first = *caught_up(&cluster, &client).await[0].start();
    let second = json(run("create repo"));
    windows_until(quiet_time(&client).await, run);
    run("prune repo --yes").with_code(0);
    assert_ne!(json(run("prune repo --keep-log 1ms --dry-run"))["deleted_segments"], 0);
    assert_eq!(*windows_until(0, run)[0].start(), first);
    let oldest = segments(&repository).remove(0);
    run("prune repo --keep-log 1ms --yes").with_code(0);
    assert!(*windows_until(0, run)[0].start() > first && !oldest.exists());

    // The stream replaces a deleted base.
    run(&format!("delete repo {} --yes", second["name"].as_str().unwrap())).with_code(0);
    caught_up(&cluster, &client).await;
    churn(&client, 0).await;
    caught_up(&cluster, &client).await;
    stream.stop();
    run("prune repo --keep-last 1 --yes").with_code(0);
    assert_eq!(json(run("verify repo"))[1]["name"], "log");
    assert!(run("list repo").with_code(0).stderr.contains("restorable from"));

    let (wanted, windows) = (contents(&client).await, json(run("list repo --windows")));
    let restore =
        format!("restore repo --at {} --into-prefix p/", windows[0]["until"].as_str().unwrap());
    let path = segments(&repository).remove(0);
    let file = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    run("list repo").assert_fails(2, &["is missing"]);
    assert!(run("verify repo").with_code(1).stdout.contains("is missing"));
    run(&restore).assert_fails(1, &["is missing"]);
    fs::write(&path, &file[1..]).unwrap();
    assert!(run("verify repo").with_code(1).stdout.contains("is damaged"));
    run(&restore).assert_fails(1, &["is damaged"]);
    fs::write(&path, file).unwrap();
    run(&restore).with_code(0);
    assert_eq!(contents_under(&client, "p/").await, wanted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server: scripts/test.sh --ci"]
async fn an_encrypted_log_in_s3_is_restored_while_its_stream_runs() {
    let (cluster, client) = start(1, &tempfile::tempdir().unwrap()).await;
    let (_server, endpoint) = s3_server();
    fs::write(cluster.home().join("key"), "5a".repeat(32)).unwrap();
    let s3 = |line: &str| {
        let repository = format!("s3://vault/a --s3-endpoint {endpoint} --key-file key");
        let mut command = command(&cluster, &line.replace("repo", &repository));
        // Keep any credential lookup on the mock server.
        command.env("AWS_METADATA_ENDPOINT", &endpoint);
        command.envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")]);
        command
    };
    let run = |line: &str| run_to_exit(&mut s3(line), &[line]);
    // The base is large enough to be restored by SST ingestion. The restore must not use it here,
    // because an ingestion would cause a gap in the running stream's log.
    commit(&client, &[("large".into(), vec![7; 2 << 20].into())]).await;
    let stream = Stream::of(s3(STREAM));
    windows_until(0, run);
    churn(&client, 0).await;
    let (at, wanted) = (quiet_time(&client).await, contents(&client).await);
    churn(&client, 1).await;
    windows_until(at, run);
    assert_ne!(json(run("prune repo --yes"))["deleted_segments"], 0);
    run(&format!("restore repo --at {at} --into-prefix p/")).with_code(0);
    assert!(contents_under(&client, "p/").await == wanted, "the restored data differs");
    stream.stop();
    assert_eq!(json(run("verify repo"))[1]["state"], "intact");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_stream_reports_a_lost_segment_and_takes_a_new_base() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let address = format!("127.0.0.1:{}", free_port());
    let stream = Stream::start(&cluster, &format!("{STREAM} --metrics-listen {address}"));
    stream.wait_for("builds on backup");
    caught_up(&cluster, &client).await;
    fs::remove_file(segments(&repository).pop().unwrap()).unwrap();
    stream.wait_for("has a gap");
    caught_up(&cluster, &client).await;
    check_metrics(&address);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prune_keeps_the_newest_usable_base() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    stream.stop();
    let run = |line: &str| backup(&cluster, line);
    let windows = windows_until(0, run);
    run("create repo").with_code(0);
    assert!(run("prune repo --keep-last 1 --yes").with_code(0).stderr.contains("keeping backup"));
    assert_eq!(windows_until(0, run), windows);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_leaves_the_gc_hold_of_an_older_backup() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    commit(&client, &rows(3_000)).await;
    commit(&client, &[("large".into(), vec![7; 8 << 20].into())]).await;
    client.batch_put(rows(3_000)).await.unwrap();
    let (_, at) = start_and_kill_backup(&cluster);
    let _stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    assert_eq!(advance_safe_point(&cluster, at.as_u64()).await, at);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_restore_delays_only_the_base() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.put("\0quorate/unfinished-restore", "{}").await.unwrap();
    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("retrying: a restore into this cluster is unfinished");
    client.delete("\0quorate/unfinished-restore").await.unwrap();
    caught_up(&cluster, &client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_last_segment_is_a_gap_but_an_unreadable_one_is_not() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    stream.stop();
    let last = segments(&repository).pop().unwrap();
    fs::write(&last, "damaged").unwrap();
    backup(&cluster, STREAM).assert_fails(1, &["has a gap", "checksum"]);
    fs::set_permissions(&last, std::os::unix::fs::PermissionsExt::from_mode(0o200)).unwrap();
    // The superuser can still read the file.
    let is_readable = fs::read(&last).is_ok();
    assert_eq!(backup(&cluster, STREAM).with_code(1).stderr.contains("has a gap"), is_readable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_logged_key_that_is_too_long_for_the_prefix_is_explained() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    client.put(vec![b'k'; (8 << 10) - 2], "").await.unwrap();
    let at = quiet_time(&client).await;
    stream.stop();
    backup(&cluster, &format!("restore repo --at {at} --into-prefix old/"))
        .assert_fails(1, &["leaves 2 bytes", "shorter --into-prefix"]);
    backup(&cluster, &format!("restore repo --at {at} --into-prefix p/")).with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_time_that_a_restore_prints_is_accepted() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let stream = Stream::start(&cluster, STREAM);
    caught_up(&cluster, &client).await;
    client.put("key", "value").await.unwrap();
    caught_up(&cluster, &client).await;
    stream.stop();

    let latest = json(backup(&cluster, "restore repo --at latest --into-prefix first/"));
    let at = latest["at"].as_str().unwrap();
    backup(&cluster, &format!("restore repo --at {at} --into-prefix second/")).with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_is_refused_if_the_newest_backup_is_of_another_cluster() {
    let repository = tempfile::tempdir().unwrap();
    let (old, client) = start(1, &repository).await;
    let stream = Stream::start(&old, STREAM);
    let at = *caught_up(&old, &client).await[0].end();
    stream.stop();
    drop(old);

    let (new, _) = start(1, &repository).await;
    let restore = |what: &str| backup(&new, &format!("restore repo {what}"));
    let base = pruning::name(restore("--at latest --into-prefix a/"));
    backup(&new, "create repo").with_code(0);
    let advice = format!("{base} --at latest");
    restore("--at latest --into-prefix b/").assert_fails(1, &["different clusters", &advice]);
    restore(&format!("{advice} --into-prefix b/")).with_code(0);
    let notes = restore(&format!("--at {at} --into-prefix c/")).with_code(0).stderr;
    assert!(notes.contains("is of another cluster"), "{notes}");
}
