//! Runs the faults under load on etcd's API. Each host also runs a gateway. The regions of its keys
//! split and merge all the time, and every fault begins with the kill of a gateway.

use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt as _;
use quorate_test_support::{Cluster, ClusterShape, TestProcess};
use quorate_tests::etcd::{Activity, GrpcLoad, split_or_merge};

use crate::Options;
use crate::fault::RequiredClients;
use crate::progress::{Kind, Probes, SETTLE_TIMEOUT};
use crate::testbed::Testbed;

/// Returns the names of the faults that stopped an activity. Panics if the history is wrong, or if
/// a gateway does not recover after healing.
pub(crate) async fn run(options: &Options, testbed: &mut Testbed) -> Vec<String> {
    let Options { hosts, replicas, .. } = *options;
    let shape = ClusterShape { placements: replicas, stores: hosts, ..ClusterShape::default() };
    let shape = shape.store_flag("--memory-mib=512");
    let mut cluster = Cluster::start_with(shape, |process| testbed.install(process)).await;
    cluster.quorate(&["settings", "set", &format!("replicas={replicas}")]).with_code(0);
    cluster.wait_healthy().await;
    let start_gateway = |host| {
        let flags = vec![format!("--placement={}", cluster.placement_addresses().join(","))];
        let mut gateway = TestProcess::gateway(cluster.home(), host, flags);
        testbed.install(&mut gateway);
        gateway.start();
        gateway
    };
    let mut gateways: Vec<TestProcess> = (1..=hosts).map(start_gateway).collect();
    let load = GrpcLoad::start(gateways.iter().map(|gateway| &gateway.address));
    let probes = start_probes(&cluster, &load).await;
    probes.settle().await;

    println!("etcd's API on {hosts} hosts, {replicas} replicas: the longest gaps in seconds\n");
    println!("| Fault                  | Read | Write | Watch | Keep-alive | Lock |");
    println!("|---|---|---|---|---|---|");
    let mut failed = Vec::new();
    for (turn, fault) in options.faults.iter().enumerate() {
        cluster.make_placement_leader(0).await;
        let began = Instant::now();
        gateways[turn % hosts].kill();
        gateways[turn % hosts].start();
        testbed.inject(fault, processes(&mut cluster, &mut gateways)).await;
        tokio::time::sleep(options.hold).await;
        let must_serve = fault.required_clients != RequiredClients::None;
        let stalled =
            probes.stalled(|kind| must_serve && kind != Kind::Admin, options.timeout).await;
        if !stalled.is_empty() {
            eprintln!("{}: {stalled:?}; {}", fault.name, load.workload.describe());
            failed.push(fault.name.clone());
        }

        testbed.heal(fault, processes(&mut cluster, &mut gateways));
        cluster.wait_healthy().await;
        gateways.iter_mut().for_each(|gateway| gateway.wait_ready(SETTLE_TIMEOUT));
        load.wait_for_each_gateway().await;
        probes.settle().await;
        let gaps =
            Activity::ALL.map(|it| probes.gap(&[Kind::Gateway(it)], &(began..Instant::now())));
        let verdict = if stalled.is_empty() { "" } else { " FAILED" };
        println!("| {:22} | {} |{verdict}", format!("`{}`", fault.name), gaps.join(" | "));
    }
    probes.stop().await;
    let counts: Vec<String> =
        load.finish().await.iter().map(|(what, count)| format!("{count} {what}")).collect();
    println!("\nThe history is correct: {}.", counts.join(", "));
    failed
}

async fn start_probes(cluster: &Cluster, load: &GrpcLoad) -> Probes {
    let (mut probes, placement) = (Probes::default(), cluster.placement().await);
    for activity in Activity::ALL {
        let workload = Arc::clone(&load.workload);
        probes.spawn(Kind::Gateway(activity), "of any client", |probe| async move {
            while probe.is_running() {
                probe.attempt(workload.progress(&[activity]).map(Ok)).await;
            }
        });
    }
    probes.spawn(Kind::Admin, "split or merge", |probe| async move {
        let mut turn = 0;
        while probe.is_running() {
            probe.attempt(split_or_merge(&placement, turn)).await;
            turn += 1;
        }
    });
    probes
}

fn processes<'a>(
    cluster: &'a mut Cluster,
    gateways: &'a mut [TestProcess],
) -> Vec<&'a mut TestProcess> {
    cluster.placements.iter_mut().chain(&mut cluster.stores).chain(gateways).collect()
}
