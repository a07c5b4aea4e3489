//! `quorate up`: creates a local cluster, or restarts an existing one.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_engine::{create_dir_durably, write_durably};
use quorate_placement::PlacementConfig;
use quorate_proto::store_state;
use quorate_proto::wire::placement::StatusResponse;
use quorate_store::StoreConfig;

use super::config;
use super::description::{ClusterDescription, ProcessDescription, ProcessRole};
use super::find::{self, DATA_VARIABLE, DEFAULT_DATA};
use super::local::LocalCluster;
use super::location::ProcessLocation;
use super::lock::DirLock;
use super::spawn::Attachment;
use super::{etcd, memory, ports};
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Starts a new or existing local cluster of placement members and stores.
#[derive(Clone, Debug, clap::Args)]
pub struct UpArgs {
    /// Directory for the cluster's data, logs and list of processes.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA, env = DATA_VARIABLE)]
    data: PathBuf,
    /// Placement members of a new cluster: 1, 3 or 5 [default: 3]
    #[arg(long, value_name = "COUNT", value_parser = parse_odd)]
    placements: Option<u16>,
    /// Stores of a new cluster, 1 to 64 [default: 3]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    stores: Option<u16>,
    /// Memory of all processes together, in MiB or with a unit; kept for later starts [default: a
    /// quarter of the machine, at most half of a cgroup limit]
    #[arg(long, value_name = "SIZE", env = "QUORATE_MEMORY_MIB", value_parser = memory::parse)]
    memory_mib: Option<u64>,
    /// Discard the data at `quorate down`
    #[arg(long)]
    ephemeral: bool,
    /// Require TLS from now on, with certificates created in DIR/certs; later commands use them
    #[arg(long)]
    tls: bool,
    /// Serve etcd's API from now on
    #[arg(long)]
    etcd: bool,
    /// Port of etcd's API [default: 22379, or a free one]
    #[arg(long, value_name = "PORT", requires = "etcd", value_parser = clap::value_parser!(u16).range(1..))]
    etcd_port: Option<u16>,
    /// First port of the placement members, in steps of 10 [default: 2379, or free ones]
    #[arg(long, value_name = "PORT")]
    placement_port: Option<u16>,
    /// First port of the stores, in steps of 10 [default: 20160, or free ones]
    #[arg(long, value_name = "PORT")]
    store_port: Option<u16>,
    /// Config file for all placement members; a copy is kept with the data
    #[arg(long, value_name = "FILE")]
    placement_config: Option<PathBuf>,
    /// Config file for all stores; a copy is kept with the data [default: 4 MiB regions, to make
    /// splits visible]
    #[arg(long, value_name = "FILE")]
    store_config: Option<PathBuf>,
    /// Seconds to wait for the cluster to become healthy
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
          value_parser = crate::duration::seconds::<u64>(1..=86_400))]
    wait: u64,
    /// Keep the processes in this login session (the OS shares CPU time by session, so systems that
    /// are benchmarked against each other must run in the same one)
    #[arg(long)]
    same_session: bool,
}

fn parse_odd(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        Ok(_) | Err(_) => Err("a placement group has 1, 3 or 5 members".to_owned()),
    }
}

/// Runs the command.
///
/// # Errors
/// A port or directory is in use, a process exits, or the cluster is not healthy in time.
pub async fn up(args: UpArgs) -> CliResult {
    if std::process::id() == 1 {
        return Err(CliFailure::error(
            "this is the container's first process, so the cluster would end with it; run it from \
             a shell in the container, or use `quorate start --init`",
        ));
    }
    let dir_name = args.data.display().to_string();
    let dir = create_data_dir(&args.data)?;
    let lock = DirLock::take(&dir)?;
    let mut ports_lock = None;
    let mut cluster = match ClusterDescription::load(&dir)? {
        Some(cluster) => check_existing(cluster, &args, &dir, &dir_name)?,
        None => {
            ports_lock = DirLock::lock_ports().await;
            let cluster = plan(&args)?;
            check_nothing_to_discard(&cluster, &dir)?;
            write_default_store_config(&dir)?;
            cluster
        }
    };
    let has_tls = args.tls || cluster.certificate_dir().is_some();
    config::check_protections::<PlacementConfig>(&dir, args.placement_config.as_deref(), has_tls)?;
    config::check_protections::<StoreConfig>(&dir, args.store_config.as_deref(), has_tls)?;
    if args.etcd {
        etcd::add(&mut cluster, args.etcd_port)?;
    }
    let is_resized = memory::set_total(&mut cluster, args.memory_mib)?;
    super::tls::prepare(&mut cluster, &dir, args.tls)?;
    let has_new_placement_config =
        config::save_copy::<PlacementConfig>(&dir, args.placement_config.as_deref())?;
    let has_new_store_config =
        config::save_copy::<StoreConfig>(&dir, args.store_config.as_deref())?;
    find::remember(&dir);

    let running_count =
        cluster.members.iter().filter(|member| member.running_process().is_some()).count();
    if running_count == cluster.members.len() {
        output::note(&format!("already running: {running_count} processes ({dir_name})"));
    }
    if running_count > 0 && is_resized {
        cluster.save(&dir)?;
    }
    if running_count > 0 && (has_new_placement_config || has_new_store_config || is_resized) {
        output::note(
            "the new settings take effect at each process's next start: `quorate rolling-restart`",
        );
    }
    let deadline = Instant::now() + Duration::from_secs(args.wait);
    let attachment = if args.same_session { Attachment::ThisSession } else { Attachment::None };
    let mut local = LocalCluster::new(dir, cluster, attachment, lock);
    let started = async {
        local.start_missing(deadline).await?;
        local.wait_ready(|_| true, deadline).await?;
        drop(ports_lock);
        local.wait_healthy(deadline).await
    }
    .await;
    let status = match started {
        Ok(status) => status,
        Err(mut failure) => {
            let still_running =
                local.cluster().members.iter().filter(|it| it.running_process().is_some()).count();
            if still_running > 0 {
                let still_running = output::plural(still_running as u64, "process")
                    .replace("processs", "processes");
                failure.message.push_str(&format!(
                    "; {still_running} of this cluster left running: try again, or stop them with `quorate \
                     down`"
                ));
            }
            return Err(failure);
        }
    };
    output::emit_done(&summary(&local, &status, &dir_name))
}

