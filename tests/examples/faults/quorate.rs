//! Runs the faults one after another on a cluster under load, and prints the table of gaps.

use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_client::{Client, ClientOptions};
use quorate_test_support::{Cluster, ClusterShape, TestProcess};

use crate::clients::GoClient;
use crate::fault::{Fault, RequiredClients};
use crate::layout::Layout;
use crate::progress::Caller::{Go, Sdk};
use crate::progress::{Kind, Probes};
use crate::testbed::{CLOCK_ERROR, Testbed};
use crate::workload::{Workload, padded};
use crate::{Options, admin};

const SDK_KINDS: [Kind; 5] =
    [Kind::Read(Sdk), Kind::Write(Sdk), Kind::Txn(Sdk), Kind::Feed, Kind::Admin];
const GO_KINDS: [Kind; 3] = [Kind::Read(Go), Kind::Write(Go), Kind::Txn(Go)];
const HEADER: &str = "\
| Fault                  | Read | Write | Txn | Feed | Admin | Go read | Go write | Go txn | Merge, move | Healed | Go healed |
|---|---|---|---|---|---|---|---|---|---|---|---|";
/// A key that expires if the cluster follows a clock that is ahead.
const EXPIRING_KEY: &str = "k1/expiring";

struct Run<'a> {
    options: &'a Options,
    testbed: &'a mut Testbed,
    probes: Probes,
    cluster: Cluster,
    layout: Layout,
}

/// Returns the names of the faults that the cluster did not tolerate. Panics if a history is wrong,
/// or if the cluster does not recover after healing.
pub(crate) async fn run(options: &Options, testbed: &mut Testbed) -> Vec<String> {
    let Options { hosts, replicas, .. } = *options;
    let shape = ClusterShape { placements: replicas, stores: hosts, ..ClusterShape::default() };
    let shape = shape.store_flag("--memory-mib=512");
    let cluster = Cluster::start_with(shape, |process| testbed.install(process)).await;
    let layout = Layout::create(&cluster, replicas).await;
    let (sdk, mut probes) = (cluster.client().await, Probes::default());
    sdk.put_with_ttl(EXPIRING_KEY, "value", CLOCK_ERROR / 2).await.unwrap();
    let endpoints = cluster.placement_addresses();
    let go = GoClient::start(&options.go_client, "tikv", &endpoints, cluster.home());
    admin::start(sdk.placement(), &layout, &mut probes);
    let workload = Workload::start(sdk, go, &layout.busy_prefixes(), &mut probes).await;

    println!("{hosts} hosts, {replicas} replicas: the longest gaps in seconds\n\n{HEADER}");
    let (mut run, mut failed) = (Run { options, testbed, probes, cluster, layout }, Vec::new());
    for fault in &options.faults {
        if !run.tolerates(fault).await {
            failed.push(fault.name.clone());
        }
    }
    println!();
    run.probes.stop().await;
    workload.check().await;
    failed
}

impl Run<'_> {
    /// Injects and heals one fault, and prints its row.
    async fn tolerates(&mut self, fault: &Fault) -> bool {
        let placement = self.cluster.placement().await;
        self.layout.pin_leaders(&self.cluster, &placement).await;
        self.probes.settle().await;
        self.layout.unpin_leaders(&placement).await;
        let mut required = match fault.required_clients {
            RequiredClients::None => Vec::new(),
            RequiredClients::Sdk => SDK_KINDS.to_vec(),
            RequiredClients::All => [&SDK_KINDS[..], &GO_KINDS[..]].concat(),
        };
        if fault.spares_stores(self.options.hosts) {
            required.push(Kind::Operator);
        }

        let began = Instant::now();
        self.testbed.inject(fault, processes(&mut self.cluster)).await;
        tokio::time::sleep(self.options.hold).await;
        let problems = self.problems(&required).await;
        problems.iter().for_each(|problem| eprintln!("{}: {problem}", fault.name));
        let during = began..Instant::now();

        self.testbed.heal(fault, processes(&mut self.cluster));
        self.cluster.wait_healthy().await;
        self.probes.settle().await;
        let after = during.end..Instant::now();

        let cell = |kind: &Kind| match required.contains(kind) {
            true => self.probes.gap(&[*kind], &during),
            false => "–".to_owned(),
        };
        let mut cells: Vec<String> = SDK_KINDS.iter().chain(&GO_KINDS).map(cell).collect();
        cells.push(cell(&Kind::Operator));
        cells.extend([self.probes.gap(&SDK_KINDS, &after), self.probes.gap(&GO_KINDS, &after)]);
        let verdict = if problems.is_empty() { "" } else { " FAILED" };
        println!("| {:22} | {} |{verdict}", format!("`{}`", fault.name), cells.join(" | "));
        problems.is_empty()
    }

    /// Waits for progress of the `required` probes and of a new client, and returns what is wrong.
    async fn problems(&self, required: &[Kind]) -> Vec<String> {
        if required.is_empty() {
            return Vec::new();
        }
        let (timeout, since) = (self.options.timeout, Instant::now());
        let new_client = async {
            loop {
                match self.check_with_new_client().await {
                    Ok(problem) => return problem,
                    Err(error) if since.elapsed() > timeout => {
                        return Some(format!("a new client: {error}"));
                    }
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
        };
        let stalled = self.probes.stalled(|kind| required.contains(&kind), timeout);
        let (mut problems, other) = tokio::join!(stalled, new_client);
        problems.extend(other);
        problems
    }

    /// Connects, writes to the quiescent regions, and returns what is wrong with cluster time.
    async fn check_with_new_client(&self) -> Result<Option<String>, quorate_client::Error> {
        let endpoints = self.cluster.placement_addresses();
        let client = Client::connect(&endpoints, ClientOptions::default()).await?;
        for prefix in self.layout.idle_prefixes() {
            client.put(format!("{prefix}/key"), padded("value")).await?;
        }
        let time = Duration::from_millis(client.placement().timestamp().await?.physical_ms);
        let error = time.abs_diff(UNIX_EPOCH.elapsed().unwrap());
        if error > CLOCK_ERROR / 8 {
            return Ok(Some(format!("cluster time is wrong by {} s", error.as_secs())));
        }
        Ok(client.get(EXPIRING_KEY).await?.is_none().then(|| "a key expired early".to_owned()))
    }
}

fn processes(cluster: &mut Cluster) -> Vec<&mut TestProcess> {
    cluster.placements.iter_mut().chain(&mut cluster.stores).collect()
}
