//! `quorate bench`: one load generator for this cluster and for etcd.
//!
//! Both systems get the same keys, values, client loop and number of connections. The generator
//! runs on one thread, which is cheapest for many requests in flight on few connections. Its own
//! CPU time is reported with the results.

mod compare;
mod etcd;
mod keys;
mod load;
mod pace;
mod prepare;
mod report;
mod target;
mod transfer;
mod usage;
mod watchers;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_client::Dialer;
use quorate_commands::cluster::find::{self, ConnectArgs};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_proto::key;
use quorate_proto::limits::MAX_VALUE_BYTES;
use serde_json::json;

use self::keys::{BenchKeys, Distribution, KeyGenerator};
use self::load::BenchResult;
use self::pace::StopCondition;
use self::report::BenchReport;
use self::target::{BenchTarget, System};
use self::transfer::TransferArgs;
use self::usage::MonitoredProcesses;
use self::watchers::{WatchShape, WatcherSet};
use self::workload::{BenchClient, Workload};

/// The fsync counter in Quorate's metrics.
const QUORATE_SYNCS: &str = "quorate_engine_syncs_total";
/// The fsync counter in etcd's metrics.
const ETCD_SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
/// Maximum duration of the warm-up or the run (one year), so that its end fits in an `Instant`.
const MAX_SECONDS: f64 = 31_536_000.0;
/// Maximum of `--keys`.
const MAX_KEYS: u64 = 1_000_000_000;
/// Pause between loading and measuring, to let background work finish.
const SETTLE: Duration = Duration::from_secs(1);
/// Memory limit for the key-value pairs that clients cache for compare-and-swap.
const MAX_REMEMBERED_BYTES: u64 = 1 << 30;

#[derive(Clone, Debug, clap::Subcommand)]
enum BenchCommand {
    /// Show two results side by side, with the ratio of each figure (after / before)
    Compare(compare::CompareArgs),
}

