//! Workloads that exercise a cluster: `quorate bench`, `quorate demo`, and the self-verifying
//! read/write load that demos and process tests run while they inject faults.

pub mod bench;
pub mod demo;
pub mod load;
mod metrics;

use quorate_commands::dispatch::block_on;
use quorate_commands::exit::CliResult;

#[allow(missing_docs, reason = "clap would show a doc comment as the program's help")]
#[derive(Debug, clap::Subcommand)]
pub enum WorkloadCommand {
    /// Run a demo on a temporary cluster and report PASS or FAIL
    #[command(subcommand)]
    Demo(demo::Demo),
    /// Measure the throughput and latency of this cluster or etcd
    Bench(Box<bench::BenchArgs>),
}

impl WorkloadCommand {
    /// Runs the command to completion.
    pub fn run(self) -> CliResult {
        match self {
            Self::Demo(demo) => block_on(demo::demo(demo)),
            Self::Bench(args) => block_on(bench::bench(*args)),
        }
    }
}
