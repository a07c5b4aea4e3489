//! Identity does not depend on addresses: lost disks, swapped names, and a cluster that moves.

use std::path::Path;
use std::process::Command;

use quorate_proto::identity::{MISDIRECTED, Recipient};
use quorate_proto::tls::Dialer;
use quorate_proto::wire::health::HealthCheckRequest;
use quorate_proto::wire::health::health_client::HealthClient;
use quorate_proto::{NodeId, StoreId};
use quorate_test_support::{
    Cluster, ClusterPermit, ClusterShape, FakeDns, TestProcess, eventually, free_pair, free_port,
    isolated, members_flag, program, run_to_exit, until,
};

use crate::placement_growth::{PROMOTION_TIMEOUT as TIMEOUT, all_active, members};
use crate::retried;

const REFUSAL: [&str; 2] = ["already bootstrapped", "--join"];

async fn write(cluster: &Cluster) {
    let client = cluster.client().await;
    retried("a write succeeds", TIMEOUT, || client.put("kept", "value")).await;
}

async fn assert_kept(cluster: &Cluster) {
    let client = cluster.client().await;
    let value = retried("a read succeeds", TIMEOUT, || client.get("kept")).await;
    assert_eq!(value.as_deref(), Some(&b"value"[..]));
}

/// Returns whether the server at `address` accepts a call for `named`.
async fn is_served(address: &str, named: Recipient) -> bool {
    // The server may close the connection before a delayed error has left.
    eventually("the server responds", TIMEOUT, || async {
        let mut health = HealthClient::new(Dialer::default().dial(address).await?);
        match health.check(named.request(HealthCheckRequest::default())).await {
            Ok(_) => Ok(true),
            Err(status) if status.metadata().contains_key(MISDIRECTED) => Ok(false),
            Err(status) => Err(status.to_string()),
        }
    })
    .await
}

/// Checks that a node without a seat does not respond in the name of a member.
pub(crate) fn assert_is_no_member(address: &str) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    assert!(runtime.block_on(is_served(address, Recipient::any_member(0))));
    assert!(!runtime.block_on(is_served(address, Recipient::member(0, NodeId(1)))));
}

fn start_empty(process: &mut TestProcess) {
    std::fs::remove_dir_all(&process.data).unwrap();
    process.start();
}

