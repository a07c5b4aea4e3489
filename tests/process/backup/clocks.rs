//! `status` and `restore --at` report by how much placement's clock differs from real time.

use quorate_test_support::WallClock;

use super::point_in_time::*;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lead_that_a_sole_members_clock_leaves_is_reported() {
    let repository = tempfile::tempdir().unwrap();
    let (mut cluster, client) = start(1, &repository).await;
    let clock = match WallClock::new(cluster.home()) {
        Ok(clock) => clock,
        Err(error) => return crate::skip(error),
    };
    clock.shift(8 * 3_600).unwrap();
    clock.install(&mut cluster.placements[0]);
    cluster.placements[0].kill();
    cluster.placements[0].start();
    cluster.wait_healthy().await;
    crate::clocks::await_status(&cluster, 2, &["8 h ahead of the clock of this machine"]);
    clock.shift(0).unwrap();
    crate::clocks::await_status(&cluster, 2, &["issues timestamps 8 h ahead"]);

    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("builds on backup");
    quiet_time(&client).await;
    stream.stop();
    let windows = json(backup(&cluster, "list repo --windows"));
    let restore = format!("restore repo --at {}", windows[0]["until"].as_str().unwrap());
    backup(&cluster, "restore repo --at 8h").assert_fails(1, &["outside", "is 8 h ahead"]);
    drop(cluster);

    // The log records the lead, so a cluster with correct clocks reports it too.
    let (target, _) = start(1, &repository).await;
    backup(&target, "restore repo --at 1s").assert_fails(1, &["outside", "was 8 h ahead"]);
    let refusal = backup(&target, &restore).with_code(1).stderr;
    assert!(refusal.contains("was 8 h ahead") && !refusal.contains("is 8 h"), "{refusal}");
    // The second suggestion is for a time from `list`.
    backup(&target, &format!("restore repo {}", refusal.split('`').nth(3).unwrap())).with_code(0);
}
