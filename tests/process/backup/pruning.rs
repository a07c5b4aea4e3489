//! `backup delete` and `backup prune` in the presence of running backups, failed prunes and damaged
//! files.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::*;

const CREATE: &str = "create repo --chunk-kib 16 --mib-per-sec 0";

/// Returns the paths and contents of all files below `dir`.
pub(super) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => [(path.clone(), fs::read(path).unwrap())].into(),
    };
    paths.flat_map(read).collect()
}

pub(super) fn name(created: CommandOutput) -> String {
    json(created)["name"].as_str().unwrap().to_owned()
}

/// Creates, prunes, restores and deletes backups. `run` takes a subcommand and its arguments.
async fn check_lifecycle(client: &Client, run: impl Fn(&str, &str) -> CommandOutput) {
    client.batch_put(rows(1_000)).await.unwrap();
    let mut names = Vec::new();
    for value in ["1", "2", "3"] {
        client.put("k/00500", value).await.unwrap();
        names.push(name(run("create", "--chunk-kib 16")));
    }
    run("prune", "--keep-last 2").assert_fails(1, &[&names[0], "--yes"]);
    run("prune", "--keep-last 0 --yes").assert_fails(1, &["at least 1"]);
    run("prune", "--keep-within 6m --yes").assert_fails(1, &["ambiguous"]);
    run("delete", &format!("{} ../x --yes", names[0])).assert_fails(1, &["nothing was deleted"]);
    for keep_all in ["--yes", "--keep-within 1d --yes"] {
        let pruned = json(run("prune", keep_all));
        assert_eq!((&pruned["kept"], &pruned["deleted_chunks"]), (&json!(names), &json!(0)));
    }
    let mut planned = json(run("prune", "--keep-last 2 --dry-run --yes"));
    assert_eq!((&planned["deleted"], &planned["deleted_chunks"]), (&json!([names[0]]), &json!(1)));
    planned["dry_run"] = false.into();
    assert_eq!(json(run("prune", "--keep-last 2 --yes")), planned);
    assert_eq!(json(run("delete", &format!("{} --yes", names[2])))["kept"], json!([names[1]]));

    run("restore", "latest --into-prefix old/").with_code(0);
    assert_eq!(client.get("old/k/00500").await.unwrap().unwrap(), "2");
    assert_eq!(client.scan("old/", "old0", usize::MAX).await.unwrap().len(), 1_000);
    client.delete_range("old/", "old0").await.unwrap();

    // Deleting the last backup deletes every chunk, so the same data is uploaded again.
    let deleted = json(run("delete", &format!("{} --yes", names[1])));
    client.put("k/00500", "2").await.unwrap();
    assert_eq!(json(run("create", "--chunk-kib 16"))["written_bytes"], deleted["freed_bytes"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server: scripts/test.sh --ci"]
async fn only_unused_chunks_are_deleted_in_every_kind_of_repository() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let (_server, endpoint) = s3_server();
    fs::write(cluster.home().join("key"), "a1".repeat(32)).unwrap();
    for place in ["repo/a", "repo/b --key-file key", "s3://vault/a", "s3://vault/ab --key-file key"]
    {
        let run = |verb: &str, rest: &str| {
            let mut line = format!("{verb} {place} {rest}");
            if place.starts_with("s3") {
                line += &format!(" --s3-endpoint {endpoint}");
            }
            let key = [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")];
            run_to_exit(command(&cluster, &line).envs(key), &[&line])
        };
        check_lifecycle(&client, run).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_backup_keeps_its_chunks_or_stores_them_again() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(40_000)).await.unwrap();
    let first = name(backup(&cluster, CREATE));
    let gate = FileGate::for_backup(&cluster);
    let mut slow = command(&cluster, SLOW_BACKUP);
    slow.stdout(Stdio::null()).stderr(Stdio::inherit());
    let mut slow = BackgroundCommand::start(slow);
    let signal = |signal| send_signal(slow.id(), signal);
    let (second, _) = wait_for_checkpoint(&cluster);
    signal(Signal::STOP);
    drop(gate);

    let before = chunks(&repository);
    let deleted = json(backup(&cluster, &format!("delete repo {first} --yes")));
    assert_eq!(deleted["blocked_by"], json!([second]));
    assert_eq!(chunks(&repository), before);

    // The user mistakes the paused backup for an abandoned one.
    backup(&cluster, &format!("delete repo {second} --yes")).with_code(0);
    assert!(chunks(&repository).is_empty());
    signal(Signal::CONT);
    assert!(until("the backup has ended", TIMEOUT, || slow.exit_status()).success());
    backup(&cluster, &format!("verify repo {second}")).with_code(0);
    assert_eq!(json(backup(&cluster, "list repo"))[0]["keys"], 40_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_avoids_the_chunks_of_an_interrupted_prune() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(10)).await.unwrap();
    let first = name(backup(&cluster, CREATE));
    // A directory in the chunk's place stops the prune after it has written its deletion list.
    let (chunk, contents) = files(&repository.path().join("chunks")).pop_first().unwrap();
    fs::remove_file(&chunk).unwrap();
    fs::create_dir(&chunk).unwrap();
    backup(&cluster, &format!("delete repo {first} --yes"))
        .assert_fails(2, &["are deleted", "cannot be removed"]);
    fs::remove_dir(&chunk).unwrap();
    fs::write(&chunk, contents).unwrap();

    assert_ne!(json(backup(&cluster, CREATE))["written_bytes"], 0);
    assert_eq!(json(backup(&cluster, CREATE))["written_bytes"], 0);
    backup(&cluster, "prune repo --yes").with_code(0);
    assert!(!chunk.exists());
    backup(&cluster, "verify repo").with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_manifest_protects_all_chunks_and_stray_files_stay() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(10)).await.unwrap();
    let [first, second] = [(); 2].map(|()| name(backup(&cluster, CREATE)));
    let (chunk, _) = files(&repository.path().join("chunks")).pop_first().unwrap();
    let strays = [chunk.with_extension("bak"), repository.path().join("chunks/README")];
    let manifest = repository.path().join("backups").join(&first);
    for file in strays.iter().chain([&manifest]) {
        fs::write(file, "text").unwrap();
    }
    let before = files(repository.path());
    backup(&cluster, "prune repo --keep-last 1 --yes").assert_fails(1, &[&first, "is damaged"]);
    backup(&cluster, &format!("delete repo {first} {second} --dry-run")).with_code(0);
    assert_eq!(files(repository.path()), before);

    fs::remove_file(&manifest).unwrap();
    std::os::unix::fs::symlink("unmounted", &manifest).unwrap();
    backup(&cluster, &format!("delete repo {second} --yes")).assert_fails(2, &["cannot be opened"]);
    assert!(chunk.exists());
    backup(&cluster, &format!("delete repo {first} --yes")).with_code(0);
    assert_eq!(BTreeSet::from_iter(files(repository.path()).into_keys()), strays.into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absent_manifests_do_not_make_all_chunks_unused() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    client.batch_put(rows(10)).await.unwrap();
    backup(&cluster, CREATE).with_code(0);
    let chunks = repository.path().join("chunks");
    let manifests = repository.path().join("backups");
    let before = files(&chunks);

    fs::rename(&manifests, repository.path().join("elsewhere")).unwrap();
    backup(&cluster, "prune repo --yes").assert_fails(1, &["no manifest", "create that directory"]);
    std::os::unix::fs::symlink("unmounted", &manifests).unwrap();
    backup(&cluster, "prune repo --yes").assert_fails(1, &["cannot be listed"]);
    fs::remove_file(&manifests).unwrap();
    fs::create_dir(&manifests).unwrap();
    backup(&cluster, "prune repo --keep-last 7 --yes").assert_fails(1, &["no manifest"]);
    assert_eq!(files(&chunks), before);

    backup(&cluster, "prune repo --yes").with_code(0);
    assert!(files(&chunks).is_empty());
    backup(&cluster, "prune repo --keep-last 7 --yes").with_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_lacks_a_chunk_does_not_replace_an_intact_one() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let chunks = repository.path().join("chunks");
    client.put("key", "old").await.unwrap();
    backup(&cluster, CREATE).with_code(0);
    let old_chunks = files(&chunks);
    client.put("key", "new").await.unwrap();
    backup(&cluster, CREATE).with_code(0);
    let new_chunk = files(&chunks).into_keys().find(|path| !old_chunks.contains_key(path)).unwrap();
    fs::remove_file(new_chunk).unwrap();

    let before = files(repository.path());
    backup(&cluster, "prune repo --keep-last 1 --yes").assert_fails(1, &["would be kept"]);
    assert_eq!(files(repository.path()), before);
}
