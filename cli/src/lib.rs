//! The `quorate` binary: its command line, help and man pages.
//!
//! `args` defines the command line and dispatches it. The server processes are in [`quorate_node`],
//! the client and operator commands in [`quorate_commands`], and the demos and the benchmark in
//! [`quorate_workloads`].

mod args;
mod help;
mod manual;
mod panics;

use std::process::ExitCode;

pub use quorate_workloads::load;

/// Runs this process's command line and returns its exit code.
pub fn run() -> ExitCode {
    quorate_server::build_info::set_commit(env!("QUORATE_BUILD_COMMIT"));
    panics::install();
    match args::parse().and_then(|matches| args::run(&matches)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => quorate_commands::output::report_failure(&failure),
    }
}
