//! The command line: which commands there are, and who runs them.

use clap::{Arg, ArgMatches, Command, FromArgMatches as _, Subcommand as _};
use futures::future::LocalBoxFuture;
use quorate_placement::PlacementConfig;
use quorate_store::StoreConfig;

use crate::exit::{CliFailure, CliResult};
use crate::settings::{self, Settings};
use crate::{admin, backup, bench, cert, cluster, demo, kv, manual, output, process, txn};

// Commands on a cluster; `placement`, `store` and `config` have flags made from the settings and
// are added in `command`. (A doc comment would become the program's help.)
#[derive(Debug, clap::Subcommand)]
enum Remote {
    /// Start a cluster on this machine, or the one of last time again
    Up(cluster::UpArgs),
    /// Stop it; its data stays
    Down(cluster::DownArgs),
    /// Read and write keys
    Kv(kv::KvCommand),
    /// Certificates for TLS: an authority, and those of nodes and clients
    Cert(cert::CertArgs),
    /// Who may read, write, monitor and administer
    #[command(subcommand, after_help = admin::ROLE_HELP)]
    Role(admin::RoleCommand),
    /// Named keyspaces for clients of API V2: create, list, remove
    #[command(subcommand)]
    Keyspace(admin::KeyspaceCommand),
    /// Transactions: a key's versions, who holds which keys, and ending a stuck one
    #[command(subcommand)]
    Txn(txn::Txn),
    /// Backups in a folder or an S3 bucket: create, list, verify, restore
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// One line of health, then who is there; exit code 0 healthy, 2 degraded or not known yet, 3 unavailable
    Status(admin::StatusArgs),
    /// Whether a store or placement member can be stopped now; exit code 0 yes, 2 no, 3 no answer
    MayStop(admin::MayStopArgs),
    /// A live view of stores, regions and hot ranges
    Top(admin::TopArgs),
    /// Restart every process of the local cluster, one after the other, while it serves
    RollingRestart(cluster::RestartArgs),
    /// Regions: where they are, why they are as they are, and requests about one
    #[command(subcommand)]
    Region(admin::RegionCommand),
    /// Operators: what placement is doing, step by step
    #[command(subcommand)]
    Operator(admin::OperatorCommand),
    /// Schedulers and checkers: list, pause, resume
    #[command(subcommand)]
    Scheduler(admin::SchedulerCommand),
    /// Members on their way: a region's replica (r7/s4) or a placement member (placement/4)
    #[command(subcommand)]
    Member(admin::MemberCommand),
    /// After a lost majority: plan what can be saved, and carry it out
    #[command(subcommand)]
    Recover(admin::RecoverCommand),
    /// What happened, and with --follow what happens now
    Events(admin::EventsArgs),
    /// Settings of the whole cluster that can be changed while it runs
    #[command(subcommand)]
    Settings(admin::SettingsCommand),
    /// Tell a story on a cluster of its own, from nothing to PASS or FAIL
    #[command(subcommand)]
    Demo(demo::Demo),
    /// Measure rate and latency of this cluster, or of etcd
    Bench(bench::BenchArgs),
    /// Print the script that completes these commands in a shell
    #[command(after_help = "\
bash, in ~/.bashrc:               source <(quorate completions bash)
zsh, in ~/.zshrc after compinit:  source <(quorate completions zsh)
fish, in config.fish:             quorate completions fish | source")]
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    Man {
        /// Where to, such as ~/.local/share/man/man1
        #[arg(value_hint = clap::ValueHint::DirPath)]
        folder: std::path::PathBuf,
    },
}

// What there is beside running a store.
#[derive(Debug, clap::Subcommand)]
enum StoreCommand {
    /// List the stores
    List(admin::ListArgs),
    /// Start one more store of the local cluster
    Add(cluster::AddArgs),
    /// Take a store out of the cluster: leaders go first, then replicas
    Remove(admin::RemoveArgs),
    /// Replace a store that will not come back
    Replace(admin::ReplaceArgs),
}

// What there is beside running a placement member.
#[derive(Debug, clap::Subcommand)]
enum PlacementCommand {
    /// Let another member lead placement
    TransferLeader(admin::TransferArgs),
}

/// The whole command line.
pub(crate) fn command() -> Command {
    let root = Command::new("quorate")
        .version(concat!(env!("CARGO_PKG_VERSION"), " (", env!("QUORATE_BUILD_COMMIT"), ")"))
        .about("A sharded, replicated key-value database that speaks TiKV's protocol")
        .after_help(
            "Exit codes: 0 healthy or done, 1 error, 2 degraded or not known yet, 3 unavailable, \
             4 mismatch (kv cas).\n\
             Keys and values are UTF-8 with \\xNN for other bytes.",
        )
        .subcommand_required(true)
        .arg_required_else_help(true);
    let store = StoreCommand::augment_subcommands(process_command::<StoreConfig>("store"))
        .about("Run a store (--join HOST:PORT: one more for a cluster that runs), or list, remove…")
        .args_conflicts_with_subcommands(true);
    let placement =
        PlacementCommand::augment_subcommands(process_command::<PlacementConfig>("placement"))
            .about("Run a placement member, or let another one lead")
            .args_conflicts_with_subcommands(true);
    let shown = |name, about| Command::new(name).about(about).args(settings::show::own_flags());
    let show = Command::new("show")
        .about("Show every setting that a process would start with")
        .subcommand_required(true)
        .subcommand(
            shown("placement", "Of a placement member").args(settings::flags::<PlacementConfig>()),
        )
        .subcommand(shown("store", "Of a store").args(settings::flags::<StoreConfig>()));
    let config = admin::ConfigCommand::augment_subcommands(Command::new("config"))
        .about("Settings of a process")
        .subcommand_required(true)
        .subcommand(show);
    Remote::augment_subcommands(root).subcommand(placement).subcommand(store).subcommand(config)
}