/// Measures throughput and latency.
#[derive(Clone, Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    /// The workload to run
    #[arg(long, value_enum, default_value_t = Workload::Mixed)]
    workload: Workload,
    /// Share of reads of the mixed workload, in percent
    #[arg(long, value_name = "PERCENT", default_value_t = 50,
          value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,
    #[command(flatten)]
    transfer: TransferArgs,
    /// Key distribution [default: uniform; for workloads a to f, as in YCSB]
    #[arg(long, value_enum)]
    distribution: Option<Distribution>,
    /// Number of keys
    #[arg(long, value_name = "COUNT", default_value_t = 100_000,
          value_parser = clap::value_parser!(u64).range(1..=MAX_KEYS))]
    keys: u64,
    /// Key prefix, with \xNN for any byte; 13 digits follow it
    #[arg(long, value_name = "PREFIX", default_value = "key",
          value_parser = |text: &str| key::parse(text).map(Bytes::from))]
    prefix: Bytes,
    /// Value size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    value_size: usize,
    /// Number of clients, each with one operation in flight
    #[arg(long, value_name = "COUNT", default_value_t = 64,
          value_parser = clap::value_parser!(u16).range(1..=10_000))]
    clients: u16,
    /// Run an open loop at this total rate per second; latency is measured from when each operation
    /// was due
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    rate: Option<u32>,
    /// Write without the operation ids that deduplicate retries, as TiKV's clients do
    #[arg(long)]
    no_operation_ids: bool,
    /// Attach all written keys to one lease, which deletes them after a day (only for etcd)
    #[arg(long)]
    lease: bool,
    /// Number of watchers, which use a separate set of connections. With transactions, each is a
    /// change feed
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    watchers: Option<u64>,
    /// The keys that each watcher watches
    #[arg(long, value_enum, default_value_t = WatchShape::Share, requires = "watchers")]
    watch: WatchShape,
    /// Number of SDK instances, each with its own connections (for etcd: connections per endpoint),
    /// assigned to clients round-robin
    #[arg(long, value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=10_000))]
    connections: u16,
    /// Split the keys into this many regions first (ignored for etcd)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    regions: Option<u64>,
    /// Write every key once before the run
    #[arg(long)]
    load: bool,
    /// With --load, write every key this many times; transactions retain the old MVCC versions
    /// until GC
    #[arg(long, value_name = "COUNT", default_value_t = 1, requires = "load",
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    versions: u32,
    /// With --load, write this many extra keys after each key, with a TTL of five seconds
    #[arg(long, value_name = "COUNT", default_value_t = 0, requires = "load")]
    expiring: u16,
    /// Wait until placement has nothing left to repair or balance (ignored for etcd)
    #[arg(long)]
    balanced: bool,
    /// Only prepare (--regions, --load, --balanced), without measuring
    #[arg(long)]
    prepare: bool,
    /// Duration of the measured run
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0,
          value_parser = quorate_commands::duration::fractional_seconds)]
    seconds: f64,
    /// Measure this many operations instead of a fixed duration
    #[arg(long, value_name = "COUNT", conflicts_with = "seconds",
          value_parser = clap::value_parser!(u64).range(1..))]
    ops: Option<u64>,
    /// Duration of the warm-up, which is not measured
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0,
          value_parser = quorate_commands::duration::fractional_seconds)]
    warm_up: f64,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The system to benchmark
    #[arg(long, value_enum, default_value_t = System::Quorate)]
    target: System,
    /// Client addresses of etcd
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        required_if_eq_any([("target", "etcd"), ("target", "etcd-transactions")])
    )]
    endpoints: Vec<String>,
    /// Processes whose CPU time is measured [default: those started by `quorate up`]
    #[arg(long, value_name = "PID,…", value_delimiter = ',')]
    pids: Vec<u32>,
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// The target does not respond, preparation fails, or operations fail.
pub async fn bench(args: BenchArgs) -> CliResult {
    if let Some(BenchCommand::Compare(files)) = &args.command {
        return compare::compare(files);
    }
    check(&args).map_err(CliFailure::error)?;
    let (workload, reads, default_distribution) = args.workload.properties(args.reads);
    let distribution = args.distribution.unwrap_or(default_distribution);
    let to_duration = |seconds: f64, flag: &str| {
        if seconds > MAX_SECONDS {
            return Err(CliFailure::error(format!("--{flag} exceeds {MAX_SECONDS} (one year)")));
        }
        Duration::try_from_secs_f64(seconds)
            .map_err(|error| CliFailure::error(format!("--{flag} {seconds}: {error}")))
    };
    let (warm_up, time) =
        (to_duration(args.warm_up, "warm-up")?, to_duration(args.seconds, "seconds")?);
    let dialer = if args.target.is_etcd() {
        etcd::dialer(&args.connection, &args.endpoints).await?
    } else {
        args.connection.dialer()?
    };
    let processes = monitored(&args, dialer.clone())?;
    let mut targets = connect(&args, &dialer).await?;
    if args.lease {
        share_lease(&mut targets).await.map_err(CliFailure::error)?;
    }
    let keys = BenchKeys::new(args.prefix.clone(), args.keys, rand::random());
    let generator = KeyGenerator::new(args.seed, keys, distribution, args.value_size);
    prepare(&args, &targets, &generator).await?;
    if args.prepare {
        return Ok(());
    }
    let until = args.ops.map_or(StopCondition::Elapsed(time), StopCondition::Operations);
    let measured = measure(&args, &dialer, targets, &generator, warm_up, until, &processes).await?;
    let mut parameters = vec![
        ("system", json!(args.target.name())),
        ("workload", json!(workload)),
        ("reads_percent", json!(reads)),
        ("distribution", json!(distribution.name())),
        ("clients", json!(args.clients)),
        ("connections", json!(args.connections)),
        ("keys", json!(args.keys)),
        ("value_bytes", json!(args.value_size)),
    ];
    if args.workload == Workload::Transfer {
        let mode =
            if args.target.is_etcd() { "compare-and-retry" } else { args.transfer.mode.name() };
        parameters
            .extend([("mode", json!(mode)), ("extra_reads", json!(args.transfer.extra_reads))]);
    }
    parameters.extend(args.rate.map(|rate| ("rate", json!(rate))));
    parameters.extend(args.no_operation_ids.then_some(("operation_ids", json!(false))));
    parameters.extend(args.lease.then_some(("lease", json!(true))));
    if let Some(watchers) = args.watchers {
        parameters.extend([("watchers", json!(watchers)), ("watch", json!(args.watch.name()))]);
    }
    let report = BenchReport { parameters, measured };
    output::emit(&report.render(args.output_args.format()))?;
    output::note(&report.summary_line());
    check_result(&report)
}

