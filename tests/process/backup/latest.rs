//! `latest` restores the newest full backup, `--at latest` the end of the log, and `--keep-log`
//! keeps the times between.

use super::point_in_time::*;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_names_what_it_leaves_out_and_a_prune_keeps_the_promised_times() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let run = |line: &str| backup(&cluster, line);
    run("restore repo --at latest").assert_fails(1, &["no change log"]);
    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("builds on backup");
    churn(&client, 0).await;
    let (at, early) = (quiet_time(&client).await, contents(&client).await);
    churn(&client, 1).await;
    let full = contents(&client).await;
    run("create repo").with_code(0);
    churn(&client, 2).await;
    quiet_time(&client).await;
    let logged = contents(&client).await;
    stream.stop();
    run("prune repo --keep-daily 7 --keep-log 3d --yes").with_code(0);

    let restore = |what: &str| run(&format!("restore repo {what}")).with_code(0).stderr;
    assert!(!restore(&format!("--at {at} --into-prefix a/")).contains("warning"));
    assert!(restore("latest --into-prefix b/").contains("--at latest"));
    assert!(!restore("--at latest --into-prefix c/").contains("warning"));
    for (prefix, wanted) in [("a/", early), ("b/", full), ("c/", logged)] {
        assert!(contents_under(&client, prefix).await == wanted, "{prefix} differs");
    }
    run("create repo").with_code(0);
    assert!(restore("--at latest --into-prefix d/").contains("is newer than"));
    assert!(!restore("latest --into-prefix e/").contains("warning"));
}