fn process_command<S: Settings>(name: &'static str) -> Command {
    let flags: Vec<Arg> = settings::flags::<S>();
    Command::new(name).args(flags).after_help(
        "Flags win over the environment (QUORATE_…), which wins over the file given with --config.",
    )
}

/// Runs what was asked for.
///
/// # Errors
/// Whatever the command says.
pub(crate) fn run(matches: &ArgMatches) -> CliResult {
    match matches.subcommand() {
        Some(("placement", matches)) if matches.subcommand().is_some() => {
            match parsed(PlacementCommand::from_arg_matches(matches))? {
                PlacementCommand::TransferLeader(args) => wait(admin::transfer_leader(&args)),
            }
        }
        Some(("placement", matches)) => wait(process::placement(matches)),
        Some(("store", matches)) if matches.subcommand().is_some() => {
            match parsed(StoreCommand::from_arg_matches(matches))? {
                StoreCommand::List(args) => wait(admin::list(&args)),
                StoreCommand::Add(args) => wait(cluster::add(&args)),
                StoreCommand::Remove(args) => wait(admin::remove(&args)),
                StoreCommand::Replace(args) => wait(admin::replace(&args)),
            }
        }
        Some(("store", matches)) => process::store(matches),
        Some(("config", matches)) => config(matches),
        Some(_) | None => match parsed(Remote::from_arg_matches(matches))? {
            Remote::Up(args) => wait(cluster::up(args)),
            Remote::Down(args) => cluster::down(&args),
            Remote::Kv(command) => wait(kv::run(command)),
            Remote::Cert(args) => cert::run(&args),
            Remote::Role(command) => wait(admin::role(command)),
            Remote::Keyspace(command) => wait(admin::keyspace(command)),
            Remote::Txn(command) => wait(txn::run(command)),
            Remote::Backup(command) => wait(backup::run(command)),
            Remote::Status(args) => wait(admin::status(&args)),
            Remote::MayStop(args) => wait(admin::may_stop(&args)),
            Remote::Region(command) => wait(admin::region(command)),
            Remote::RollingRestart(args) => wait(cluster::restart(&args)),
            Remote::Operator(command) => wait(admin::operator(command)),
            Remote::Scheduler(command) => wait(admin::scheduler(command)),
            Remote::Member(command) => wait(admin::member(command)),
            Remote::Recover(command) => wait(admin::recover(command)),
            Remote::Events(args) => wait(admin::events(&args)),
            Remote::Settings(command) => wait(admin::settings(command)),
            Remote::Demo(demo) => wait(demo::demo(demo)),
            Remote::Bench(args) => wait(bench::bench(args)),
            Remote::Top(args) => wait(admin::top(&args)),
            Remote::Completions { shell } => manual::completions(shell),
            Remote::Man { folder } => manual::man(&folder),
        },
    }
}

/// Runs a command that talks to a cluster. One thread is the cheapest way to wait for many
/// answers; nodes bring their own runtimes.
fn wait(command: impl Future<Output = CliResult>) -> CliResult {
    // Boxed: a runtime's own code has three copies of what it polls.
    let command: LocalBoxFuture<'_, CliResult> = Box::pin(command);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliFailure::error(format!("the runtime cannot start: {error}")))?;
    let outcome = runtime.block_on(command);
    // What still waits in the background must not hold up the end.
    runtime.shutdown_background();
    outcome
}

fn config(matches: &ArgMatches) -> CliResult {
    let shown = matches.subcommand().and_then(|(_, show)| show.subcommand());
    match shown {
        Some(("placement", matches)) => settings::show::show::<PlacementConfig>(matches),
        Some((_, matches)) => settings::show::show::<StoreConfig>(matches),
        None => wait(admin::config(parsed(admin::ConfigCommand::from_arg_matches(matches))?)),
    }
}

fn parsed<T>(result: Result<T, clap::Error>) -> CliResult<T> {
    result.map_err(|error| CliFailure::error(error.to_string()))
}

/// What the command line says, or how the process ends right away: help and versions go to
/// stdout with code 0, a usage error to stderr with code 1 (2 would mean degraded).
///
/// # Errors
/// The way to end.
pub(crate) fn parse() -> CliResult<ArgMatches> {
    command().try_get_matches().map_err(|error| {
        if error.use_stderr() {
            output::note(error.to_string().trim_end());
            CliFailure::quiet(crate::exit::Code::Error)
        } else {
            match output::emit(&error.to_string()) {
                Ok(()) => CliFailure::quiet(crate::exit::Code::Done),
                Err(failure) => failure,
            }
        }
    })
}

#[cfg(test)]
#[path = "args_tests.rs"]
mod tests;
