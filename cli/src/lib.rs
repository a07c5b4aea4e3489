//! The `quorate` binary: its command line, help and man pages.
//!
//! `args` defines the command line and dispatches it. The server processes are in [`quorate_node`],
//! the client and operator commands in [`quorate_commands`], and the demos and the benchmark in
//! [`quorate_workloads`].

mod args;
mod etcdctl;
mod first_process;
mod help;
mod manual;
mod panics;

use std::process::ExitCode;

use quorate_commands::{local_path, logging, output};
pub use quorate_workloads::load;

/// Runs this process's command line and returns its exit code.
pub fn run() -> ExitCode {
    quorate_server::build_info::set_commit(env!("QUORATE_BUILD_COMMIT"));
    panics::install();
    first_process::restore_default_signals();
    let run = |matches| local_path::check_arguments(&matches).and_then(|()| args::run(&matches));
    let failure = args::parse().and_then(run).err();
    let code = failure.as_ref().map_or(ExitCode::SUCCESS, |failure| failure.code.into());
    logging::finish(move || failure.iter().for_each(output::report_failure));
    code
}
