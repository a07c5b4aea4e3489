//! Injects network, power and clock faults into real processes. `scripts/faults.sh` runs it.
//!
//! Every kind of operation must succeed while a fault lasts, and all histories are checked at the
//! end. The gaps between successes are printed, never asserted.
//!
//! This is a program and not a test because it must enter its own network and mount namespaces
//! before it starts any thread. Nothing that it configures is visible outside them.

#![allow(clippy::unwrap_used)]

mod admin;
mod clients;
mod disk;
mod driven;
mod etcd;
mod fault;
mod gateways;
mod layout;
mod network;
mod progress;
mod quorate;
mod system;
mod testbed;
mod workload;

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use fault::Fault;
use network::Node;

/// The options of a run, as `scripts/faults.sh` describes them.
struct Options {
    hosts: usize,
    /// Number of replicas of each region, and of placement members.
    replicas: usize,
    /// Minimum duration of a fault. Only operations that begin after it count as progress, because
    /// leases and caches hide a fault at first.
    hold: Duration,
    /// Timeout for progress during a fault.
    timeout: Duration,
    go_client: PathBuf,
    etcd: Option<PathBuf>,
    /// Whether the load uses etcd's API, through a gateway on each host.
    has_gateways: bool,
    servers: Vec<Node>,
    faults: Vec<Fault>,
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Self, String> {
        let [hosts, replicas, hold, timeout, go_client, etcd, gateways, faults @ ..] = arguments
        else {
            return Err("run this program through scripts/faults.sh".to_owned());
        };
        let number = |text: &str| text.parse::<u16>().map_err(|error| format!("{text:?}: {error}"));
        let (hosts, replicas) = (number(hosts)?.into(), number(replicas)?.into());
        if !matches!((hosts, replicas), (3 | 5, 3) | (5, 5)) {
            return Err("use 3 hosts with 3 replicas, or 5 hosts with 3 or 5".to_owned());
        }
        let (mut servers, has_gateways) = (network::servers(hosts, replicas), gateways == "true");
        servers.extend((1..=hosts).filter(|_| has_gateways).map(Node::Gateway));
        let faults = faults.iter().map(|name| Fault::parse(name, &servers));
        Ok(Self {
            hosts,
            replicas,
            hold: Duration::from_secs(number(hold)?.into()),
            timeout: Duration::from_secs(number(timeout)?.into()),
            go_client: go_client.into(),
            etcd: (!etcd.is_empty()).then(|| etcd.into()),
            faults: faults.collect::<Result<_, _>>()?,
            has_gateways,
            servers,
        })
    }
}

fn run() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let isolated = system::isolate().map_err(|error| {
        format!("cannot create namespaces, which needs Linux and root: {error}")
    })?;
    if let [mode, go_client, driver, rest @ ..] = &arguments[..]
        && mode == "drive"
    {
        let (runtime, mut driver) = (tokio::runtime::Runtime::new().unwrap(), Command::new(driver));
        return runtime.block_on(driven::run(isolated, go_client.as_ref(), driver.args(rest)));
    }
    let options = Options::parse(&arguments)?;
    if options.etcd.is_some() && options.faults.iter().flat_map(Fault::torn_nodes).count() > 0 {
        return Err("the writes of etcd cannot be torn, because Go bypasses libc".to_owned());
    }
    let mut testbed = testbed::Testbed::new(isolated, options.servers.clone(), &options.faults);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let failures = match &options.etcd {
        Some(program) => runtime.block_on(etcd::run(&options, &mut testbed, program)),
        None if options.has_gateways => runtime.block_on(gateways::run(&options, &mut testbed)),
        None => runtime.block_on(quorate::run(&options, &mut testbed)),
    };
    if failures.is_empty() { Ok(()) } else { Err(failures.join(" ")) }
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => {
            println!("PASS");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("FAIL: {error}");
            ExitCode::FAILURE
        }
    }
}