async fn connect(args: &BenchArgs, dialer: &Dialer) -> CliResult<Vec<BenchTarget>> {
    BenchTarget::connect(
        args.target,
        &args.connection,
        dialer,
        &args.endpoints,
        usize::from(args.clients),
        usize::from(args.connections),
        !args.no_operation_ids,
    )
    .await
}

async fn share_lease(targets: &mut [BenchTarget]) -> Result<(), String> {
    let lease = targets[0].etcd()?.grant_lease().await?;
    targets.iter_mut().try_for_each(|target| target.etcd().map(|client| client.lease = lease))
}

/// Validates the arguments before connecting.
fn check(args: &BenchArgs) -> Result<(), String> {
    let BenchArgs { keys, clients, value_size, .. } = *args;
    if value_size > MAX_VALUE_BYTES {
        return Err(format!(
            "--value-size {value_size} is over the limit of {MAX_VALUE_BYTES} bytes"
        ));
    }
    let is_cas = args.workload == Workload::Cas;
    for (is_given, flag) in
        [(args.no_operation_ids, "--no-operation-ids"), (args.expiring > 0, "--expiring")]
    {
        if is_given && args.target != System::Quorate {
            return Err(format!("{flag} needs --target quorate"));
        }
    }
    if is_cas && args.target != System::Quorate && !args.target.is_etcd() {
        return Err("--workload cas needs --target quorate or --target etcd".to_owned());
    }
    if (args.lease || args.workload.needs_etcd()) && !args.target.is_etcd() {
        return Err(
            "--lease and --workload list, page, count or create need --target etcd".to_owned()
        );
    }
    if args.watchers > Some(keys) {
        return Err(format!("each watcher needs a key of its own: raise --keys (now {keys})"));
    }
    // A cached pair has about 100 bytes of overhead. For etcd, a revision replaces the value.
    let cached_bytes = if args.target.is_etcd() { 0 } else { value_size };
    let max_keys = MAX_REMEMBERED_BYTES / (args.prefix.len() + cached_bytes + 100) as u64;
    if is_cas && !(u64::from(clients)..=max_keys).contains(&keys) {
        return Err(format!(
            "with --workload cas each client caches its own keys: --keys must be at least --clients \
             ({clients}), and with this --value-size at most {max_keys}"
        ));
    }
    if is_cas && args.distribution.is_some_and(|it| it != Distribution::Uniform) {
        return Err("--workload cas picks keys uniformly: omit --distribution".to_owned());
    }
    if args.workload == Workload::Transfer { check_transfers(args) } else { Ok(()) }
}

fn check_transfers(args: &BenchArgs) -> Result<(), String> {
    let accounts = args.transfer.accounts();
    let problem = if args.target == System::Quorate {
        "needs --target transactions or --target etcd".to_owned()
    } else if args.keys < u64::from(accounts) {
        format!("needs --keys of at least {accounts}")
    } else if args.watchers.is_some() {
        "cannot be combined with --watchers".to_owned()
    } else if args.distribution.is_some_and(|it| it != Distribution::Uniform) {
        "picks keys uniformly: omit --distribution".to_owned()
    } else {
        return Ok(());
    };
    Err(format!("--workload transfer {problem}"))
}

