//! Lends the network and the checked load to a *driver*, a program that starts the servers itself.
//! `scripts/kubernetes.sh` uses this.
//!
//! The driver runs in this process's namespaces. It writes one request per line, as a JSON array of
//! strings, and reads a reply of the same form.
//!
//! | Request | Effect | Reply |
//! |---|---|---|
//! | `bind FILE PATH` | mounts a file over another | |
//! | `plug N` | creates host N | its address, and the command that enters it |
//! | `unplug N` | disconnects host N | |
//! | `load CERTS ENDPOINT…` | starts the load, with the certificate `admin` | |
//! | `settle` | waits until every kind of operation has succeeded | |
//! | `recovered` | requires that the change feed has ended with a fork, and starts a new one | |
//! | `gaps` | | the longest gaps of the SDK and of client-go since the last `gaps` |
//! | `check` | stops the load, and checks its histories | |

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use quorate_client::{Client, ClientOptions, Dialer, TlsFiles};
use quorate_proto::wire::placement::SplitRegionRequest;
use quorate_test_support::eventually;

use crate::clients::GoClient;
use crate::layout::boundary;
use crate::network::{self, Network, Node};
use crate::progress::{Caller, Kind, Probes, SETTLE_TIMEOUT};
use crate::system::{self, Isolated};
use crate::workload::Workload;

const MAX_HOSTS: usize = 64;

/// Serves the driver until it exits.
pub(crate) async fn run(
    isolated: Isolated,
    go_client: &Path,
    driver: &mut Command,
) -> Result<(), String> {
    let mut network = Network::new(isolated, network::servers(MAX_HOSTS, 0));
    let mut driver = driver.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut replies, requests) = (driver.stdin.take().unwrap(), driver.stdout.take().unwrap());
    let (mut probes, mut workload, mut since) = (Probes::default(), None, Instant::now());
    let host = |number: &str| Node::Store(number.parse().unwrap());
    for line in BufReader::new(requests).lines() {
        let request: Vec<String> = serde_json::from_str(&line.unwrap()).unwrap();
        let mut reply = Vec::new();
        match (request[0].as_str(), &request[1..]) {
            ("bind", paths) => system::run(Command::new("mount").arg("--bind").args(paths), ""),
            ("plug", [number]) => {
                reply.push(host(number).ip());
                reply.extend(network.plug(host(number)));
            }
            ("unplug", [number]) => network.unplug(&[host(number)]),
            ("load", [certs, endpoints @ ..]) => {
                workload = Some(load(go_client, certs, endpoints, &mut probes).await);
                since = Instant::now();
            }
            ("settle", []) => probes.settle().await,
            ("recovered", []) => workload.as_ref().unwrap().renew_feed().await,
            ("gaps", []) => {
                let window = since..Instant::now();
                let gap =
                    |it| probes.gap(&[Kind::Read(it), Kind::Write(it), Kind::Txn(it)], &window);
                reply.extend([Caller::Sdk, Caller::Go].map(gap));
                since = window.end;
            }
            ("check", []) => {
                std::mem::take(&mut probes).stop().await;
                workload.take().unwrap().check().await;
            }
            _ => panic!("unknown request {request:?}"),
        }
        writeln!(replies, "{}", serde_json::to_string(&reply).unwrap()).unwrap();
    }
    let status = driver.wait().unwrap();
    if status.success() { Ok(()) } else { Err(format!("the driver ended with {status}")) }
}

async fn load(
    go_client: &Path,
    certs: &str,
    endpoints: &[String],
    probes: &mut Probes,
) -> Arc<Workload> {
    let prefixes = ["k1", "k2", "k3"].map(str::to_owned);
    let dialer = Dialer::tls(TlsFiles::in_folder(certs, "admin")).unwrap();
    let sdk = Client::connect_with(dialer, endpoints, ClientOptions::default()).await.unwrap();
    eventually("the regions are split", SETTLE_TIMEOUT, || async {
        let keys = prefixes.iter().map(|it| boundary(it)).collect();
        let split = sdk.placement().split_region(SplitRegionRequest { keys, region_id: 0 }).await;
        split.map_err(|error| error.to_string())
    })
    .await;
    let arguments = [&[certs.to_owned()][..], endpoints].concat();
    let go = GoClient::start(go_client, "tikv-tls", &arguments, &std::env::temp_dir());
    Workload::start(sdk, go, &prefixes, probes).await
}
