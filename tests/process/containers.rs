//! The program as a container's first process, and under a container's memory limit.

#![cfg(target_os = "linux")]

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_test_support::{
    BackgroundCommand, ClusterPermit, CommandOutput, free_ports, isolated, program, run_to_exit,
    send_signal, until,
};
use rustix::process::Signal;

use crate::conditions::TIMEOUT;
use crate::nodes::succeeds;

/// Returns true if this process may create namespaces, and otherwise skips the test.
pub(crate) fn has_namespaces() -> bool {
    let status = Command::new("unshare").args(["--mount", "--pid", "--fork", "true"]).output();
    let is_allowed = status.is_ok_and(|output| output.status.success());
    if !is_allowed {
        crate::skip("cannot create namespaces without root");
    }
    is_allowed
}

/// Runs a shell script with mounts of its own. `$QUORATE` is the program.
pub(crate) fn with_own_mounts(home: &Path, script: &str) -> CommandOutput {
    let mut command = isolated(Command::new("unshare"), home);
    command.args(["--mount", "sh", "-ec", script]).env("QUORATE", program());
    run_to_exit(&mut command, &[script])
}

/// A command that is process 1 of a namespace.
struct FirstProcess {
    unshare: BackgroundCommand,
}

impl FirstProcess {
    fn start(home: &Path, line: &str) -> Self {
        let mut command = isolated(Command::new("env"), home);
        // A shell's background jobs inherit ignored signals, which a container does not.
        command.args(["--default-signal", "unshare", "--pid", "--kill-child"]).arg(program());
        command.args(line.split(' ')).stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(fs::File::create(home.join("log")).unwrap());
        Self { unshare: BackgroundCommand::start(command) }
    }

    /// Sends a signal from outside the namespace, as a container runtime does. Returns the exit code.
    fn end(mut self, signal: Signal) -> Option<i32> {
        let parent = self.unshare.id();
        let child = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap();
        send_signal(child.trim().parse().unwrap(), signal);
        until("the command ends", TIMEOUT, || self.unshare.exit_status()).code()
    }
}

#[test]
#[ignore = "needs root: scripts/test.sh --ci"]
fn a_signal_ends_a_waiting_command_that_is_the_first_process() {
    if !has_namespaces() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    for line in ["init", "status", "kv get a", "events --follow", "node remove a", "recover plan"] {
        for signal in [Signal::TERM, Signal::INT] {
            let mute = TcpListener::bind("127.0.0.1:0").unwrap();
            mute.set_nonblocking(true).unwrap();
            let line = format!("{line} --timeout=600 --placement={}", mute.local_addr().unwrap());
            let command = FirstProcess::start(home.path(), &line);
            let _call = until(&line, TIMEOUT, || mute.accept().map_err(|error| error.to_string()));
            assert_eq!(command.end(signal), Some(128 + signal.as_raw()), "{line}");
        }
    }
}

#[test]
#[ignore = "needs root: scripts/test.sh --ci"]
fn a_node_that_is_the_first_process_still_stops_gracefully() {
    if !has_namespaces() {
        return;
    }
    let _permit = ClusterPermit::take();
    let home = tempfile::tempdir().unwrap();
    let node = crate::nodes::node(home.path(), "a", "");
    let line = format!("start --init --memory-mib=384 --advertise={}", node.address);
    let server = FirstProcess::start(home.path(), &line);
    succeeds(&node, "kv put hello world");
    assert_eq!(server.end(Signal::TERM), Some(0));
    assert!(fs::read_to_string(home.path().join("log")).unwrap().contains("shutdown complete"));
}

#[test]
#[ignore = "needs root: scripts/test.sh --ci"]
fn a_gateway_that_does_not_fit_names_the_limit_and_what_would_do() {
    if !has_namespaces() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    // These are the files that a container sees, in versions 1 and 2 of control groups.
    let start = |limit_mib: u64, flags: &str| {
        let script = format!(
            "mount -t tmpfs tmpfs /sys/fs/cgroup
            mkdir /sys/fs/cgroup/memory
            echo {bytes} >/sys/fs/cgroup/memory/memory.limit_in_bytes
            echo {bytes} >/sys/fs/cgroup/memory.max
            \"$QUORATE\" start --advertise=127.0.0.1:{port} --etcd-listen=127.0.0.1 {flags}",
            bytes = limit_mib << 20,
            port = free_ports(0),
        );
        with_own_mounts(home.path(), &script)
    };
    let advice = ["limit of 1024 MiB", "raise that limit to 1280 MiB", "--memory-mib=640"];
    start(1_024, "").assert_fails(1, &advice);
    start(1_279, "").assert_fails(1, &["limit of 1279 MiB"]);
    // Without `--init`, a node whose settings are valid gets this far.
    start(1_280, "").assert_fails(1, &["belongs to no cluster"]);
    start(1_024, "--memory-mib=640").assert_fails(1, &["belongs to no cluster"]);
}

#[test]
fn the_image_works_in_the_directory_that_its_user_owns() {
    let recipe = include_str!("../../scripts/packaging/Dockerfile");
    let last_stage = recipe.rsplit_once("\nFROM ").unwrap().1;
    let value = |start: &str| last_stage.lines().find_map(|line| line.strip_prefix(start));
    let owned = value("    && install -d -o quorate ").unwrap().rsplit(' ').next();
    assert_eq!(value("WORKDIR "), owned);
    assert_eq!(value("ENV HOME="), owned);
    assert!(last_stage.contains(&format!("useradd --system --uid {} ", value("USER ").unwrap())));
}
