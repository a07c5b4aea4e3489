//! Defines the command line and dispatches its commands.

use clap::{Arg, ArgMatches, Command, FromArgMatches as _, Subcommand as _};
use futures::future::LocalBoxFuture;
use quorate_commands::exit::{CliFailure, CliResult, Code};
use quorate_commands::settings::{self, Settings};
use quorate_commands::{admin, backup, cert, cluster, kv, output, txn};
use quorate_placement::PlacementConfig;
use quorate_store::StoreConfig;
use quorate_workloads::{bench, demo};

use crate::{help, manual, process};

// All commands except `placement`, `store` and `config`. Those three have flags generated from the
// settings, so `command` adds them. (A doc comment would become the program's help text.)
#[derive(Debug, clap::Subcommand)]
enum ClientCommand {
    /// Start a local cluster, or restart the previous one
    Up(cluster::UpArgs),
    /// Stop the local cluster and keep its data
    Down(cluster::DownArgs),
    /// Read and write raw and transactional keys
    Kv(kv::KvCommand),
    /// Manage the TLS certificates of the CA, nodes and clients
    Cert(cert::CertArgs),
    /// Manage role-based access control
    #[command(subcommand, after_help = admin::ROLE_HELP)]
    Role(admin::RoleCommand),
    /// Create, list and remove keyspaces for API V2 clients
    #[command(subcommand)]
    Keyspace(admin::KeyspaceCommand),
    /// Inspect versions and locks, and resolve stuck transactions
    #[command(
        subcommand,
        after_help = "To read and write transactional keys, use the kv commands with --txn."
    )]
    Txn(txn::Txn),
    /// List and remove the holds that delay MVCC garbage collection
    #[command(subcommand)]
    GcHold(admin::GcHoldCommand),
    /// Back up to a directory or an S3 bucket, and restore
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Show cluster health and all processes; exit code 0 healthy, 2 degraded or unknown, 3
    /// unavailable
    Status(admin::StatusArgs),
    /// Check whether a store or placement member can stop safely; exit code 0 yes, 2 no, 3 no
    /// response
    MayStop(admin::MayStopArgs),
    /// Show a live view of stores, regions and hot ranges
    Top(admin::TopArgs),
    /// Restart the local cluster online, one process at a time
    RollingRestart(cluster::RestartArgs),
    /// Inspect, split, merge and move regions
    #[command(subcommand)]
    Region(admin::RegionCommand),
    /// List, show and cancel placement's scheduling operators
    #[command(subcommand)]
    Operator(admin::OperatorCommand),
    /// List, pause and resume schedulers and checkers
    #[command(subcommand)]
    Scheduler(admin::SchedulerCommand),
    /// Manage Raft membership changes; a member is a region's replica (r7/s4: region 7 on store 4)
    /// or a placement member (placement/4)
    #[command(subcommand)]
    Member(admin::MemberCommand),
    /// Run an unsafe recovery after the permanent loss of a majority
    #[command(subcommand)]
    Recover(admin::RecoverCommand),
    /// List cluster events, or stream them with --follow
    Events(admin::EventsArgs),
    /// View and change cluster-wide settings at runtime; for one process, see `quorate config get`
    #[command(subcommand)]
    Settings(admin::SettingsCommand),
    /// Run a demo on a temporary cluster and report PASS or FAIL
    #[command(subcommand)]
    Demo(demo::Demo),
    /// Measure the throughput and latency of this cluster or etcd
    Bench(bench::BenchArgs),
    /// Print a shell completion script
    #[command(after_help = "\
bash, in ~/.bashrc:               source <(quorate completions bash)
zsh, in ~/.zshrc after compinit:  source <(quorate completions zsh)
fish, in config.fish:             quorate completions fish | source")]
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    Man {
        /// Output directory, such as ~/.local/share/man/man1
        #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
        folder: std::path::PathBuf,
    },
}

// Subcommands of `quorate store`. Without one, it runs a store.
#[derive(Debug, clap::Subcommand)]
enum StoreCommand {
    /// List the stores
    List(admin::ListArgs),
    /// Add a store to the local cluster
    Add(cluster::AddArgs),
    /// Decommission a store: its leaders are moved first, then its replicas
    Remove(admin::RemoveArgs),
    /// Replace a permanently lost store
    Replace(admin::ReplaceArgs),
}

// Subcommands of `quorate placement`. Without one, it runs a placement member.
#[derive(Debug, clap::Subcommand)]
enum PlacementCommand {
    /// Transfer placement's leadership to another member
    TransferLeader(admin::TransferArgs),
}

/// Builds the complete command-line definition.
pub(crate) fn command() -> Command {
    let root = Command::new("quorate")
        .version(concat!(env!("CARGO_PKG_VERSION"), " (", env!("QUORATE_BUILD_COMMIT"), ")"))
        .about("A sharded, replicated key-value database that speaks TiKV's protocol")
        .after_help(
            "Exit codes: 0 healthy or done, 1 error, 2 degraded or unknown, 3 unavailable, \
             4 mismatch (kv cas).\n\
             Keys and values are UTF-8 with \\xNN for other bytes.",
        )
        .subcommand_required(true)
        .arg_required_else_help(true);
    let store = StoreCommand::augment_subcommands(process_command::<StoreConfig>("store"))
        .about("Run a store, or manage stores; --join HOST:PORT joins a running cluster")
        .args_conflicts_with_subcommands(true);
    let placement =
        PlacementCommand::augment_subcommands(process_command::<PlacementConfig>("placement"))
            .about("Run a placement member, or transfer placement's leadership")
            .args_conflicts_with_subcommands(true);
    let show_command =
        |name, about| Command::new(name).about(about).args(settings::show::own_flags());
    let show = Command::new("show")
        .about("Show every setting that a process would start with")
        .subcommand_required(true)
        .subcommand(
            show_command("placement", "Show placement settings")
                .args(settings::flags::<PlacementConfig>()),
        )
        .subcommand(
            show_command("store", "Show store settings").args(settings::flags::<StoreConfig>()),
        );
    let config = admin::ConfigCommand::augment_subcommands(Command::new("config"))
        .about("View and change the settings of individual processes; see also `quorate settings list`")
        .subcommand_required(true)
        .subcommand(show);
    ClientCommand::augment_subcommands(root)
        .subcommand(placement)
        .subcommand(store)
        .subcommand(config)
}

