//! Defines the command line and dispatches its commands.

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches as _, Subcommand as _};
use quorate_commands::dispatch::{ClientCommand, PlacementCommand, StoreCommand};
use quorate_commands::etcd::EtcdCommand;
use quorate_commands::exit::{CliFailure, CliResult, Code};
use quorate_commands::settings::{self, EtcdConfig, NodeConfig, Settings};
use quorate_commands::{admin, dashes, output};
use quorate_node::standalone;
use quorate_placement::PlacementConfig;
use quorate_store::StoreConfig;
use quorate_workloads::WorkloadCommand;

use crate::{etcdctl, help, manual};

// All commands except `start`, `placement`, `store`, `etcd` and `config`. Those have flags generated
// from the settings, so `command` adds them. (A doc comment would become the program's help text.)
#[derive(Debug, clap::Subcommand)]
enum TopCommand {
    #[command(flatten)]
    Client(Box<ClientCommand>),
    #[command(flatten)]
    Workload(WorkloadCommand),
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

/// Builds the complete command-line definition.
pub(crate) fn command() -> Command {
    let root = Command::new("quorate")
        .version(concat!(env!("CARGO_PKG_VERSION"), " (", env!("QUORATE_BUILD_COMMIT"), ")"))
        .about("A sharded, replicated key-value database that speaks TiKV's protocol")
        .after_help(
            "Exit codes: 0 healthy or done, 1 error, 2 degraded or unknown, 3 unavailable, \
             4 mismatch (kv cas, txn run).\n\
             Keys are UTF-8 with \\xNN for other bytes. Values are stored as they are written.\n\
             Durations take a unit, such as 500ms, 90s, 15m or 7d.",
        )
        .subcommand_required(true)
        .arg_required_else_help(true);
    // Not a setting, so that no file or environment that outlives a disk can found a cluster.
    let init = Arg::new("init").long("init").action(ArgAction::SetTrue);
    let start = process_command::<NodeConfig>("start")
        .about("Run a node: a store and, where needed, a placement member")
        .arg(init.help("Found a new cluster, unless the data directory has one"));
    let store = StoreCommand::augment_subcommands(standalone_command::<StoreConfig>("store"))
        .about("Run a store, or manage stores; --join HOST:PORT joins a running cluster")
        .args_conflicts_with_subcommands(true);
    let placement =
        PlacementCommand::augment_subcommands(standalone_command::<PlacementConfig>("placement"))
            .about("Run a placement member, or transfer placement's leadership")
            .args_conflicts_with_subcommands(true);
    let serve =
        standalone_command::<EtcdConfig>("serve").about("Run a gateway that serves etcd's API");
    let etcd = EtcdCommand::augment_subcommands(Command::new("etcd").subcommand(serve))
        .about("Serve etcd's v3 API, or import an etcd cluster")
        .subcommand_required(true)
        .arg_required_else_help(true);
    let show_command =
        |name, about| Command::new(name).about(about).args(settings::show::own_flags());
    let show = Command::new("show")
        .about("Show every setting that a process would start with")
        .subcommand_required(true)
        .subcommand(
            show_command("node", "Show node settings").args(settings::flags::<NodeConfig>()),
        )
        .subcommand(
            show_command("placement", "Show placement settings")
                .args(settings::flags::<PlacementConfig>()),
        )
        .subcommand(
            show_command("etcd", "Show an etcd gateway's settings")
                .args(settings::flags::<EtcdConfig>()),
        )
        .subcommand(
            show_command("store", "Show store settings").args(settings::flags::<StoreConfig>()),
        );
    let config = admin::ConfigCommand::augment_subcommands(Command::new("config"))
        .about("View and change the settings of individual processes; see also `quorate settings list`")
        .subcommand_required(true)
        .subcommand(show);
    TopCommand::augment_subcommands(root).subcommands([start, placement, store, etcd, config])
}

fn standalone_command<S: Settings>(name: &'static str) -> Command {
    process_command::<S>(name).arg(standalone::trial_flag())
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
        Some(("start", matches)) => quorate_node::start::run(matches),
        Some(("placement", matches)) if matches.subcommand().is_some() => {
            parsed(PlacementCommand::from_arg_matches(matches))?.run()
        }
        Some(("placement", matches)) => standalone::placement(matches),
        Some(("store", matches)) if matches.subcommand().is_some() => {
            parsed(StoreCommand::from_arg_matches(matches))?.run()
        }
        Some(("store", matches)) => standalone::store(matches),
        Some(("etcd", matches)) => match matches.subcommand_matches("serve") {
            Some(matches) => standalone::serve_etcd(matches),
            None => parsed(EtcdCommand::from_arg_matches(matches))?.run(),
        },
        Some(("config", matches)) => config(matches),
        Some(_) | None => match parsed(TopCommand::from_arg_matches(matches))? {
            TopCommand::Client(command) => command.run(),
            TopCommand::Workload(command) => command.run(),
            TopCommand::Completions { shell } => manual::completions(shell),
            TopCommand::Man { folder } => manual::man(&folder),
        },
    }
}

fn config(matches: &ArgMatches) -> CliResult {
    let process_to_show = matches.subcommand().and_then(|(_, show)| show.subcommand());
    match process_to_show {
        Some(("node", matches)) => settings::show::show::<NodeConfig>(matches),
        Some(("placement", matches)) => settings::show::show::<PlacementConfig>(matches),
        Some(("etcd", matches)) => settings::show::show::<EtcdConfig>(matches),
        Some((_, matches)) => settings::show::show::<StoreConfig>(matches),
        None => parsed(admin::ConfigCommand::from_arg_matches(matches))?.run(),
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
    let mut root = help::arrange(command());
    root.try_get_matches_from_mut(std::env::args_os()).map_err(|error| {
        let words = std::env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned());
        let words = Vec::from_iter(words);
        let error = dashes::explain(error, &root, &words);
        if error.use_stderr() {
            let error = etcdctl::with_tip(error, &root, &words);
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
