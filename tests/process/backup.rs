//! Backups that are interrupted, corrupted and restored elsewhere, in a directory and in S3.

mod clocks;
mod configuration;
mod encryption;
mod forks;
mod gate;
mod latest;
mod locations;
pub(crate) mod point_in_time;
mod pruning;
mod quotas;
mod released;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, Timestamp, Ttl};
use quorate_test_support::{
    BackgroundCommand, Cluster, ClusterShape, CommandOutput, eventually, free_port, http, isolated,
    program, run_to_exit, send_signal, until,
};
use rustix::process::Signal;
use serde_json::Value;
use tikv_client::{Config, RawClient, TransactionClient};

use self::gate::FileGate;

const TIMEOUT: Duration = Duration::from_secs(90);
const DAY: Duration = Duration::from_secs(86_400);
const SLOW_BACKUP: &str = "create repo --chunk-kib 16 --mib-per-sec 1";

fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new(program());
    // Do not inherit the user's credentials or proxy.
    command.env_clear().arg("backup").args(line.split(' '));
    if !line.starts_with("stream") {
        command.args(["-o", "json"]);
    }
    let mut command = isolated(command, cluster.home());
    command.env("QUORATE_PLACEMENT", cluster.placement_addresses().join(","));
    command
}

fn backup(cluster: &Cluster, line: &str) -> CommandOutput {
    run_to_exit(&mut command(cluster, line), &[line])
}

#[track_caller]
fn json(output: CommandOutput) -> Value {
    serde_json::from_str(&output.with_code(0).stdout).unwrap()
}

/// Starts a cluster whose `repo` directory links to `repository`.
async fn start(stores: usize, repository: &tempfile::TempDir) -> (Cluster, Client) {
    let cluster = Cluster::start(ClusterShape { stores, ..ClusterShape::small() }).await;
    std::os::unix::fs::symlink(repository, cluster.home().join("repo")).unwrap();
    let client = cluster.client().await.with_deadline(TIMEOUT);
    (cluster, client)
}

async fn commit(client: &Client, pairs: &[(Bytes, Bytes)]) {
    let put = |txn: quorate_client::Transaction| async move {
        pairs.iter().cloned().try_for_each(|(key, value)| txn.put(key, value))
    };
    client.transaction(put).await.unwrap();
}

fn rows(count: usize) -> Vec<(Bytes, Bytes)> {
    (0..count).map(|n| (format!("k/{n:05}").into(), format!("{n:0100}").into())).collect()
}

/// Returns all raw and transactional key-value pairs.
async fn contents(client: &Client) -> [BTreeMap<Bytes, Bytes>; 2] {
    let raw = client.scan("", "", usize::MAX).await.unwrap();
    let transactional = client.begin().await.unwrap().scan("", "", usize::MAX).await.unwrap();
    [raw, transactional].map(BTreeMap::from_iter)
}

/// Returns the inodes of all chunk files. A rewritten chunk has a new inode.
fn chunks(repository: &tempfile::TempDir) -> BTreeSet<u64> {
    let entries = |dir: PathBuf| dir.read_dir().unwrap().map(|item| item.unwrap().path());
    let files = entries(repository.path().join("chunks")).flat_map(entries);
    files.filter(|file| !is_partial(file)).map(|file| file.metadata().unwrap().ino()).collect()
}

/// Returns whether a chunk or a segment is still being written, or was when its writer was killed.
fn is_partial(file: &Path) -> bool {
    file.file_name().unwrap().as_encoded_bytes().starts_with(b".")
}

/// Flips one bit of a file.
fn flip(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(file, bytes).unwrap();
}

/// Waits until a restore has checked its files and claimed the cluster.
async fn wait_for_restore(client: &Client) {
    eventually("the restore has started", TIMEOUT, || async {
        client.get("\0quorate/unfinished-restore").await.unwrap().ok_or("no marker".to_owned())
    })
    .await;
}

