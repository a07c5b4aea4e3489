//! Each demo runs from scratch to PASS and leaves nothing behind.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_test_support::{
    ClusterPermit, CommandOutput, finish_within, isolated, program, run, send_signal, until,
};
use rustix::process::Signal;

/// Timeout of a demo while other tests are running.
const LIMIT: Duration = Duration::from_secs(420);

/// Runs a demo on generated records.
fn demo(name: &str, records: usize) -> CommandOutput {
    demo_with(name, records, &[])
}

fn demo_with(name: &str, records: usize, extra_args: &[&str]) -> CommandOutput {
    let home = tempfile::Builder::new().prefix("quorate-demo-test-").tempdir().unwrap();
    let file = home.path().join("records.tsv");
    std::fs::write(&file, lines(records)).unwrap();
    demo_in(home.path(), name, &[&["--records", file.to_str().unwrap()][..], extra_args].concat())
}

/// Runs a demo with `home` as its working directory, and checks that it leaves no files behind.
fn demo_in(home: &Path, name: &str, extra_args: &[&str]) -> CommandOutput {
    let _permit = ClusterPermit::take();
    let limit = LIMIT.as_secs().to_string();
    let mut arguments = vec!["demo", name, "--limit", &limit];
    arguments.extend(extra_args);
    let temporary = home.join("temporary");
    std::fs::create_dir(&temporary).unwrap();
    let mut command = isolated(Command::new(program()), home);
    command.args(&arguments).env("TMPDIR", &temporary);
    let output = finish_within(&mut command, &arguments, LIMIT + Duration::from_secs(60));
    println!("{}{}", output.stderr, output.stdout);
    if output.code == 0 {
        assert!(
            output.stderr.contains(temporary.to_str().unwrap()),
            "the demo ran in another directory"
        );
        assert!(!output.stderr.contains("schedule.paused"), "the demo paused a scheduler");
        let left: Vec<_> = temporary.read_dir().unwrap().collect();
        assert!(left.is_empty(), "left behind: {left:?}");
    }
    output
}

/// Generates records like a package index: long shared prefixes and varied value lengths.
fn lines(count: usize) -> String {
    let mut text = String::new();
    for number in 0..count {
        let (package, field) = (number / 4, ["Depends", "Description", "Section", "Version"]);
        let length = 10 + (number * 7919) % 190;
        writeln!(text, "debian/pkg-{package:06}/{}\t{:v<length$}", field[number % 4], number)
            .unwrap();
    }
    text
}

/// Asserts that stdout is a single PASS line that contains `fragments`.
fn assert_passed(output: CommandOutput, name: &str, fragments: &[&str]) {
    let output = output.with_code(0);
    let last = output.stdout.lines().last().unwrap_or_default();
    assert!(last.starts_with(&format!("PASS: {name}: ")), "{last}");
    assert_eq!(
        output.stdout.lines().count(),
        1,
        "stdout must contain only the verdict: {}",
        output.stdout
    );
    for fragment in fragments.iter().chain(&["0 of", "acknowledged writes lost", "records equal"]) {
        assert!(last.contains(fragment), "{fragment:?} is not in {last}");
    }
}

#[test]
fn split_generates_its_records_and_runs_no_script_from_a_parent_directory() {
    let parent = tempfile::Builder::new().prefix("quorate-demo-test-").tempdir().unwrap();
    let (home, scripts) = (parent.path().join("home"), parent.path().join("scripts"));
    std::fs::create_dir(&home).unwrap();
    std::fs::create_dir(&scripts).unwrap();
    let script = scripts.join("dataset.sh");
    std::fs::write(&script, "#!/bin/sh\ntouch \"$0.ran\"\n").unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();

    let output = demo_in(&home, "split", &["--count", "40000"]);
    assert!(!scripts.join("dataset.sh.ran").exists(), "the demo ran {}", script.display());
    for settings in ["cluster settings: all defaults", "split.region_keys=5000"] {
        assert!(output.stderr.contains(settings), "{}", output.stderr);
    }
    assert!(output.stderr.contains("to 2.00 s (merge.min_age_ms)"), "{}", output.stderr);
    assert_passed(output, "split", &["40000 records equal", "→1 regions"]);
}

#[test]
fn split_with_transactional_keys() {
    let output = demo_with("split", 30_000, &["--txn"]);
    for fragment in [r#"keys below txn "debian/pkg-"#, "to 2.00 s (gc.retention_ms)"] {
        assert!(output.stderr.contains(fragment), "{}", output.stderr);
    }
    assert_passed(output, "split", &["30000 records equal", "→1 regions"]);
}

#[test]
fn failover() {
    // The simulator asserts the length of a failover, in virtual time.
    let output = demo_with("failover", 20_000, &["--within", &LIMIT.as_millis().to_string()]);
    assert_passed(output, "failover", &["3 stores killed, longest gap", "(wanted: under"]);
}

