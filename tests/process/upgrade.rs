//! Upgrades from a real older program, which `scripts/upgrade.sh` builds. It runs [`stopped`] for a
//! release below the floor, and otherwise the other modules. [`released`](crate::released) needs no
//! older program.

mod lower_version;
mod mixed;
mod rolling;
mod stopped;
mod stored_features;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_test_support::{
    Cluster, CommandOutput, TestProcess, isolated, program, run_to_exit, until,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Raises the cluster version with the CLI `run`. Placement refuses that until every process has
/// reported since its start.
#[track_caller]
pub(crate) fn raise_version(version: u32, run: impl Fn(&[&str]) -> CommandOutput) {
    until("all processes have responded, and the version is raised", TIMEOUT, || {
        let output = run(&["settings", "set", &format!("cluster_version={version}")]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
}

/// Returns the cluster version that the CLI `run` lists.
#[track_caller]
pub(crate) fn listed_version(run: impl Fn(&[&str]) -> CommandOutput) -> u32 {
    let settings = run(&["settings", "list", "-o", "plain"]).with_code(0).stdout;
    let row = settings.lines().find_map(|line| line.strip_prefix("cluster_version\t")).unwrap();
    row.split('\t').next().unwrap().parse().unwrap()
}

fn older_program() -> PathBuf {
    std::env::var_os("QUORATE_OLDER_PROGRAM").expect("run scripts/upgrade.sh").into()
}

/// Runs a command of the older program against a cluster.
#[track_caller]
fn run_older(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    let mut command = isolated(Command::new(older_program()), cluster.home());
    command.env("QUORATE_PLACEMENT", cluster.placement_addresses().join(","));
    run_to_exit(command.args(arguments), arguments)
}

/// Like [`run_older`], for arguments without spaces. The command must succeed.
#[track_caller]
fn run_older_line(cluster: &Cluster, line: &str) -> CommandOutput {
    run_older(cluster, &Vec::from_iter(line.split(' '))).with_code(0)
}

fn start_older_gateway(cluster: &Cluster, number: usize) -> TestProcess {
    let placement = format!("--placement={}", cluster.placement_addresses().join(","));
    let mut gateway = TestProcess::gateway(cluster.home(), number, vec![placement]);
    gateway.program = older_program();
    gateway.start();
    gateway
}

#[track_caller]
fn stop(process: &mut TestProcess) {
    process.terminate();
    assert!(process.wait_for_exit(TIMEOUT).success(), "{}", process.log_text());
}

fn start_on(process: &mut TestProcess, program: &Path) {
    process.program = program.to_owned();
    process.start();
}

#[track_caller]
fn restart(process: &mut TestProcess, program: &Path) {
    stop(process);
    start_on(process, program);
}

#[track_caller]
fn assert_start_refused(process: &mut TestProcess, fragments: &[&str]) {
    process.assert_exits_with_error(TIMEOUT, fragments);
    println!("{}: {}", process.name, process.log_text().lines().last().unwrap());
}

/// Asserts that placement refuses a store and a member of the older program that join with empty
/// directories.
#[track_caller]
fn assert_older_joins_refused(cluster: &Cluster, version: u32) {
    let join = format!("--join={}", cluster.placement_addresses().join(","));
    for role in ["store", "placement"] {
        let mut late = TestProcess::new(cluster.home(), role, 4, vec![join.clone()]);
        start_on(&mut late, &older_program());
        assert_start_refused(&mut late, &["too old", &format!("cluster_version {version}")]);
    }
}

/// Asserts that the older program refuses the directories of the first store and the first member,
/// and then starts both on the program under test again.
#[track_caller]
fn assert_downgrade_refused(cluster: &mut Cluster) {
    for process in [&mut cluster.stores[0], &mut cluster.placements[0]] {
        restart(process, &older_program());
        assert_start_refused(process, &["newer", "up to"]);
        start_on(process, &program());
    }
}

/// Returns the position at which the older program's `kv watch` with these arguments ends.
#[track_caller]
fn older_position(cluster: &Cluster, arguments: &str) -> String {
    let stderr = run_older_line(cluster, &format!("kv watch {arguments} --limit 0")).stderr;
    stderr.split_whitespace().last().unwrap().to_owned()
}