/// Starts a restore of several MiB, which a rate limit holds, and kills it.
async fn start_and_kill_restore(cluster: &Cluster, client: &Client, line: &str) {
    let _running = BackgroundCommand::start(command(cluster, &format!("{line} --mib-per-sec 1")));
    wait_for_restore(client).await;
}

/// Starts a backup and kills it after its first checkpoint. Returns its name and timestamp.
fn start_and_kill_backup(cluster: &Cluster) -> (String, Timestamp) {
    let _gate = FileGate::for_backup(cluster);
    let _running = BackgroundCommand::start(command(cluster, SLOW_BACKUP));
    wait_for_checkpoint(cluster)
}

/// Waits for a backup that has stored something.
fn wait_for_checkpoint(cluster: &Cluster) -> (String, Timestamp) {
    until("a checkpoint", TIMEOUT, || {
        let listed = json(backup(cluster, "list repo"));
        let last = listed.as_array().unwrap().last();
        let last = last.filter(|last| last["state"] == "unfinished" && last["keys"] != 0);
        let last = last.ok_or(listed.to_string())?;
        let at = Timestamp::from_u64(last["timestamp"].as_str().unwrap().parse().unwrap());
        Ok((last["name"].as_str().unwrap().to_owned(), at))
    })
}

/// Shortens the GC retention until the safe point reaches `target_ts`, and returns the safe point.
async fn advance_safe_point(cluster: &Cluster, target_ts: u64) -> Timestamp {
    let placement = cluster.placement().await;
    // Wait until the target is older than the new retention. The safe point never advances by less
    // than a minimum step, so if it stopped just below a backup's service safe point, it could
    // never reach it.
    let due_ms = Timestamp::from_u64(target_ts).physical_ms + 1_500;
    eventually("one safe point update can reach the target", TIMEOUT, || async {
        let now = placement.timestamp().await.map_err(|error| error.to_string())?;
        (now.physical_ms > due_ms).then_some(()).ok_or(format!("{now:?}"))
    })
    .await;
    cluster.quorate(&["settings", "set", "gc.retention_ms=1000"]).with_code(0);
    let reached = eventually("the safe point rises", TIMEOUT, || async {
        let now = placement.hold_safe_point("test", Timestamp::from_u64(0), Duration::ZERO).await;
        let now = now.map_err(|error| error.to_string())?;
        (now.as_u64() >= target_ts).then_some(now).ok_or(format!("{now:?}"))
    })
    .await;
    cluster.quorate(&["settings", "set", "gc.retention_ms=3600000"]).with_code(0);
    reached
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_restores_into_a_larger_cluster_across_kills() {
    let repository = tempfile::tempdir().unwrap();
    let (source, client) = start(1, &repository).await;
    source.split(client.placement(), vec!["k/01500".into(), "m".into()]).await;
    let mut pairs = rows(3_000);
    pairs.push(("large".into(), vec![7; 8 << 20].into()));
    pairs.push((vec![b'n'; 8 << 10].into(), "the longest key".into()));
    pairs.push((vec![0xff; 3].into(), "behind the sentinel".into()));
    pairs.push((vec![0].into(), "".into()));
    commit(&client, &pairs).await;
    client.batch_put(pairs).await.unwrap();
    client.put_with_ttl("lease", "mine", DAY).await.unwrap();
    let config = Config::default().with_timeout(TIMEOUT);
    let v2 = config.clone().with_default_keyspace();
    let raw = RawClient::new_with_config(source.placement_addresses(), v2.clone()).await.unwrap();
    raw.put("of".to_owned(), "version 2").await.unwrap();
    for config in [config, v2] {
        let other = TransactionClient::new_with_config(source.placement_addresses(), config);
        let mut txn = other.await.unwrap().begin_optimistic().await.unwrap();
        txn.put(String::new(), "the empty key").await.unwrap();
        txn.commit().await.unwrap();
    }
    let wanted = contents(&client).await;

    // The backup excludes later commits, and holds back GC.
    let (name, at) = start_and_kill_backup(&source);
    backup(&source, "restore repo latest").assert_fails(1, &["no complete backup"]);
    commit(&client, &[(vec![0xff; 3].into(), "later".into()), ("z".into(), "later".into())]).await;
    assert_eq!(advance_safe_point(&source, at.as_u64()).await, at);
    let first = json(backup(&source, "create repo --chunk-kib 16"));
    assert_eq!(first["name"], name);
    assert_ne!(first["resumed_keys"], 0);
    assert_eq!(first["keys"], wanted[0].len() + wanted[1].len());

    // A backup whose service safe point has expired starts over, and stores only changed chunks.
    let before = chunks(&repository);
    client.delete_range("k/00100", "k/00110").await.unwrap();
    let (late, at) = start_and_kill_backup(&source);
    client
        .placement()
        .hold_safe_point(&format!("backup {late}"), at, Duration::ZERO)
        .await
        .unwrap();
    advance_safe_point(&source, at.as_u64() + 1).await;
    let second = backup(&source, "create repo --chunk-kib 16");
    assert!(second.stderr.contains("the safe point has passed"), "{second:?}");
    let (second, number) = (json(second), |value: &Value| value.as_u64().unwrap());
    assert_eq!(number(&second["keys"]), number(&first["keys"]) + 1 - 10);
    let stored = number(&json(backup(&source, "list repo"))[0]["stored_bytes"]);
    assert!(number(&second["written_bytes"]) * 10 < stored, "{second} of {stored}");
    // Count the new chunk files too, because the killed run already stored some chunks.
    let after = chunks(&repository);
    let new = after.difference(&before).count();
    assert!(
        before.len() > 20 && (1..=5).contains(&new),
        "{new} new chunks, compared with {}",
        before.len()
    );
    backup(&source, "restore repo latest").assert_fails(1, &["not empty", "--overwrite"]);
    backup(&source, "restore repo latest --into-prefix p").assert_fails(1, &["leaves 0 bytes"]);
    drop(source);

    let (target, client) = start(3, &repository).await;
    let restore = format!("restore repo {name} --region-mib 1");
    start_and_kill_restore(&target, &client, &restore).await;
    let gate = FileGate::for_restore(repository.path(), &name);
    let running = BackgroundCommand::start(command(&target, &restore));
    eventually("a checkpoint", TIMEOUT, || async {
        // An unfinished restore keeps its progress in this marker key.
        let marker = client.get("\0quorate/unfinished-restore").await.unwrap().ok_or("none")?;
        let marker: Value = serde_json::from_slice(&marker).unwrap();
        (marker["chunks"] != 0).then_some(()).ok_or(marker.to_string())
    })
    .await;
    drop((running, gate));
    let other = format!("restore repo {}", second["name"].as_str().unwrap());
    for other in [&other, "restore repo latest"] {
        backup(&target, other).assert_fails(1, &[&name, "unfinished"]);
    }
    backup(&target, "create repo").assert_fails(1, &["unfinished"]);
    assert_ne!(json(backup(&target, &format!("restore repo {name}")))["resumed_chunks"], 0);
    assert!(contents(&client).await == wanted, "the restored data differs");
    let ttl = client.ttl("lease").await.unwrap();
    assert!(matches!(ttl, Some(Ttl::Left(left)) if left > DAY / 2 && left < DAY * 2), "{ttl:?}");
    assert_eq!(client.ttl("k/00001").await.unwrap(), Some(Ttl::Forever));
    assert!(client.placement().scan_regions("k", "m", 0).await.unwrap().len() > 1, "not split");
    backup(&target, "create repo --chunk-kib 16").with_code(0);
    backup(&target, "restore repo latest").assert_fails(1, &["different clusters"]);
    // `--at` would conflict with `--overwrite`.
    let advice = format!("`{}`", second["name"].as_str().unwrap());
    backup(&target, "restore repo latest --overwrite").assert_fails(1, &[&advice]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_recent_backups_resume_and_restores_keep_their_mode() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(40_000)).await.unwrap();
    let (name, _) = start_and_kill_backup(&cluster);
    // Make the checkpoint look old, although none of its versions were collected.
    let pending = repository.path().join(format!("pending/{}", client.cluster_id()));
    let text = std::fs::read_to_string(&pending).unwrap();
    let mut manifest: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
    manifest["checkpoint_ms"] = 1.into();
    std::fs::write(&pending, format!("{manifest}\n")).unwrap();
    let (tool, flags) = if cfg!(target_os = "macos") {
        ("shasum", &["-a", "256"][..])
    } else {
        ("sha256sum", &[][..])
    };
    let sum = Command::new(tool).args(flags).arg(&pending).output().unwrap().stdout;
    std::fs::write(&pending, format!("{manifest}\n{}\n", sum[..64].escape_ascii())).unwrap();
    let chunk_dir = repository.path().join("chunks/00");
    std::fs::create_dir_all(&chunk_dir).unwrap();
    let partial = ["old", "new"].map(|id| chunk_dir.join(format!(".chunk-{id}")));
    std::fs::File::create(&partial[0]).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    std::fs::File::create(&partial[1]).unwrap();
    let rerun = backup(&cluster, "create repo --chunk-kib 16");
    assert_eq!(
        partial.map(|file| file.exists()),
        [false, true],
        "the recent partial chunk is kept, because another run may be writing it"
    );
    assert!(rerun.stderr.contains("abandoned too long ago"), "{rerun:?}");
    let rerun = json(rerun);
    assert_ne!(rerun["name"], name);

    start_and_kill_restore(&cluster, &client, "restore repo latest --overwrite").await;
    assert_eq!(json(backup(&cluster, "restore repo latest"))["ingested_bytes"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_of_two_concurrent_backups_wins() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(80_000)).await.unwrap();
    let gate = FileGate::for_backup(&cluster);
    let (mut slow, output_file) = (command(&cluster, SLOW_BACKUP), cluster.home().join("output"));
    slow.stdout(std::fs::File::create(&output_file).unwrap()).stderr(Stdio::inherit());
    let mut slow = BackgroundCommand::start(slow);
    let signal = |signal| send_signal(slow.id(), signal);
    let (name, _) = wait_for_checkpoint(&cluster);
    signal(Signal::STOP);
    drop(gate);
    let quick = json(backup(&cluster, "create repo"));
    let manifest = || std::fs::read(repository.path().join(format!("backups/{name}"))).unwrap();
    let first = manifest();
    // The slow run has yet to read this key, so its manifest would differ. It must not replace the
    // first manifest, which a restore may be using.
    client.put("z", "later").await.unwrap();
    signal(Signal::CONT);
    assert!(until("the slow backup has ended", TIMEOUT, || slow.exit_status()).success());
    let slow: Value = serde_json::from_slice(&std::fs::read(&output_file).unwrap()).unwrap();
    assert!(manifest() == first, "the manifest was replaced");
    assert_eq!((&slow["name"], &slow["keys"]), (&quick["name"], &quick["keys"]));
    backup(&cluster, "verify repo").with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_chunk_is_reported_and_blocks_a_restore_until_it_is_repaired() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(10)).await.unwrap();
    let name = json(backup(&cluster, "create repo"))["name"].as_str().unwrap().to_owned();
    let only_entry = |dir: PathBuf| dir.read_dir().unwrap().next().unwrap().unwrap().path();
    let manifest = only_entry(repository.path().join("backups"));
    let restore = format!("restore repo {name} --into-prefix old/");
    for file in [&only_entry(only_entry(repository.path().join("chunks"))), &manifest] {
        flip(file);
        let message = format!("{} is damaged", file.file_name().unwrap().display());
        assert!(backup(&cluster, "verify repo").with_code(1).stdout.contains(&message));
        backup(&cluster, &restore).assert_fails(1, &[&message]);
        assert_eq!(client.scan("old/", "", 1).await.unwrap(), []);
    }
    backup(&cluster, "list repo").assert_fails(2, &[&name, "is damaged"]);
    flip(&manifest);
    // Make a chunk unreadable even for root, as on a bad sector.
    let chunk = only_entry(only_entry(repository.path().join("chunks")));
    std::fs::remove_file(&chunk).unwrap();
    std::os::unix::fs::symlink(&chunk, &chunk).unwrap();
    let verified = backup(&cluster, "verify repo").with_code(1).stdout;
    assert!(verified.contains(&name) && verified.contains("cannot be read"), "{verified}");
    backup(&cluster, "create repo").with_code(0);
    flip(&chunk);
    assert!(backup(&cluster, "create repo").with_code(0).stderr.contains("writing it again"));
    assert_eq!(json(backup(&cluster, "verify repo"))[0]["state"], "intact");
    backup(&cluster, &restore).with_code(0);
    assert_eq!(client.scan("old/", "", 99).await.unwrap().len(), 10);

    // A key that has expired since the backup is not restored.
    client.put_with_ttl("brief", "", Duration::from_secs(2)).await.unwrap();
    let keys = json(backup(&cluster, "create repo"))["keys"].as_u64().unwrap();
    let over_ms = client.placement().timestamp().await.unwrap().physical_ms + 3_000;
    eventually("the key expires", TIMEOUT, || async {
        let is_over = client.placement().timestamp().await.unwrap().physical_ms > over_ms;
        (is_over && client.get("brief").await.unwrap().is_none()).then_some(()).ok_or(String::new())
    })
    .await;
    assert_eq!(
        json(backup(&cluster, "restore repo latest --overwrite"))["expired_keys"],
        keys - 20
    );
    assert_eq!(client.get("brief").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_backups_and_streams_do_not_build_on_damaged_chunks() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(1_000)).await.unwrap();
    let (name, _) = start_and_kill_backup(&cluster);
    let damage = || {
        let files = pruning::files(&repository.path().join("chunks")).into_keys();
        files.filter(|file| !is_partial(file)).for_each(|file| flip(&file));
    };
    damage();
    assert_eq!(json(backup(&cluster, "create repo --chunk-kib 16"))["name"], name);
    backup(&cluster, "verify repo").with_code(0);

    for _ in 0..2 {
        let stream = point_in_time::Stream::start(&cluster, "stream repo --chunk-kib 16");
        stream.wait_for("builds on backup");
        stream.stop();
        backup(&cluster, "verify repo").with_code(0);
        damage();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_ingests_on_all_replicas_or_falls_back_to_writes() {
    let repository = tempfile::tempdir().unwrap();
    let (source, client) = start(1, &repository).await;
    // Values on both sides of the limit for inlining in the write record.
    let pair = |n: usize| (format!("k/{n:05}").into(), vec![n as u8; n].into());
    let pairs: Vec<_> = (0..2_500).map(pair).collect();
    commit(&client, &pairs).await;
    client.batch_put(pairs).await.unwrap();
    client.put_with_ttl("k/lease", "mine", DAY).await.unwrap();
    let wanted = contents(&client).await;
    backup(&source, "create repo --chunk-kib 256").with_code(0);
    drop(source);

    let (mut target, client) = start(3, &repository).await;
    target.split(client.placement(), vec!["k/02000".into()]).await;
    target.wait_healthy().await;
    let output = backup(&target, "restore repo latest --concurrency 1");
    let (notes, restored) = (output.stderr.clone(), json(output));
    assert_eq!(restored["ingested_bytes"], restored["bytes"], "{notes}");
    // Kill each store in turn, so that other replicas serve the data.
    for store in 0..3 {
        target.stores[store].kill();
        assert!(contents(&client).await == wanted, "the data differs without store {store}");
        if store < 2 {
            target.stores[store].start();
            target.wait_healthy().await;
        }
    }
    assert!(matches!(client.ttl("k/lease").await.unwrap(), Some(Ttl::Left(_))));
    commit(&client, &[("k/00007".into(), "later".into())]).await;
    assert_eq!(client.begin().await.unwrap().get("k/00007").await.unwrap().unwrap(), "later");

    let output = backup(&target, "restore repo latest --into-prefix old/");
    assert!(output.stderr.contains("falling back to ordinary writes"), "{output:?}");
    assert_eq!(json(output)["ingested_bytes"], 0);
    assert_eq!(contents(&client).await.map(|all| all.len()), wanted.map(|all| 2 * all.len()));
}

/// Starts moto, a mock S3 server, with the bucket `vault`, and returns it with its endpoint.
fn s3_server() -> (BackgroundCommand, String) {
    let moto = std::env::var_os("QUORATE_MOTO")
        .expect("set QUORATE_MOTO to the path of moto_server, as in scripts/test.sh");
    let (mut moto, port) = (Command::new(moto), free_port());
    moto.args(["-H", "127.0.0.1", "-p", &port.to_string()])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    moto.env("AWS_EC2_METADATA_DISABLED", "true");
    let (server, address) = (BackgroundCommand::start(moto), format!("127.0.0.1:{port}"));
    let socket = until("moto listens", TIMEOUT, || {
        http::connect(&address, TIMEOUT).map_err(|error| error.to_string())
    });
    let sent = http::send(socket, "PUT", Some(&address), "/vault", "");
    assert_eq!(sent.and_then(http::read_status).unwrap(), 200);
    (server, format!("http://{address}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server: scripts/test.sh --ci"]
async fn s3_backup_resolves_locks_of_crashed_clients() {
    let (cluster, client) = start(1, &tempfile::tempdir().unwrap()).await;
    for crash_point in ["locked", "committed"] {
        let mut crashing = Command::new(std::env::current_exe().unwrap());
        crashing.args(["--ignored", "--exact", "transactions::crashed_clients::crashing_client"]);
        crashing.env("TEST_DEATH", format!("{crash_point}@{}", cluster.placement_addresses()[0]));
        run_to_exit(&mut crashing, &[crash_point]).with_code(0);
    }
    client.batch_put(rows(500)).await.unwrap();
    let (_server, endpoint) = s3_server();
    let s3 = |line: &str, credentials: &[(&str, &str)]| {
        let mut command = command(&cluster, &format!("{line} --s3-endpoint {endpoint}"));
        // Keep any credential lookup on the mock server.
        command.env("AWS_METADATA_ENDPOINT", &endpoint).envs(credentials.iter().copied());
        run_to_exit(&mut command, &[line])
    };
    let key = &[("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")];
    s3("list s3://vault/a/b", &[]).assert_fails(1, &["no credentials", "AWS_ACCESS_KEY_ID"]);
    s3("create s3://absent", key).assert_fails(1, &["s3://absent", "NoSuchBucket"]);
    let create = "create s3://vault/a/b --chunk-kib 16";
    assert_eq!(json(s3(create, key))["keys"], 503);
    assert_eq!(json(s3(create, key))["written_bytes"], 0);
    assert_eq!(json(s3("list s3://vault/a/b", key)).as_array().unwrap().len(), 2);
    assert_eq!(json(s3("verify s3://vault/a/b", key))[1]["state"], "intact");
    let wanted = contents(&client).await.map(|pairs| {
        let copy = |(key, value): (Bytes, _)| (Bytes::from([b"old/", &key[..]].concat()), value);
        pairs.clone().into_iter().map(copy).chain(pairs).collect::<BTreeMap<_, _>>()
    });
    s3("restore s3://vault/a/b latest --into-prefix old/", key).with_code(0);
    assert_eq!(contents(&client).await, wanted);
}
