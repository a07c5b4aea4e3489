//! The stores of an earlier release open although their placement is lost.

use std::sync::PoisonError;

use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_test_support::{UpCluster, until};

use super::{OLDEST_PORTS, assert_consistent, assert_numbered_keys, start_process, unpack};
use crate::RECOVERY_TIMEOUT;
use crate::upgrade::{listed_version, raise_version};

/// The oldest release's stores record no cluster version, so the rebuild has none to keep.
#[test]
fn placement_is_rebuilt_from_the_stores_of_version_5() {
    let _ports = OLDEST_PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let up = UpCluster::new();
    unpack("f1725df", &up.data);
    std::fs::remove_dir_all(up.data.join("placement-1")).unwrap();
    let addresses = up.manifest_values("address");
    let placement = format!("--placement={}", addresses[0]);
    let run = |arguments: &[&str]| up.run(&[arguments, &[&placement]].concat());
    let run_line = |line: &str| run(&Vec::from_iter(line.split(' ')));
    let stdout_of = |line: &str| run_line(line).with_code(0).stdout;
    let await_success = |line: &str| {
        until(line, RECOVERY_TIMEOUT, || {
            let output = run_line(line);
            if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
        });
    };

    // The stores wait for a placement that shows the floor, but answer the survey.
    let _stores = [1, 2, 3].map(|index| start_process(&up, index, &format!("store-{index}")));
    let stores = addresses[1..].join(",");
    let recover = format!("recover placement --stores {stores} --advertise {}", addresses[0]);
    await_success(&format!("{recover} --data rebuilt --apply"));
    std::fs::rename(up.home().join("rebuilt"), up.data.join("placement-0")).unwrap();
    let _member = start_process(&up, 0, "placement-0");
    // A rebuild leaves the cluster degraded until the operator has set its rules.
    await_success("settings reset placement.rules");
    await_success("status");

    assert_eq!(listed_version(run), FLOOR_VERSION);
    let scan = "kv scan --prefix key/ --limit 1000 -o plain";
    assert_numbered_keys(&stdout_of(scan));
    raise_version(KNOWN_VERSION, run);
    stdout_of("kv put --txn account after");
    assert_eq!(stdout_of("kv get --txn account"), "after\n");
    assert_numbered_keys(&stdout_of(scan));
    assert_eq!(stdout_of("region list -o plain").lines().count(), 5);
    assert_consistent(run);
}
