//! The `quorate` binary: its command line and its server processes.
//!
//! `args` defines the command line and dispatches it, and `process` runs a placement member or a
//! store. The client and operator commands are in [`quorate_commands`]; the demos and the benchmark
//! are in [`quorate_workloads`].

mod args;
mod help;
mod manual;
mod process;

use std::process::ExitCode;

pub use quorate_workloads::load;

/// Runs this process's command line and returns its exit code.
pub fn run() -> ExitCode {
    quorate_server::build_info::set_commit(env!("QUORATE_BUILD_COMMIT"));
    process::panics::install();
    match args::parse().and_then(|matches| args::run(&matches)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.finish(),
    }
}
