//! `quorate up`, `down` and `status` with moved and copied directories, ports in use, dead
//! processes, and members that joined from elsewhere.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_test_support::{
    CommandOutput, TestProcess, UpCluster, copy_dir, program, run, send_signal, until,
};
use rustix::process::Signal;

use crate::RECOVERY_TIMEOUT;

/// Timeout for a new placement member to be promoted. It normally takes seconds.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns whether any thread of a process is running.
pub(crate) fn is_alive(pid: u32) -> bool {
    if cfg!(target_os = "linux") {
        // The main thread can be a zombie while the others still hold the ports and file locks.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let field = |name: &str| status.split_whitespace().skip_while(|word| *word != name).nth(1);
        !matches!(
            (field("State:"), field("Threads:")),
            (None, _) | (Some("Z" | "X"), Some("0" | "1"))
        )
    } else {
        let listed = Command::new("ps").args(["-o", "stat=", "-p", &pid.to_string()]).output();
        listed.unwrap().stdout.trim_ascii().first().is_some_and(|state| *state != b'Z')
    }
}

/// Sends SIGKILL to processes of the test's cluster and waits for them to exit.
pub(crate) fn kill_9(pids: &[u32]) {
    for pid in pids {
        send_signal(*pid, Signal::KILL);
        until("a process is gone", RECOVERY_TIMEOUT, || {
            if is_alive(*pid) { Err(String::new()) } else { Ok(()) }
        });
    }
}

/// Returns how an error names the holder of a port: by `name` on Linux, which alone reveals it.
fn port_holder(name: &str) -> &str {
    if cfg!(target_os = "linux") { name } else { "in use by another process" }
}

fn assert_one_line_error(output: &CommandOutput) {
    assert_eq!(output.stderr.trim_end().lines().count(), 1, "{}", output.stderr);
}