#[test]
fn rebalance() {
    assert_rebalanced(demo("rebalance", 10_000));
}

#[test]
fn rebalance_with_transactional_keys() {
    assert_rebalanced(demo_with("rebalance", 10_000, &["--txn"]));
}

fn assert_rebalanced(output: CommandOutput) {
    // The verdict has the shares of the writes and of the reads, before and then after the join.
    let lists = output.stdout.split_whitespace().filter(|word| word.contains('/'));
    let shares: Vec<Vec<u64>> =
        lists.filter_map(|list| list.split('/').map(|it| it.parse().ok()).collect()).collect();
    assert_passed(
        output,
        "rebalance",
        &["skew of replicas", "nothing moved for", "load per store"],
    );
    assert_eq!(shares.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 4, 4], "{shares:?}");
    for percents in &shares {
        assert!((98..=102).contains(&percents.iter().sum::<u64>()), "{shares:?}");
    }
    assert!(shares[2][3] > 0, "the new store applies no writes: {shares:?}");
}

#[test]
fn join() {
    let fragments = ["3→5 voters in 6 regions", "6 lone learners", "0 even voter sets seen"];
    assert_passed(demo("join", 10_000), "join", &fragments);
}

#[test]
fn grow() {
    assert_passed(demo("grow", 4_000), "grow", &["1→3→5→3 nodes"]);
}

#[test]
fn decommission() {
    let fragments = ["left in", "a removal that could not finish was refused"];
    assert_passed(demo("decommission", 10_000), "decommission", &fragments);
}

#[test]
fn analytics() {
    let fragments = ["12 learners stayed learners", "with scans from learners"];
    assert_passed(demo("analytics", 10_000), "analytics", &fragments);
}

#[test]
fn bank() {
    let output = demo("bank", 4_000).with_code(0);
    let last = output.stdout.lines().last().unwrap_or_default();
    let fragments = [
        "PASS: bank: ",
        "3 stores killed",
        "0 of",
        "transfers lost",
        "sums wrong",
        "transfers p50",
    ];
    for fragment in fragments {
        assert!(last.contains(fragment), "{fragment:?} is not in {last}");
    }
}

#[test]
fn restore() {
    let verdict = demo("restore", 4_000).with_code(0).stdout;
    for part in
        ["PASS: restore: ", "120 accounts deleted", "240 restored", "total 240000 of 240000"]
    {
        assert!(verdict.contains(part), "{part:?} is not in {verdict}");
    }
}

#[test]
fn a_demo_with_too_few_records_suggests_a_remedy() {
    let home = tempfile::tempdir().unwrap();
    let output = run(home.path(), &["demo", "split", "--count", "10"]).with_code(1);
    let verdict =
        "FAIL: split: the generated sample has 10 records, a demo needs 1000: raise --count";
    assert!(output.stdout.starts_with(verdict), "{}", output.stdout);
}

/// Returns the command lines of store processes that mention `dir`.
fn processes_of(dir: &Path) -> Vec<String> {
    let wanted = dir.to_string_lossy().into_owned();
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    let lines = all.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    let lines = lines.map(|line| String::from_utf8_lossy(&line).replace('\0', " "));
    lines.filter(|line| line.contains(&wanted) && line.contains("store-")).collect()
}

#[test]
fn a_terminated_demo_cleans_up() {
    if !cfg!(target_os = "linux") {
        return crate::skip("this system has no /proc");
    }
    let _permit = ClusterPermit::take();
    // Terminate the demo while its stores are starting, and again once all are running.
    for stores in [1, 3] {
        interrupt_demo(stores);
    }
}

/// Sends SIGTERM to a demo as soon as `stores` stores are running.
fn interrupt_demo(stores: usize) {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("records.tsv");
    std::fs::write(&file, lines(40_000)).unwrap();
    let dir = home.path().join("temporary");
    std::fs::create_dir(&dir).unwrap();
    let child = Command::new(program())
        .args(["demo", "split", "--records", file.to_str().unwrap()])
        .env("TMPDIR", &dir)
        .env("XDG_STATE_HOME", home.path().join("state"))
        .current_dir(home.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    until("the demo's stores run", LIMIT, || {
        let running = processes_of(&dir);
        if running.len() >= stores { Ok(()) } else { Err(format!("{running:?}")) }
    });
    send_signal(child.id(), Signal::TERM);
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stores} stores: {stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{stdout}");
    assert!(stdout.starts_with("FAIL: split: interrupted"), "{stdout}");
    until("the demo's processes have exited", LIMIT, || {
        let running = processes_of(&dir);
        if running.is_empty() { Ok(()) } else { Err(format!("{running:?}")) }
    });
    let left: Vec<_> = std::fs::read_dir(&dir).unwrap().flatten().collect();
    assert!(left.is_empty(), "left behind: {left:?}");
}