fn process_command<S: Settings>(name: &'static str) -> Command {
    let flags: Vec<Arg> = settings::flags::<S>();
    Command::new(name).args(flags).after_help(
        "Flags override environment variables (QUORATE_…), which override the --config file.",
    )
}

/// Runs the parsed command.
///
/// # Errors
/// Returns the command's failure, which carries the exit code.
pub(crate) fn run(matches: &ArgMatches) -> CliResult {
    match matches.subcommand() {
        Some(("placement", matches)) if matches.subcommand().is_some() => {
            match parsed(PlacementCommand::from_arg_matches(matches))? {
                PlacementCommand::TransferLeader(args) => block_on(admin::transfer_leader(&args)),
            }
        }
        Some(("placement", matches)) => block_on(process::run_placement(matches)),
        Some(("store", matches)) if matches.subcommand().is_some() => {
            match parsed(StoreCommand::from_arg_matches(matches))? {
                StoreCommand::List(args) => block_on(admin::list(&args)),
                StoreCommand::Add(args) => block_on(cluster::add(&args)),
                StoreCommand::Remove(args) => block_on(admin::remove(&args)),
                StoreCommand::Replace(args) => block_on(admin::replace(&args)),
            }
        }
        Some(("store", matches)) => process::store(matches),
        Some(("config", matches)) => config(matches),
        Some(_) | None => match parsed(ClientCommand::from_arg_matches(matches))? {
            ClientCommand::Up(args) => block_on(cluster::up(args)),
            ClientCommand::Down(args) => cluster::down(&args),
            ClientCommand::Kv(command) => block_on(kv::run(command)),
            ClientCommand::Cert(args) => cert::run(&args),
            ClientCommand::Role(command) => block_on(admin::role(command)),
            ClientCommand::Keyspace(command) => block_on(admin::keyspace(command)),
            ClientCommand::GcHold(command) => block_on(admin::gc_hold(command)),
            ClientCommand::Txn(command) => block_on(txn::run(command)),
            ClientCommand::Backup(command) => block_on(backup::run(command)),
            ClientCommand::Status(args) => block_on(admin::status(&args)),
            ClientCommand::MayStop(args) => block_on(admin::may_stop(&args)),
            ClientCommand::Region(command) => block_on(admin::region(command)),
            ClientCommand::RollingRestart(args) => block_on(cluster::restart(&args)),
            ClientCommand::Operator(command) => block_on(admin::operator(command)),
            ClientCommand::Scheduler(command) => block_on(admin::scheduler(command)),
            ClientCommand::Member(command) => block_on(admin::member(command)),
            ClientCommand::Recover(command) => block_on(admin::recover(command)),
            ClientCommand::Events(args) => block_on(admin::events(&args)),
            ClientCommand::Settings(command) => block_on(admin::settings(command)),
            ClientCommand::Demo(demo) => block_on(demo::demo(demo)),
            ClientCommand::Bench(args) => block_on(bench::bench(args)),
            ClientCommand::Top(args) => block_on(admin::top(&args)),
            ClientCommand::Completions { shell } => manual::completions(shell),
            ClientCommand::Man { folder } => manual::man(&folder),
        },
    }
}

/// Runs a client command or a placement member on a single-threaded runtime, the cheapest way to
/// await many responses. A store creates its own runtime instead.
fn block_on(command: impl Future<Output = CliResult>) -> CliResult {
    // Boxed to reduce code size: the runtime instantiates three copies of each future type.
    let command: LocalBoxFuture<'_, CliResult> = Box::pin(command);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliFailure::error(format!("the runtime cannot start: {error}")))?;
    let outcome = runtime.block_on(command);
    // Pending background tasks must not delay the exit.
    runtime.shutdown_background();
    outcome
}

fn config(matches: &ArgMatches) -> CliResult {
    let process_to_show = matches.subcommand().and_then(|(_, show)| show.subcommand());
    match process_to_show {
        Some(("placement", matches)) => settings::show::show::<PlacementConfig>(matches),
        Some((_, matches)) => settings::show::show::<StoreConfig>(matches),
        None => block_on(admin::config(parsed(admin::ConfigCommand::from_arg_matches(matches))?)),
    }
}

fn parsed<T>(result: Result<T, clap::Error>) -> CliResult<T> {
    result.map_err(|error| CliFailure::error(error.to_string()))
}

/// Parses the command line. Help and version go to stdout with exit code 0. A usage error goes to
/// stderr with exit code 1, because clap's usual 2 would mean degraded.
///
/// # Errors
/// Fails after printing help, the version or a usage error. The process should then exit with the
/// returned code.
pub(crate) fn parse() -> CliResult<ArgMatches> {
    help::arrange(command()).try_get_matches().map_err(|error| {
        if error.use_stderr() {
            output::note(error.to_string().trim_end());
            CliFailure::quiet(Code::Error)
        } else {
            match output::emit(&error.to_string()) {
                Ok(()) => CliFailure::quiet(Code::Done),
                Err(failure) => failure,
            }
        }
    })
}

#[cfg(test)]
#[path = "args_tests.rs"]
mod tests;
