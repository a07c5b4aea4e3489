//! Measures etcd's gap between writes under the same faults. Its members take the stores' places.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use quorate_test_support::{TestProcess, eventually};
use serde_json::json;

use crate::Options;
use crate::clients::GoClient;
use crate::fault::RequiredClients;
use crate::network::{Node, PORT};
use crate::progress::{Caller, Kind, Probes, SETTLE_TIMEOUT};
use crate::testbed::Testbed;
use crate::workload::padded;

const WRITE: Kind = Kind::Write(Caller::Go);

/// Returns the names of the faults during which no write succeeded.
pub(crate) async fn run(options: &Options, testbed: &mut Testbed, program: &Path) -> Vec<String> {
    let home = tempfile::tempdir().unwrap();
    let mut members = start(options.hosts, testbed, program, home.path());
    let endpoints: Vec<String> = members.iter().map(|it| it.address.clone()).collect();
    let client = Arc::new(GoClient::start(&options.go_client, "etcd", &endpoints, home.path()));
    let (mut probes, writer) = (Probes::default(), Arc::clone(&client));
    probes.spawn(WRITE, "etcd", |probe| async move {
        let put = json!({"op": "put", "key": "key", "value": padded("value")});
        while probe.is_running() {
            probe.attempt(async { writer.call(&put).await.result() }).await;
        }
    });

    println!("etcd on {} hosts: the longest gaps in seconds\n", options.hosts);
    println!("| Fault | Write |\n|---|---|");
    let mut failed = Vec::new();
    for fault in &options.faults {
        eventually("all members follow member 1", SETTLE_TIMEOUT, || async {
            client.call(json!({"op": "lead"})).await.result()
        })
        .await;
        probes.settle().await;
        let began = Instant::now();
        testbed.inject(fault, members.iter_mut().collect()).await;
        tokio::time::sleep(options.hold).await;
        let has_majority = fault.required_clients != RequiredClients::None;
        if !probes.stalled(|_| has_majority, options.timeout).await.is_empty() {
            failed.push(fault.name.clone());
        }
        println!("| `{}` | {} |", fault.name, probes.gap(&[WRITE], &(began..Instant::now())));
        testbed.heal(fault, members.iter_mut().collect());
    }
    probes.stop().await;
    failed
}

fn start(hosts: usize, testbed: &mut Testbed, program: &Path, home: &Path) -> Vec<TestProcess> {
    let url = |host, port| format!("http://{}", Node::Store(host).address(port));
    let peers: Vec<_> = (1..=hosts).map(|host| format!("{host}={}", url(host, PORT + 1))).collect();
    let start_member = |host: usize| {
        let mut process = TestProcess::new(home, "store", host, Vec::new());
        testbed.install(&mut process);
        let flags = [
            ("name", host.to_string()),
            ("data-dir", process.data.display().to_string()),
            ("listen-client-urls", url(host, PORT)),
            ("advertise-client-urls", url(host, PORT)),
            ("listen-peer-urls", url(host, PORT + 1)),
            ("initial-advertise-peer-urls", url(host, PORT + 1)),
            ("initial-cluster", peers.join(",")),
        ];
        process.program = program.to_owned();
        process.set_arguments(flags.map(|(name, value)| format!("--{name}={value}")).into());
        process.start();
        process
    };
    (1..=hosts).map(start_member).collect()
}
