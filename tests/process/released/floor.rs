//! Stores with data from below the floor wait until placement has raised the cluster version.

use std::sync::PoisonError;

use quorate_proto::version::FLOOR_VERSION;
use quorate_test_support::{TestProcess, UpCluster, until};

use super::{OLDEST_PORTS, assert_numbered_keys, start_process, unpack};
use crate::RECOVERY_TIMEOUT;
use crate::upgrade::listed_version;

const REASON: &str = "waiting for cluster_version 19, but placement has not responded";

/// Waits until a store gives the reason for its wait in its log and on its readiness page.
fn await_reason(store: &TestProcess) {
    until("the store says why it waits", RECOVERY_TIMEOUT, || {
        let page = store.page("/ready").map_err(|error| error.to_string())?;
        assert_eq!(page.status, 503, "{}", page.body);
        let is_reported = page.body.contains(REASON) && store.log_text().contains(REASON);
        if is_reported { Ok(()) } else { Err(page.body) }
    });
}

#[test]
fn old_stores_wait_for_placement_which_does_not_wait_for_a_dead_store() {
    let _ports = OLDEST_PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let up = UpCluster::new();
    unpack("f1725df", &up.data);
    let placement = format!("--placement={}", up.manifest_values("address")[0]);
    let run = |arguments: &[&str]| up.run(&[arguments, &[&placement]].concat());

    // The third store never starts.
    let mut stores = [1, 2].map(|index| start_process(&up, index, &format!("store-{index}")));
    stores.iter().for_each(await_reason);
    // A member with an empty disk must not found another cluster beside the waiting stores.
    start_process(&up, 0, "placement-empty")
        .assert_exits_with_error(RECOVERY_TIMEOUT, &["already bootstrapped"]);
    stores[0].terminate();
    assert!(stores[0].wait_for_exit(RECOVERY_TIMEOUT).success());
    stores[0].start();
    await_reason(&stores[0]);

    let mut member = start_process(&up, 0, "placement-1");
    stores.iter_mut().for_each(|store| store.wait_ready(RECOVERY_TIMEOUT));
    assert_eq!(listed_version(run), FLOOR_VERSION);
    let scan = run(&["kv", "scan", "--prefix", "key/", "--limit", "1000", "-o", "plain"]);
    assert_numbered_keys(&scan.with_code(0).stdout);

    // With the floor on record, a store starts without placement.
    member.kill();
    stores[0].kill();
    stores[0].start();
    stores[0].wait_ready(RECOVERY_TIMEOUT);
}