/// Creates the directory if needed and returns its absolute path.
fn create_data_dir(data: &Path) -> CliResult<PathBuf> {
    let created = create_dir_durably(data).and_then(|()| data.canonicalize());
    let dir = created.map_err(|error| {
        CliFailure::error(format!(
            "cannot create the data directory {}: {error}; choose another with --data",
            data.display()
        ))
    })?;
    // Settings are strings, so paths in them must be UTF-8.
    match dir.to_str() {
        Some(_) => Ok(dir),
        None => Err(CliFailure::error(format!(
            "the path of the data directory {} is not UTF-8; choose another with --data",
            dir.display()
        ))),
    }
}

/// Checks that the flags match an existing cluster, whose size and addresses cannot change here.
fn check_existing(
    cluster: ClusterDescription,
    args: &UpArgs,
    dir: &Path,
    dir_name: &str,
) -> CliResult<ClusterDescription> {
    for member in &cluster.members {
        if let Some(ProcessLocation::Moved(from)) =
            ClusterDescription::process_location(dir, member)
        {
            return Err(CliFailure::error(format!(
                "{} still runs from {}, this directory's old location: stop it with `quorate down --data \
                 {dir_name}`, then start it again",
                member.name(),
                from.display()
            )));
        }
    }
    let differs = |role: ProcessRole, requested: Option<u16>| {
        let count = cluster.members_with_role(role).count();
        requested
            .filter(|requested| usize::from(*requested) != count)
            .map(|requested| (role, count, requested))
    };
    let difference = differs(ProcessRole::Placement, args.placements)
        .or_else(|| differs(ProcessRole::Store, args.stores));
    if let Some((role, count, requested)) = difference {
        return Err(CliFailure::error(format!(
            "the cluster in {dir_name} has {count} {role} processes, not {requested}: omit the count, \
             or choose another directory with --data"
        )));
    }
    if args.ephemeral && !cluster.ephemeral {
        return Err(CliFailure::error(format!(
            "the cluster in {dir_name} is not ephemeral: omit --ephemeral, or choose another \
             directory with --data"
        )));
    }
    if args.placement_port.is_some() || args.store_port.is_some() {
        return Err(CliFailure::error(format!(
            "the cluster in {dir_name} has fixed addresses: omit the ports, or choose \
             another directory with --data"
        )));
    }
    Ok(cluster)
}

/// Checks that `down` would not discard data that precedes a new ephemeral cluster.
fn check_nothing_to_discard(cluster: &ClusterDescription, dir: &Path) -> CliResult {
    let mut dirs = cluster.members.iter().map(|it| ClusterDescription::data_dir_of(dir, it));
    match dirs.find(|data| cluster.ephemeral && data.exists()) {
        Some(data) => Err(CliFailure::error(format!(
            "{} exists, and `quorate down` would discard it: choose another directory with --data",
            data.display()
        ))),
        None => Ok(()),
    }
}

/// Chooses the process counts and ports of a new cluster.
fn plan(args: &UpArgs) -> CliResult<ClusterDescription> {
    let mut members = Vec::new();
    let roles = [
        (
            ProcessRole::Placement,
            args.placements.unwrap_or(3),
            args.placement_port,
            ports::PLACEMENT_PORT,
        ),
        (ProcessRole::Store, args.stores.unwrap_or(3), args.store_port, ports::STORE_PORT),
    ];
    for (role, count, requested, base) in roles {
        let chosen = match requested {
            Some(port) => ports::fixed(port, count).map_err(|holder| {
                let why = holder.map_or_else(
                    || format!("{count} processes need ports above 65535: use a port below {port}"),
                    |holder| format!("{holder}: stop it"),
                );
                CliFailure::error(format!("{why}, or omit --{role}-port to use free ports"))
            })?,
            None => ports::choose(base, count).ok_or_else(|| {
                CliFailure::error(format!(
                    "no free ports found from {base} up: choose some with --{role}-port"
                ))
            })?,
        };
        members.extend(
            (1..).zip(chosen).map(|(number, port)| ProcessDescription::on_port(role, number, port)),
        );
    }
    Ok(ClusterDescription::new(args.ephemeral, members))
}

