//! The `quorate` binary.
//!
//! It runs servers (`placement`, `store`), manages local clusters (`up`, `down`,
//! `rolling-restart`), acts as a client (`kv`, `status`, `top`, `region`, `store list`, `operator`,
//! `member`, `events`, `bench`), and runs demos on temporary clusters (`demo`). It has no cluster
//! logic of its own. [`args`] parses the command line, each command has its own module, [`exit`]
//! defines the exit codes, and [`output`] formats the data on stdout.

mod admin;
mod args;
mod backup;
mod bench;
mod cert;
mod cluster;
mod demo;
mod exit;
mod kv;
pub mod load;
mod manual;
mod output;
mod process;
mod screen;
mod settings;
mod terminal;
// The tidy checks, for tests that compare the docs with the command line and settings.
#[cfg(test)]
#[path = "../../tests/src/tidy/mod.rs"]
#[allow(dead_code, unreachable_pub)]
mod tidy;
mod txn;

use std::process::ExitCode;

/// Runs this process's command line and returns its exit code.
pub fn run() -> ExitCode {
    quorate_server::build_info::set_commit(env!("QUORATE_BUILD_COMMIT"));
    process::panics::install();
    match args::parse().and_then(|matches| args::run(&matches)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.finish(),
    }
}