#[test]
fn up_handles_moved_directories_copies_and_dead_processes() {
    let mut up = UpCluster::new();
    let output = up.first_up(1, 1).with_code(0).stdout;
    let console =
        format!("\nConsole http://{}/console/\n", up.manifest_values("status_address")[0]);
    assert!(output.contains(&console), "{output}");
    up.run(&["kv", "put", "hello", "world"]).with_code(0);
    let pids = up.pids();
    assert_eq!(pids.len(), 2);
    up.up(&["--memory-mib", "100"]).assert_fails(1, &["needs 384"]);
    assert!(up.up(&["--memory-mib", "1GiB"]).with_code(0).stderr.contains("next start"));

    // A copy is a separate cluster with no running processes.
    let copy = up.home().join("copy");
    copy_dir(&up.data, &copy);
    let copy_path = copy.display().to_string();
    let down = up.run(&["down", "--data", &copy_path]).with_code(0);
    assert!(down.stdout.starts_with("not running"), "{}", down.stdout);
    let refused = up.run(&["up", "--data", &copy_path]);
    assert_one_line_error(&refused);
    refused.assert_fails(
        1,
        &["placement-1 cannot start", port_holder("in use by quorate (pid"), "stop that process"],
    );
    assert!(pids.iter().all(|pid| is_alive(*pid)), "the original cluster must keep running");
    assert_eq!(up.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");

    // A directory moved while running can be stopped at its new path and started again.
    let moved = up.home().join("moved elsewhere");
    std::fs::rename(&up.data, &moved).unwrap();
    up.data = moved;
    let refused = up.up(&[]);
    assert_one_line_error(&refused);
    refused.assert_fails(1, &["placement-1 still runs from", "my data", "quorate down --data"]);
    let down = up.down().with_code(0);
    // The store may have stopped by itself, on finding its directory gone.
    assert!(down.stdout.starts_with("stopped "), "{}", down.stdout);
    assert!(!pids.iter().any(|pid| is_alive(*pid)), "{}", down.stdout);
    up.up(&[]).with_code(0);
    assert_eq!(up.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");
    let memory = up.run(&["config", "get", "s1", "memory_mib"]).with_code(0).stdout;
    assert!(
        memory.contains("\t896\t"),
        "the store must get the total memory minus placement's share: {memory}"
    );

    // Restart from another working directory, after all processes were killed.
    let pids = up.pids();
    kill_9(&pids);
    up.run(&["status", "--timeout", "1"]).assert_fails(3, &["placement", "unreachable"]);
    let other_dir = up.home().join("a/b c");
    std::fs::create_dir_all(&other_dir).unwrap();
    let dir = up.data.display().to_string();
    // Share the CLI state of the original working directory.
    let link = other_dir.join("state");
    std::os::unix::fs::symlink(up.home().join("state"), &link).unwrap();
    run(&other_dir, &["up", "--data", &dir]).with_code(0);
    assert_eq!(run(&other_dir, &["kv", "get", "hello"]).with_code(0).stdout, "world\n");
    assert!(up.pids().iter().all(|pid| !pids.contains(pid)));

    // A stale pid is ignored, even if another process now has it.
    run(&other_dir, &["down"]).with_code(0);
    let text = std::fs::read_to_string(up.data.join("cluster.toml")).unwrap();
    let stale =
        text.replace(&format!("pid = {}", up.pids()[1]), &format!("pid = {}", std::process::id()));
    assert_ne!(text, stale);
    std::fs::write(up.data.join("cluster.toml"), stale).unwrap();
    assert!(up.down().with_code(0).stdout.starts_with("not running"));
}

#[test]
fn port_conflicts_name_their_owner_and_concurrent_commands_are_serialized() {
    let up = UpCluster::new();
    up.first_up(1, 1).with_code(0);
    up.down().with_code(0);
    let taken = TcpListener::bind(&up.manifest_values("address")[1]).unwrap();
    let refused = up.up(&[]);
    assert_one_line_error(&refused);
    let port = format!("port {} is in use by", taken.local_addr().unwrap().port());
    let pid = format!("(pid {})", std::process::id());
    refused.assert_fails(
        1,
        &["store-1 cannot start", &port, port_holder(&pid), "left running", "quorate down"],
    );
    let address = taken.local_addr().unwrap();
    drop(taken);
    // A child that another test has forked keeps the listener open until its `exec`.
    until("the port is free", RECOVERY_TIMEOUT, || match TcpStream::connect(address) {
        Ok(_) => Err("it accepts connections".to_owned()),
        Err(_) => Ok(()),
    });
    let both: Vec<CommandOutput> = std::thread::scope(|scope| {
        let started = [(); 2].map(|()| scope.spawn(|| up.up(&[])));
        started.map(|thread| thread.join().unwrap()).into()
    });
    let (done, refused): (Vec<CommandOutput>, Vec<CommandOutput>) =
        both.into_iter().partition(|output| output.code == 0);
    assert!(!done.is_empty(), "{refused:?}");
    for output in refused {
        assert_one_line_error(&output);
        output.assert_fails(1, &["another `quorate` command is using", "wait for it to finish"]);
    }
    up.run(&["status"]).with_code(0);
    up.down().with_code(0);

    // Another cluster has taken the addresses. No command may mistake it for this one.
    let port = |address: &String| address.rsplit_once(':').unwrap().1.to_owned();
    let ports: Vec<String> = up.manifest_values("address").iter().map(port).collect();
    let other = up.home().join("other").display().to_string();
    let shape = ["--placements=1", "--stores=1", "--placement-port", &ports[0]];
    up.run(&[&["up", "--data", &other, "--store-port", &ports[1]], &shape[..]].concat())
        .with_code(0);
    up.run(&["status"]).with_code(0);
    let mut status = Command::new(program());
    status.args(["status", "--timeout", "2"]).env("QUORATE_CLUSTER", &up.data);
    let printed = status.env_remove("QUORATE_PLACEMENT").output().unwrap();
    up.run(&["down", "--data", &other]).with_code(0);
    let stderr = String::from_utf8_lossy(&printed.stderr);
    assert_eq!(printed.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("another cluster"), "{stderr}");
}

#[test]
fn invalid_settings_are_rejected_before_anything_starts() {
    let up = UpCluster::new();
    let file = up.home().join("my stores.toml");
    std::fs::write(&file, "[split]\nregion_byte = 7\n").unwrap();
    let file = file.display().to_string();
    let refused = up.up(&["--store-config", &file]);
    assert_one_line_error(&refused);
    refused.assert_fails(1, &["my stores.toml line 2", "did you mean `split.region_bytes`"]);
    assert!(!up.data.join("cluster.toml").exists(), "invalid settings must not create a cluster");
}

/// Returns the number of active placement members in a listing.
fn active(output: &CommandOutput) -> usize {
    output.stdout.lines().filter(|line| line.contains("\tActive\t")).count()
}

fn placement(up: &UpCluster, number: usize, join: &str) -> TestProcess {
    let home: &Path = up.home();
    let mut node = TestProcess::new(home, "placement", number, vec![format!("--join={join}")]);
    node.start();
    node
}

#[test]
fn placement_grows_and_its_first_member_is_removed() {
    let up = UpCluster::new();
    up.first_up(1, 1).with_code(0);
    up.run(&["kv", "put", "hello", "world"]).with_code(0);
    let first = up.manifest_values("address")[0].clone();
    let mut joined = vec![placement(&up, 2, &first), placement(&up, 3, &first)];
    until("three members vote", PROMOTION_TIMEOUT, || {
        let output = up.run(&["member", "list", "placement", "-o", "plain"]);
        if active(&output) == 3 { Ok(()) } else { Err(output.stdout + &output.stderr) }
    });

    // Kill the only member that `up` started.
    kill_9(&up.pids()[..1]);
    until("commands succeed with the other members", RECOVERY_TIMEOUT, || {
        let output = up.run(&["kv", "get", "hello", "--timeout", "2"]);
        if output.stdout == "world\n" { Ok(()) } else { Err(output.stderr) }
    });
    let added = up.run(&["store", "add"]).with_code(0).stdout;
    assert!(added.starts_with("store-2 joined as s"), "{added}");
    let again = up.up(&[]).with_code(0);
    assert!(again.stdout.contains("placement-1") && again.stdout.contains(&joined[0].address));

    // Replace the first member. `up` must not start it again.
    joined.push(placement(&up, 4, &first));
    let id = until("a fourth member is on standby", PROMOTION_TIMEOUT, || {
        let output = up.run(&["member", "list", "placement", "-o", "json"]);
        let rows: serde_json::Value =
            serde_json::from_str(&output.stdout).map_err(|error| error.to_string())?;
        let rows = rows.as_array().cloned().unwrap_or_default();
        let ready = |row: &&serde_json::Value| {
            ["Pairing", "StandbyLearner"].contains(&row["state"].as_str().unwrap_or_default())
        };
        let standby = rows.iter().find(ready).and_then(|row| row["member"].as_str());
        standby.map(str::to_owned).ok_or(output.stdout)
    });
    up.run(&["member", "replace", "placement/1", "--with", &id]).with_code(0);
    until("the first member has left", PROMOTION_TIMEOUT, || {
        let output = up.run(&["member", "list", "placement", "-o", "plain"]);
        let is_replaced = active(&output) == 3 && !is_alive(up.pids()[0]);
        if is_replaced { Ok(()) } else { Err(output.stdout + &output.stderr) }
    });
    up.down().with_code(0);
    let last = up.up(&[]).with_code(0);
    assert!(last.stderr.contains("placement-1 has left"), "{}", last.stderr);
    assert_eq!(up.pids().len(), 2, "expected only the two stores to run");
    assert_eq!(up.run(&["kv", "get", "hello"]).with_code(0).stdout, "world\n");
    up.run(&["status"]).with_code(0);
    up.run(&["rolling-restart", "--wait", "60"]).with_code(0);
}