/// Sets up clients and watchers, warms up, and runs.
async fn measure(
    args: &BenchArgs,
    dialer: &Dialer,
    targets: Vec<BenchTarget>,
    generator: &KeyGenerator,
    warm_up: Duration,
    until: StopCondition,
    monitored: &MonitoredProcesses,
) -> CliResult<BenchResult> {
    let (watchers, is_transactional) = (args.watchers.unwrap_or(0), args.target != System::Quorate);
    let watcher_set =
        Arc::new(WatcherSet::new(generator.space(), watchers, args.watch, is_transactional)?);
    let _readers = match args.watchers {
        Some(_) if args.target.is_etcd() => {
            let targets = connect(args, dialer).await?;
            Some(watcher_set.listen_to_etcd(targets).await.map_err(CliFailure::error)?)
        }
        Some(_) => Some(watcher_set.listen(&args.connection.client().await?).await?),
        None => None,
    };
    let client = |(number, target)| BenchClient {
        target,
        generator: generator.fork(number),
        workload: args.workload,
        reads_percent: args.workload.properties(args.reads).1,
        transfer: args.transfer,
        watcher_set: Arc::clone(&watcher_set),
        owned_pairs: Vec::new(),
    };
    let mut clients: Vec<_> = (1..).zip(targets).map(client).collect();
    if args.workload == Workload::Cas {
        let own = |first| (first..args.keys).step_by(usize::from(args.clients));
        let reads = (0..).zip(&mut clients).map(|(first, client)| client.load_own_keys(own(first)));
        try_join_all(reads).await.map_err(CliFailure::error)?;
    }
    let timeout = args.connection.timeout();
    let (warm_up, unmonitored) = (StopCondition::Elapsed(warm_up), MonitoredProcesses::default());
    load::run(&mut clients, warm_up, args.rate, Duration::ZERO, &unmonitored).await?;
    watcher_set.wait_for_deliveries(timeout).await?;
    watcher_set.take_latencies();
    let mut measured = load::run(&mut clients, until, args.rate, timeout, monitored).await?;
    if args.watchers.is_some() && measured.errors == 0 {
        measured.deliveries = Some(watcher_set.wait_for_deliveries(timeout).await?);
        measured.delivery_latencies = watcher_set.take_latencies();
    }
    Ok(measured)
}

/// Fails if any operation failed or was never sent, because the measurement is then invalid.
fn check_result(report: &BenchReport) -> CliResult {
    let measured = &report.measured;
    if measured.misses > 0 {
        output::note(&format!(
            "{} reads found nothing: write all keys first with --load",
            measured.misses
        ));
    }
    match &measured.first_error {
        None if measured.unsent > 0 => Err(CliFailure::error(format!(
            "{} operations were due and never sent, so the reported latencies are understated: \
             lower --rate, or raise --clients",
            measured.unsent
        ))),
        None => Ok(()),
        Some(message) => Err(CliFailure::error(format!(
            "{} operations failed, the first one with: {message}",
            measured.errors
        ))),
    }
}

async fn prepare(args: &BenchArgs, targets: &[BenchTarget], generator: &KeyGenerator) -> CliResult {
    match args.target {
        System::Etcd | System::EtcdTransactions => {}
        System::Quorate | System::Transactions | System::Snapshots => {
            let placement = args.connection.job_placement_client().await?;
            if let Some(regions) = args.regions {
                prepare::split(&placement, args.target, generator.space(), regions).await?;
            }
            if args.balanced {
                prepare::wait_until_settled(&placement).await?;
            }
        }
    }
    if args.load {
        prepare::load(targets, generator, args.versions, args.expiring).await?;
        tokio::time::sleep(SETTLE).await;
    }
    Ok(())
}

/// Returns the processes whose CPU time and fsyncs are measured.
fn monitored(args: &BenchArgs, dialer: Dialer) -> CliResult<MonitoredProcesses> {
    let mut processes =
        MonitoredProcesses { pids: args.pids.clone(), dialer, ..MonitoredProcesses::default() };
    match args.target {
        System::Etcd | System::EtcdTransactions => {
            processes.status_addresses = args.endpoints.clone();
            processes.sync_metric = ETCD_SYNCS.to_owned();
        }
        System::Quorate | System::Transactions | System::Snapshots => {
            processes.sync_metric = QUORATE_SYNCS.to_owned();
            if args.connection.placement.is_empty() {
                let (_, cluster) = find::local()?;
                for member in &cluster.members {
                    processes.status_addresses.push(member.status_address.clone());
                    if args.pids.is_empty() {
                        processes.pids.extend(member.running_process().map(|process| process.pid));
                    }
                }
            }
        }
    }
    Ok(processes)
}