/// Waits until placement lists every process at its current address, and the cluster is healthy.
async fn await_registration(cluster: &mut Cluster) {
    until("all addresses are registered", TIMEOUT, || {
        let status = cluster.quorate(&["status", "-o", "json"]);
        let mut all = cluster.placements.iter().chain(&cluster.stores);
        let is_complete = all.all(|it| status.stdout.contains(&it.address));
        (status.code == 0 && is_complete).then_some(()).ok_or(status.stdout + &status.stderr)
    });
    cluster.wait_healthy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_member_of_a_grown_cluster_does_not_found_another() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let first = cluster.placements[0].address.clone();
    for number in 2..=3 {
        let flags = vec![format!("--join={first}")];
        let mut member = TestProcess::new(cluster.home(), "placement", number, flags);
        member.start();
        cluster.placements.push(member);
    }
    until("three members are active", TIMEOUT, || all_active(&members(&cluster, &first)?, 3));
    write(&cluster).await;
    // A member that leads has applied its promotion, so the two can continue without the first.
    let placement = cluster.placement().await;
    let second = cluster.placements[1].address.clone();
    eventually("the second member leads", TIMEOUT, || async {
        let status = placement.status().await.map_err(|error| error.to_string())?;
        let member = status.members.iter().find(|it| it.address == second).unwrap();
        match member.leader {
            true => Ok(()),
            false => Err(format!("{:?}", placement.transfer_placement_leader(member.id).await)),
        }
    })
    .await;
    cluster.stores[0].kill();
    let (founder, survivors) = cluster.placements.split_first_mut().unwrap();
    founder.kill();
    start_empty(founder);
    founder.assert_exits_with_error(TIMEOUT, &REFUSAL);

    // The refusal holds while the survivors are down.
    survivors.iter_mut().for_each(TestProcess::kill);
    founder.start();
    founder.assert_exits_with_error(TIMEOUT, &REFUSAL);

    // If it is the first to start after a power cut, it stops when they return.
    start_empty(founder);
    founder.wait_ready(TIMEOUT);
    survivors.iter_mut().for_each(TestProcess::start);
    founder.assert_exits_with_error(TIMEOUT, &REFUSAL);

    // Even if a second cluster is forced to run, stores and clients find the first.
    std::fs::remove_file(founder.data.join("FOUNDING_REFUSED")).unwrap();
    founder.start();
    founder.wait_ready(TIMEOUT);
    let all = format!("--placement={}", cluster.placement_addresses().join(","));
    cluster.stores[0].replace_flag(&all);
    cluster.stores[0].start();
    until("a client with all addresses reads the value", TIMEOUT, || {
        let read = cluster.quorate(&["kv", "get", "kept"]);
        read.stdout.contains("value").then_some(()).ok_or(read.stderr)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_keeps_an_emptied_sole_member_from_founding_a_cluster() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    until("the store reports to the member", TIMEOUT, || {
        let log = cluster.stores[0].log_text();
        log.contains("placement recorded this store start").then_some(()).ok_or(log)
    });
    let member = &mut cluster.placements[0];
    member.kill();
    start_empty(member);
    member.assert_exits_with_error(TIMEOUT, &["already bootstrapped", "quorate recover placement"]);

    // The refusal holds while the store is down, even if its record cannot be read.
    cluster.stores[0].kill();
    let record = member.data.join("FOUNDING_REFUSED");
    std::fs::remove_file(&record).unwrap();
    std::os::unix::fs::symlink(&record, &record).unwrap();
    member.start();
    member.assert_exits_with_error(TIMEOUT, &["read FOUNDING_REFUSED"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_missed_the_founding_stops_the_emptied_member() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    until("the store reports to the member", TIMEOUT, || {
        let log = cluster.stores[0].log_text();
        log.contains("placement recorded this store start").then_some(()).ok_or(log)
    });
    let (member, store) = (&mut cluster.placements[0], &cluster.stores[0]);
    store.pause();
    member.kill();
    start_empty(member);
    member.wait_ready(TIMEOUT);
    store.resume();
    member.assert_exits_with_error(TIMEOUT, &["already bootstrapped", "quorate recover placement"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_for_another_process_is_rejected() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let id = cluster.placement().await.status().await.unwrap().cluster_id;
    let (member, store) = (Recipient::member(id, NodeId(1)), Recipient::store(id, StoreId(1)));
    for (process, own) in [(&cluster.placements[0], member), (&cluster.stores[0], store)] {
        for named in
            [member, store, Recipient { id: 2, ..own }, Recipient { cluster_id: id + 1, ..own }]
        {
            assert_eq!(
                is_served(&process.address, named).await,
                named == own,
                "a call for {named} at {own}"
            );
        }
    }
}

/// Every process takes the address of the next one, so members and stores also change places.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_cluster_moves_to_other_addresses() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    write(&cluster).await;
    let stores = cluster.store_ids();
    // Each member must have applied the entry that founds the cluster.
    for index in 0..3 {
        cluster.make_placement_leader(index).await;
    }
    let mut vacant = free_pair().0;
    for process in cluster.placements.iter_mut().chain(&mut cluster.stores) {
        process.terminate();
        let address = std::mem::replace(&mut vacant, process.address.clone());
        process.move_to((address, process.status_address.clone()));
    }
    for process in cluster.placements.iter_mut().chain(&mut cluster.stores) {
        process.wait_for_exit(TIMEOUT);
    }
    let addresses = cluster.placement_addresses();
    for member in &mut cluster.placements {
        member.replace_flag(&members_flag(&addresses));
        member.start();
    }
    for store in &mut cluster.stores {
        store.replace_flag(&format!("--placement={}", addresses.join(",")));
        store.start();
    }
    await_registration(&mut cluster).await;
    assert_eq!(cluster.store_ids(), stores);
    assert_kept(&cluster).await;
}

fn await_success(home: &Path, dns: &FakeDns, placement: &str, line: &str) {
    let arguments: Vec<&str> = line.split(' ').chain([placement]).collect();
    until(line, TIMEOUT, || {
        let mut command = isolated(Command::new(program()), home);
        dns.install_in_command(&mut command);
        let output = run_to_exit(command.args(&arguments), &arguments);
        (output.code == 0).then_some(()).ok_or(output.stdout + &output.stderr)
    });
}

/// The store's connection to the leader's name first reaches another member, which redirects it to
/// that same name.
#[test]
fn a_store_follows_a_name_that_pointed_at_another_member() {
    let (_permit, home, port) = (ClusterPermit::take(), tempfile::tempdir().unwrap(), free_port());
    let (home, store_home) = (home.path(), home.path().join("lagging"));
    std::fs::create_dir(&store_home).unwrap();
    let (dns, lagging) = match (FakeDns::new(home), FakeDns::new(&store_home)) {
        (Ok(dns), Ok(lagging)) => (dns, lagging),
        (Err(error), _) | (_, Err(error)) => return crate::skip(error),
    };
    let (name, ip) = (|n: u8| format!("p{n}.quorate.test"), |n: u8| format!("127.0.0.1{n}"));
    let first = format!("{}:{port}", name(1));
    let placement = format!("--placement={first}");
    let flags = ["--initial-stores=1".to_owned(), format!("--join={first}")];
    let mut members = Vec::new();
    for (number, flag) in (1..).zip(flags) {
        dns.point(&name(number), &ip(number));
        lagging.point(&name(number), &ip(3 - number));
        let flags =
            vec![flag, "--replicas=1".to_owned(), format!("--advertise={}:{port}", name(number))];
        let addresses = (format!("{}:{port}", ip(number)), free_pair().1);
        let mut member =
            TestProcess::at(home, "placement", &format!("p{number}"), addresses, flags);
        dns.install(&mut member);
        member.start();
        member.wait_ready(TIMEOUT);
        members.push(member);
    }
    let mut store = TestProcess::new(home, "store", 1, vec![placement.clone()]);
    lagging.install(&mut store);
    store.start();
    until("the store has reached the wrong member", TIMEOUT, || {
        let log = store.log_text() + &members[1].log_text();
        ["cannot join yet", "rejected a call"]
            .iter()
            .any(|line| log.contains(line))
            .then_some(())
            .ok_or(log)
    });
    (1..=2).for_each(|number| lagging.point(&name(number), &ip(number)));
    await_success(home, &dns, &placement, "kv put --txn a 1");
}
