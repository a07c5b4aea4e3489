//! Tests of the hosts that placement derives from the addresses of stores without a label.

use quorate_placement::core::replicated::command::{Command, StoreJoinRequest};
use quorate_proto::StoreId;

use super::{Cluster, FIRST};
use crate::support::{TestState, store_join_request};

/// Restarts a store at an address, with a `host` label unless that is empty.
fn restart(cluster: &mut Cluster, store: u64, address: &str, label: &str) {
    let labels = (!label.is_empty()).then(|| ("host".to_owned(), label.to_owned()));
    cluster.machine.apply(Command::JoinStore(StoreJoinRequest {
        store: Some(StoreId(store)),
        address: address.to_owned(),
        labels: labels.into_iter().collect(),
        ..store_join_request(store)
    }));
}

/// Puts a store on each of these hosts. The replicas are on the first three.
fn place(cluster: &mut Cluster, hosts: &[&str]) {
    for (store, host) in (1..).zip(hosts) {
        restart(cluster, store, &format!("{host}:{store}"), "");
    }
}

fn voters_on(hosts: &[&str]) -> Vec<u64> {
    let mut cluster = Cluster::new(hosts.len() as u64, 1);
    place(&mut cluster, hosts);
    cluster.run_seconds(30);
    cluster.voters(FIRST)
}

#[test]
fn voters_are_spread_over_the_hosts_of_their_addresses_once_the_version_allows_it() {
    let mut machine = TestState::at_version(19, 4);
    machine.apply(Command::Bootstrap);
    let mut cluster = Cluster::from_state(machine, 4, 2);
    place(&mut cluster, &["db1", "DB1.", "db2", "db3"]);
    cluster.run_seconds(30);
    assert_eq!(cluster.executed, [""; 0]);

    cluster.set("cluster_version", "20");
    cluster.run_seconds(30);
    assert!(cluster.regions.keys().all(|region| cluster.voters(*region)[1..] == [3, 4]));
    assert!(cluster.machine.state.stores().values().all(|store| store.labels.is_empty()));
}

#[test]
fn voters_move_only_if_that_separates_more_of_them() {
    assert_eq!(voters_on(&["127.0.0.1", "127.0.0.1", "[::1]", "localhost"]), [1, 2, 3]);
    assert_eq!(voters_on(&["a", "b", "c", "d"]), [1, 2, 3]);
    assert_eq!(voters_on(&["a", "a", "b", "b"]), [1, 2, 3]);
    assert_eq!(voters_on(&["[fd00::1]", "[fd00::1]", "[fd00::1]", "[fd00::2]"])[2], 4);
}

#[test]
fn a_label_outranks_the_address_also_for_the_other_stores_of_its_machine() {
    let mut cluster = Cluster::new(4, 1);
    place(&mut cluster, &["10.0.0.1", "10.0.0.1", "10.0.0.2", "10.0.0.3"]);
    restart(&mut cluster, 1, "10.0.0.1:1", "db1");
    restart(&mut cluster, 4, "10.0.0.3:4", "db1");
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3]);
    restart(&mut cluster, 4, "10.0.0.3:4", "db3");
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST)[1..], [3, 4]);
}

#[test]
fn a_store_keeps_its_replicas_while_another_has_its_former_address() {
    let mut cluster = Cluster::new(4, 1);
    place(&mut cluster, &["a", "b", "c", "d"]);
    restart(&mut cluster, 2, "a:1", "");
    cluster.run_seconds(15);
    assert_eq!(cluster.executed, [""; 0]);
}
