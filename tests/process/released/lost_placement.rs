//! The stores of an earlier release open although their placement is lost.

use std::sync::PoisonError;

use quorate_proto::limits::KNOWN_VERSION;
use quorate_test_support::{TestProcess, UpCluster, until};

use super::{OLDEST_PORTS, assert_consistent, assert_numbered_keys, unpack};
use crate::RECOVERY_TIMEOUT;

/// The oldest release's stores record no cluster version, so the rebuild has none to keep.
#[test]
fn placement_is_rebuilt_from_the_stores_of_version_5() {
    let _ports = OLDEST_PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let up = UpCluster::new();
    unpack("f1725df", &up.data);
    std::fs::remove_dir_all(up.data.join("placement-1")).unwrap();
    let addresses = up.manifest_values("address");
    let status_addresses = up.manifest_values("status_address");
    let placement = format!("--placement={}", addresses[0]);
    let start = |role: &str, index: usize, flags: Vec<String>| {
        let listen = (addresses[index].clone(), status_addresses[index].clone());
        let mut process =
            TestProcess::at(&up.data, role, &format!("{role}-{index}"), listen, flags);
        process.start();
        process
    };
    let await_success = |line: &str| {
        until(line, RECOVERY_TIMEOUT, || {
            let output = up.run(&Vec::from_iter(line.split(' ').chain([placement.as_str()])));
            if output.code == 0 { Ok(output.stdout) } else { Err(format!("{output:?}")) }
        })
    };

    let _stores = [1, 2, 3].map(|index| start("store", index, vec![placement.clone()]));
    let stores = addresses[1..].join(",");
    let recover = format!("recover placement --stores {stores} --advertise {}", addresses[0]);
    await_success(&format!("{recover} --data rebuilt --apply"));
    std::fs::rename(up.home().join("rebuilt"), up.data.join("placement-0")).unwrap();
    let _member = start("placement", 0, Vec::new());

    let scan = "kv scan --prefix key/ --limit 1000 -o plain";
    assert_numbered_keys(&await_success(scan));
    await_success(&format!("settings set cluster_version={KNOWN_VERSION}"));
    await_success("settings reset placement.rules");
    await_success("kv put --txn account after");
    assert_eq!(await_success("kv get --txn account"), "after\n");
    assert_numbered_keys(&await_success(scan));
    assert_eq!(await_success("region list -o plain").lines().count(), 5);
    await_success("status");
    assert_consistent(&up, &[&placement]);
}