/// Describes an ephemeral cluster on free ports outside the range that [`up`] uses. The search
/// starts at a port derived from the pid, so that concurrent callers rarely collide. Hold the
/// returned lock until the cluster's processes listen.
///
/// # Errors
/// No ports are free.
pub async fn plan_temporary(
    placements: u16,
    stores: u16,
) -> CliResult<(ClusterDescription, Option<DirLock>)> {
    let no_free_ports = || CliFailure::error("no free ports found: stop unneeded servers");
    let ports_lock = DirLock::lock_ports().await;
    let pid_slot = u16::try_from(std::process::id() % 40).unwrap_or(0);
    let mut base = 12_000 + 200 * pid_slot;
    let mut members = Vec::new();
    for (role, count) in [(ProcessRole::Placement, placements), (ProcessRole::Store, stores)] {
        let chosen = ports::choose(base, count).ok_or_else(no_free_ports)?;
        base = chosen.last().map_or(base, |last| last + 20);
        members.extend(
            (1..).zip(chosen).map(|(number, port)| ProcessDescription::on_port(role, number, port)),
        );
    }
    Ok((ClusterDescription::new(true, members), ports_lock))
}

/// Default store settings of a new cluster: small regions, so that users can watch them split.
const SMALL_REGIONS: &str = "\
# Settings of this cluster's stores, written by `quorate up`; change them and start it again.
# Small regions, so that splits are easy to observe. The default is 96 MiB.
[split]
region_bytes = 4194304
check_interval_ms = 500
";

/// Writes the default store settings, unless a config file exists.
fn write_default_store_config(dir: &Path) -> CliResult {
    let path = dir.join("store.toml");
    if path.exists() {
        return Ok(());
    }
    write_durably(&path, SMALL_REGIONS.as_bytes()).map_err(|error| {
        CliFailure::error(format!("cannot write {}: {error}; check the disk", path.display()))
    })
}

/// Returns the program name as it was invoked, so that suggested commands can be copied.
fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "quorate".to_owned())
}

/// Formats the summary that `up` prints at the end.
fn summary(local: &LocalCluster, status: &StatusResponse, data: &str) -> String {
    let cluster = local.cluster();
    let leader = status.members.iter().find(|member| member.leader);
    let leader = leader.map_or_else(
        || "no leader".to_owned(),
        |leader| match cluster
            .members_with_role(ProcessRole::Placement)
            .find(|it| it.address == leader.address)
        {
            Some(member) => format!("leader {}", member.name()),
            None => format!("leader {}", leader.name),
        },
    );
    let up = status.stores.iter().filter(|store| store.state == store_state::UP).count();
    let replicas = usize::try_from(status.replicas).unwrap_or(usize::MAX);
    let regions = format!(
        "{}, {}/{replicas} replicas",
        output::plural(status.regions, "region"),
        up.min(replicas)
    );
    let line = |role: ProcessRole, what: &str| {
        let members: Vec<&ProcessDescription> = cluster.members_with_role(role).collect();
        let name = match members.as_slice() {
            // No process of this role is managed from this data directory.
            [] => role.to_string(),
            [only] => only.name(),
            [first, .., last] => format!("{}..{}", first.name(), last.number),
        };
        let addresses = match role {
            ProcessRole::Placement => cluster.placement_addresses(),
            ProcessRole::Store | ProcessRole::Etcd => {
                members.iter().map(|member| member.address.clone()).collect()
            }
        };
        format!("✔ {name:<16} {what:<25} {}\n", addresses.join(" "))
    };
    let retention = if cluster.ephemeral {
        "discarded by `quorate down`"
    } else {
        "kept; --ephemeral discards"
    };
    let program = program();
    let prefix = find::command_prefix(local.dir());
    let scheme = cluster.certificate_dir().map_or("http", |_| "https");
    let console = cluster.members_with_role(ProcessRole::Placement).next();
    let console =
        console.map(|member| format!("Console {scheme}://{}/console/\n", member.status_address));
    let gateway = cluster.members_with_role(ProcessRole::Etcd).next();
    let gateway = gateway.map(|gateway| match etcd::refusal(cluster, gateway) {
        None => line(ProcessRole::Etcd, "etcd's v3 API"),
        Some(reason) => format!("! {:<16} {}: {reason}\n", gateway.name(), gateway.address),
    });
    format!(
        "{}{}{}{}Data    {data} ({retention})\nTry     {prefix}{program} kv put hello world      Stop  {program} down\n",
        line(ProcessRole::Placement, &leader),
        line(ProcessRole::Store, &regions),
        gateway.unwrap_or_default(),
        console.unwrap_or_default() + &super::tls::summary(cluster, data),
    )
}
