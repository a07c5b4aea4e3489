//! Encrypted repositories: what they reveal, wrong keys, tampering and older releases.

use std::fs;

use super::point_in_time::{STREAM, Stream};
use super::pruning::{files, name};
use super::*;

/// The file that marks a repository as encrypted. Older releases read it as a too-new manifest.
const MARKER: &str = "backups/99991231T235959.999Z";

/// Starts a cluster with one key-value pair, and writes the key files `key` and `other`.
async fn start_with_keys(repository: &tempfile::TempDir) -> (Cluster, Client) {
    let (cluster, client) = start(1, repository).await;
    client.put("secret-key", "hidden-value").await.unwrap();
    for (file, byte) in [("key", "a1"), ("other", "b2")] {
        fs::write(cluster.home().join(file), byte.repeat(32) + "\n").unwrap();
    }
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_readable_or_changed_without_the_right_key() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, _) = start_with_keys(&repository).await;
    backup(&cluster, "create plain").with_code(0);
    backup(&cluster, "create plain --key-file key").assert_fails(1, &["is not encrypted"]);
    let delete =
        format!("delete repo {} --yes", name(backup(&cluster, "create repo --key-file key")));

    let (plain, before) = (files(&cluster.home().join("plain/chunks")), files(repository.path()));
    let digest = plain.keys().next().unwrap().file_name().unwrap().to_str().unwrap();
    for secret in ["secret-key", "hidden-value", digest] {
        let reveals = |(path, file): (&PathBuf, &Vec<u8>)| {
            format!("{} {}", path.display(), file.escape_ascii()).contains(secret)
        };
        assert!(plain.iter().any(reveals) && !before.iter().any(reveals), "{secret}");
    }

    fs::write(cluster.home().join("phrase"), "correct horse battery staple\n").unwrap();
    for line in [
        "create repo",
        "list repo",
        "verify repo",
        "restore repo latest",
        "prune repo --yes",
        &delete,
    ] {
        backup(&cluster, line).assert_fails(1, &["is encrypted", "--key-file"]);
        for (file, error) in
            [("other", "different key"), ("absent", "cannot be read"), ("phrase", "passphrase")]
        {
            backup(&cluster, &format!("{line} --key-file {file}")).assert_fails(1, &[error]);
        }
    }
    assert_eq!(files(repository.path()), before);

    // The marker is not needed to read the backups, or to detect a wrong key.
    fs::write(repository.path().join(MARKER), "").unwrap();
    backup(&cluster, "list repo --key-file key").assert_fails(1, &[MARKER, "remove it"]);
    fs::remove_file(repository.path().join(MARKER)).unwrap();
    backup(&cluster, "create repo --key-file other").assert_fails(1, &["different key"]);
    backup(&cluster, "verify repo --key-file key").with_code(0);
    assert_eq!(json(backup(&cluster, "create repo --key-file key"))["written_bytes"], 0);
    assert!(repository.path().join(MARKER).exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tampering_is_detected_and_a_killed_backup_resumes() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start_with_keys(&repository).await;
    let run = |line: &str| backup(&cluster, &format!("{line} --key-file key"));
    let data = repository.path().join("encrypted");
    let first = name(run("create repo"));
    let (chunk, mut contents) = files(&data.join("chunks")).pop_first().unwrap();
    contents[45] ^= 1;
    fs::write(chunk, contents).unwrap();
    assert!(run("verify repo").with_code(1).stdout.contains("tampered"));
    let second = name(run("create repo --repair"));
    run("verify repo").with_code(0);

    // An authentic manifest is rejected under another name.
    fs::copy(data.join("backups").join(first), data.join("backups").join(&second)).unwrap();
    run("restore repo latest --overwrite").assert_fails(1, &[&second, "tampered"]);
    run(&format!("delete repo {second} --yes")).with_code(0);

    client.batch_put(rows(40_000)).await.unwrap();
    // The manifest is unreadable, so find a late chunk by the time at which a backup writes it.
    let probe = name(run("create repo --chunk-kib 16 --mib-per-sec 0"));
    let written_at = |path: &PathBuf| path.metadata().unwrap().modified().unwrap();
    let late_chunk = files(&data.join("chunks")).into_keys().max_by_key(written_at).unwrap();
    run(&format!("delete repo {probe} --yes")).with_code(0);
    let gate = FileGate::at(late_chunk);
    let slow =
        BackgroundCommand::start(command(&cluster, &format!("{SLOW_BACKUP} --key-file key")));
    until("a checkpoint", TIMEOUT, || {
        let listed = json(run("list repo"));
        listed[1]["keys"].as_u64().filter(|keys| *keys > 0).ok_or(listed.to_string())
    });
    drop((slow, gate));
    let checkpoint = fs::read(data.join(format!("pending/{}", client.cluster_id()))).unwrap();
    assert!(!checkpoint.escape_ascii().to_string().contains("k/00000"));
    assert_ne!(json(run("create repo"))["resumed_keys"], 0);
    run("verify repo").with_code(0);
}

/// Simulates an older release by renaming the marker and the data, so that this release does not
/// recognize them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_that_does_not_know_the_marker_writes_nothing() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, _) = start_with_keys(&repository).await;
    // If the `pending` directory already exists, older releases are blocked in the same way as in
    // an S3 bucket: by a checkpoint that they cannot resume.
    fs::create_dir_all(repository.path().join("b/pending")).unwrap();
    for (place, error) in [("repo/a", "Not a directory"), ("repo/b", "ahead of placement")] {
        backup(&cluster, &format!("create {place} --key-file key")).with_code(0);
        let root = cluster.home().join(place);
        fs::rename(root.join(MARKER), root.join(MARKER.replace("9999", "9998"))).unwrap();
        fs::rename(root.join("encrypted"), root.join("unknown")).unwrap();
        let before = files(&root);
        let created = backup(&cluster, &format!("create {place}"));
        assert!(created.code != 0 && created.stderr.contains(error), "{created:?}");
        backup(&cluster, &format!("restore {place} latest")).assert_fails(1, &["newer release"]);
        assert_eq!(files(&root), before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_repository_never_becomes_a_plain_one() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, _) = start_with_keys(&repository).await;
    let [vault, away] = ["vault", "away"].map(|name| cluster.home().join(name));
    let line = STREAM.replace("repo", "vault");
    let stream = Stream::start(&cluster, &format!("{line} --key-file key"));
    stream.wait_for("builds on backup");
    fs::rename(&vault, &away).unwrap();
    until("the new repository is marked", TIMEOUT, || {
        fs::metadata(vault.join(MARKER)).map_err(|error| error.to_string())
    });
    drop(stream);

    let assert_refused = |place: &str| {
        let before = files(&away);
        for line in ["create repo", "stream repo", "list repo", "prune repo --yes"] {
            backup(&cluster, &line.replace("repo", place)).assert_fails(1, &["is encrypted"]);
        }
        assert_eq!(files(&away), before);
    };
    assert_refused("away/encrypted");
    fs::remove_file(away.join(MARKER)).unwrap();
    fs::remove_file(away.join("pending")).unwrap();
    assert_refused("away");

    // An encrypted repository appears under a stream without a key, as when a volume is mounted.
    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("builds on backup");
    fs::rename(vault.join(MARKER), repository.path().join(MARKER)).unwrap();
    stream.wait_for("is encrypted");
}
