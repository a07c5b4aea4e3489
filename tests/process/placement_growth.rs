//! Placement grows from one member to three while serving, and then loses the first.

use std::time::Duration;

use quorate_test_support::{
    Cluster, ClusterShape, TestProcess, copy_dir, eventually, free_pair, until,
};
use serde_json::Value;

use crate::{RECOVERY_TIMEOUT, retried};

/// Timeout for a new member to catch up and be promoted to voter together with a second learner. It
/// normally takes seconds.
pub(crate) const PROMOTION_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the name and state of each placement member, as listed by the CLI.
pub(crate) fn members(
    cluster: &Cluster,
    placement_address: &str,
) -> Result<Vec<(String, String)>, String> {
    let placement_flag = format!("--placement={placement_address}");
    let output = cluster.quorate(&["member", "list", "placement", "-o", "json", &placement_flag]);
    if output.code != 0 {
        return Err(output.stderr);
    }
    let rows: Value = serde_json::from_str(&output.stdout).map_err(|error| error.to_string())?;
    let text = |row: &Value, key: &str| row[key].as_str().unwrap_or_default().to_owned();
    let rows = rows.as_array().ok_or_else(|| format!("not a JSON array: {}", output.stdout))?;
    Ok(rows.iter().map(|row| (text(row, "member"), text(row, "state"))).collect())
}

pub(crate) fn all_active(members: &[(String, String)], count: usize) -> Result<(), String> {
    let active = members.iter().filter(|(_, state)| state == "Active").count();
    match active == count && members.len() == count {
        true => Ok(()),
        false => Err(format!("{members:?}")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_placement_member_becomes_three_and_the_first_may_die() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await;
    client.put("a/before", "one member").await.unwrap();
    let first = cluster.placements[0].address.clone();
    for number in 2..=3 {
        let flags = vec![format!("--join={first}")];
        let mut node = TestProcess::new(cluster.home(), "placement", number, flags);
        node.start();
        cluster.placements.push(node);
    }
    eventually("three members are active", PROMOTION_TIMEOUT, || async {
        all_active(&members(&cluster, &first)?, 3)
    })
    .await;
    for store in &cluster.stores {
        // The store was configured with the first member only.
        eventually("the store learns of the new members", RECOVERY_TIMEOUT, || async {
            let discovered = store.log_text().matches("discovered a placement member").count();
            (discovered >= 2)
                .then_some(())
                .ok_or_else(|| format!("{discovered} members discovered"))
        })
        .await;
    }
    cluster.placements[0].kill();
    let second = cluster.placements[1].address.clone();
    eventually("the others list the members", PROMOTION_TIMEOUT, || async {
        all_active(&members(&cluster, &second)?, 3)
    })
    .await;
    retried("the client's requests succeed", RECOVERY_TIMEOUT, || {
        client.put("a/after", "two of three")
    })
    .await;
    let fresh = cluster.client().await;
    assert_eq!(fresh.get("a/before").await.unwrap().as_deref(), Some(&b"one member"[..]));
    assert_eq!(fresh.get("a/after").await.unwrap().as_deref(), Some(&b"two of three"[..]));
    // Restart a store whose flags name only the dead member.
    let all: Vec<String> = cluster.placements.iter().map(|node| node.address.clone()).collect();
    eventually("the store persists the member list", RECOVERY_TIMEOUT, || async {
        let log = cluster.stores[0].log_text();
        let is_saved = log.lines().any(|line| {
            line.contains("saving placement member list") && all.iter().all(|a| line.contains(a))
        });
        is_saved.then_some(()).ok_or_else(|| "not yet".to_owned())
    })
    .await;
    cluster.stores[0].kill();
    cluster.stores[0].start();
    eventually("the store reports again", RECOVERY_TIMEOUT, || async {
        let page = cluster.stores[0].page("/metrics").map_err(|error| error.to_string())?;
        let reports = page.body.lines().find_map(|line| {
            line.strip_prefix("quorate_store_reports_total ")?.trim().parse::<u64>().ok()
        });
        // The store counts reports only after placement has accepted its join request.
        reports.filter(|count| *count > 0).map(|_| ()).ok_or_else(|| format!("{reports:?}"))
    })
    .await;
    // Cluster health comes from the leader, so this also checks that the stores report to it.
    cluster.placements[0].start();
    cluster.wait_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_placement_member_that_joined_is_started_at_another_address() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await;
    let first = cluster.placements[0].address.clone();
    for number in 2..=3 {
        let mut node =
            TestProcess::new(cluster.home(), "placement", number, vec![format!("--join={first}")]);
        node.start();
        cluster.placements.push(node);
    }
    eventually("three members are active", PROMOTION_TIMEOUT, || async {
        all_active(&members(&cluster, &first)?, 3)
    })
    .await;
    let moving = &mut cluster.placements[2];
    moving.terminate();
    moving.wait_for_exit(Duration::from_secs(60));
    // Leave a copy of the data directory at the old address.
    let flags = vec![format!("--join={first}")];
    let mut old_copy = TestProcess::new(&moving.data.with_extension("old"), "placement", 3, flags);
    copy_dir(&moving.data, &old_copy.data);
    let (from, to) = (moving.address.clone(), free_pair().0);
    old_copy.replace_flag(&format!("--listen={from}"));
    moving.replace_flag(&format!("--listen={to}"));
    moving.address.clone_from(&to);
    moving.start();
    until("the new address is registered", PROMOTION_TIMEOUT, || {
        let log = cluster.placements[2].log_text();
        log.contains("registered this member's new address").then_some(()).ok_or(log)
    });
    // Kill the leader before the second member learns the new address. The moved member is now
    // needed for a quorum, and must announce its address itself.
    cluster.placements[0].kill();
    eventually("the other two serve", PROMOTION_TIMEOUT, || async {
        all_active(&members(&cluster, &to)?, 3)
    })
    .await;
    client.put("a/moved", "two of three").await.unwrap();
    let placement = cluster.placement().await;
    let status = placement.status().await.unwrap();
    let known: Vec<String> = status.members.into_iter().map(|member| member.address).collect();
    assert!(known.len() == 3 && known.contains(&to) && !known.contains(&from), "{known:?}");
    // Restart the moved member while there is no leader. The second member knows its new address,
    // and an unrelated cluster at the first member's address must be ignored.
    let flags = vec!["--initial-stores=1".to_owned()];
    let mut other_cluster =
        TestProcess::at(cluster.home(), "placement", "stranger", free_pair(), flags);
    // It could not be founded at that address, so it moves there.
    other_cluster.start();
    other_cluster.wait_ready(PROMOTION_TIMEOUT);
    other_cluster.kill();
    other_cluster.move_to((first.clone(), free_pair().1));
    other_cluster.start();
    other_cluster.wait_ready(PROMOTION_TIMEOUT);
    cluster.placements[2].kill();
    cluster.placements[2].start();
    cluster.placements[2].wait_ready(PROMOTION_TIMEOUT);
    other_cluster.kill();
    // The old copy of the directory is rejected, because the member has moved.
    old_copy.start();
    old_copy.assert_exits_with_error(PROMOTION_TIMEOUT, &["has moved to", &to, "old copy"]);
    cluster.placements[0].start();
    cluster.wait_healthy().await;
}
