//! `latest` restores the newest state or names the alternatives, and no prune deletes that state.

use std::fs;

use super::point_in_time::*;
use super::pruning::{files, name};
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latest_is_the_newest_state_or_a_refusal_and_a_prune_keeps_it() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let run = |line: &str| backup(&cluster, line);
    run("restore repo --at latest").assert_fails(1, &["no complete backup"]);
    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("builds on backup");
    churn(&client, 0).await;
    let (at, early) = (quiet_time(&client).await, contents(&client).await);
    churn(&client, 1).await;
    let (full, second) = (contents(&client).await, name(run("create repo")));
    caught_up(&cluster, &client).await;
    churn(&client, 2).await;
    quiet_time(&client).await;
    let logged = contents(&client).await;
    stream.stop();
    run("prune repo --keep-daily 7 --keep-log 3d --yes").with_code(0);

    let restore =
        |what: &str, prefix: &str| run(&format!("restore repo {what} --into-prefix {prefix}"));
    assert!(!restore(&format!("--at {at}"), "a/").with_code(0).stderr.contains("warning"));
    assert!(restore(&second, "b/").with_code(0).stderr.contains("leaves out the changes"));
    assert!(!restore("latest", "c/").with_code(0).stderr.contains("warning"));
    run("restore repo latest --overwrite").assert_fails(1, &["--overwrite cannot", &second]);

    // Only the second backup has chunks. The first one and the log lead to the same state.
    let (chunk, intact) = files(&repository.path().join("chunks")).pop_first().unwrap();
    let assert_prune_refuses = || {
        let before = files(repository.path());
        for rule in ["--keep-last 1", "--keep-log 1ms"] {
            run(&format!("prune repo {rule} --yes")).assert_fails(1, &["would be kept", &second]);
        }
        assert!(files(repository.path()) == before, "a refused prune has changed files");
    };
    flip(&chunk);
    assert_prune_refuses();
    fs::write(&chunk, &intact[1..]).unwrap();
    assert_prune_refuses();
    fs::remove_file(&chunk).unwrap();
    assert_prune_refuses();
    assert_ne!(json(restore("latest", "d/"))["name"], second);
    fs::write(&chunk, intact).unwrap();

    // A refusal writes nothing, and its advice works.
    let mut log = segments(&repository);
    let (last, next_to_last) = (log.pop().unwrap(), log.pop().unwrap());
    let follow_advice = |problem: &str, prefix: &str| {
        let refusal = restore("latest", prefix).with_code(1).stderr;
        assert!(refusal.contains(problem), "{refusal}");
        restore(refusal.rsplit('`').nth(1).unwrap(), prefix).with_code(0);
    };
    flip(&last);
    follow_advice("is damaged", "e/");
    assert!(run("verify repo latest").with_code(1).stdout.contains("is damaged"));
    flip(&last);
    let away = cluster.home().join("away");
    for (lost, prefix) in [(next_to_last, "f/"), (repository.path().join("log"), "g/")] {
        fs::rename(&lost, &away).unwrap();
        follow_advice("missing", prefix);
        fs::rename(&away, &lost).unwrap();
    }
    for (prefix, wanted) in
        [("a/", &early), ("b/", &full), ("c/", &logged), ("d/", &logged), ("g/", &full)]
    {
        assert!(contents_under(&client, prefix).await == *wanted, "{prefix} differs");
    }

    let third = name(run("create repo"));
    assert_eq!(json(restore("--at latest", "h/"))["name"], third);
    assert_eq!(json(restore("latest --overwrite", "i/"))["name"], third);
}
