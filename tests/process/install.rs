//! The Debian package and the compose file. The tests use neither systemd nor a container engine:
//! they run the configured commands directly, under a test directory and on free loopback ports.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_test_support::{
    ClusterPermit, CommandOutput, TestProcess, free_pair, free_ports, members_flag, program, run,
    run_to_exit, until,
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts").join(name)
}

#[track_caller]
fn succeeds(command: &mut Command) -> CommandOutput {
    let request = format!("{command:?}");
    run_to_exit(command, &[&request]).with_code(0)
}

/// Runs dpkg on a root that has only this package.
fn dpkg(root: &Path, arguments: &[&str]) -> String {
    let mut dpkg = Command::new("fakeroot");
    dpkg.args(["dpkg", "--force-script-chrootless,depends,bad-path", "--path-include=*"]);
    dpkg.arg("--root").arg(root).arg("--log").arg(root.join("dpkg.log"));
    succeeds(dpkg.args(arguments)).stdout
}

fn edit(file: &Path, changes: &[(&str, &str)]) {
    let mut text = fs::read_to_string(file).unwrap();
    for (old, new) in changes {
        assert!(text.contains(old), "{} has no {old}", file.display());
        text = text.replace(old, new);
    }
    fs::write(file, text).unwrap();
}

fn assert_serves(home: &Path, placement: &str) {
    until("a write", TIMEOUT, || {
        let output = run(home, &["kv", "put", "hello", "world", "--placement", placement]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
    let read = run(home, &["kv", "get", "hello", "--placement", placement]);
    assert_eq!(read.with_code(0).stdout, "world\n");
}

/// Returns the text of an installed unit, which systemd must accept.
fn verified_unit(root: &Path, name: &str) -> String {
    let unit = fs::read_to_string(root.join("usr/lib/systemd/system").join(name)).unwrap();
    let copy = root.join(name);
    fs::write(&copy, unit.replace("/usr/bin/", &format!("{}/usr/bin/", root.display()))).unwrap();
    // systemd-analyze only warns about unknown keys and values, so check its output.
    let printed = succeeds(Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(copy));
    assert!(!printed.stderr.contains(name), "{}", printed.stderr);
    unit
}

/// Runs the backup unit's command until it has a base, and returns its repository.
fn run_backup_unit(root: &Path) -> PathBuf {
    let unit = verified_unit(root, "quorate-backup.service");
    let value = |key| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let mut line = value("ExecStart=/usr/bin/quorate ").replace(['{', '}'], "");
    let variables = fs::read_to_string(root.join(value("EnvironmentFile=/"))).unwrap();
    for (name, text) in variables.lines().filter_map(|line| line.split_once('=')) {
        line = line.replace(&format!("${name}"), text.trim_start_matches('/'));
    }
    let repository = root.join("var/lib").join(value("StateDirectory="));
    fs::create_dir(&repository).unwrap();
    let mut stream = TestProcess::new(root, "backup", 1, Vec::new());
    assert!(line.contains("--new-window"), "the unit must continue after a gap");
    stream.set_arguments(line.split_whitespace().map(str::to_owned).collect());
    stream.set_variable("QUORATE_NODE_CONFIG", "etc/quorate/node.toml");
    stream.start();
    until("the stream has a base", TIMEOUT, || match stream.log_text() {
        log if log.contains("builds on backup") => Ok(()),
        log => Err(log),
    });
    stream.terminate();
    assert!(stream.wait_for_exit(TIMEOUT).success(), "{}", stream.log_text());
    // Only root can give the log to another user.
    let is_foreign = std::os::unix::fs::chown(repository.join("log"), Some(54_321), None).is_ok();
    let pruned = run(root, &["backup", "prune", repository.to_str().unwrap(), "--yes"]);
    let is_refused = pruned.stderr.contains("`sudo -u '#54321'`");
    assert_eq!((pruned.code, is_refused), (is_foreign.into(), is_foreign), "{pruned:?}");
    repository
}

/// The process of an installed systemd unit, and the socket for its notifications.
struct Unit {
    process: TestProcess,
    socket: UnixDatagram,
}

impl Unit {
    fn new(root: &Path, role: &str) -> Self {
        let under_root = |path: &str| format!("{}{path}", root.display());
        let name = format!("quorate-{role}.service").replace("-node", "");
        let unit = verified_unit(root, &name);
        let value = |key| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();

        // The only directory that the unit may write to.
        let state = format!("/var/lib/{}", value("StateDirectory="));
        edit(&root.join(format!("etc/quorate/{role}.toml")), &[(&state, &under_root(&state))]);
        let rooted =
            |word: &str| if word.starts_with('/') { under_root(word) } else { word.to_owned() };
        let mut words = value("ExecStart=").split(' ').map(rooted);
        let mut process = TestProcess::new(root, role, 1, Vec::new());
        process.program = words.next().unwrap().into();
        process.set_arguments(words.collect());
        Self::supervising(root, process)
    }

    /// Prepares the first member of a group whose other members never start.
    fn lone_member(root: &Path) -> Self {
        let (mut process, (two, three)) =
            (TestProcess::new(root, "placement", 2, Vec::new()), free_pair());
        process.replace_flag(&members_flag(&[&process.address, &two, &three]));
        Self::supervising(root, process)
    }

    fn supervising(root: &Path, mut process: TestProcess) -> Self {
        let path = root.join(format!("{}.socket", process.name));
        process.set_variable("NOTIFY_SOCKET", &path);
        let socket = UnixDatagram::bind(path).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { process, socket }
    }

    /// Waits for a notification that contains `line`, and returns it.
    fn await_notification(&self, line: &str) -> String {
        let mut message = [0; 1024];
        loop {
            let size = self.socket.recv(&mut message);
            let size = size.unwrap_or_else(|_| panic!("no {line}: {}", self.process.log_text()));
            let message = String::from_utf8_lossy(&message[..size]);
            if message.lines().any(|received| received == line) {
                return message.into_owned();
            }
        }
    }
}

#[test]
#[ignore = "needs Debian's packaging tools: scripts/test.sh --ci"]
fn the_package_is_installed_serves_and_is_purged() {
    if Command::new("dpkg").arg("--version").output().is_err() {
        return crate::skip("this system has no dpkg");
    }
    let (_permit, home) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let root = home.path();
    let mut build = Command::new(script("package.sh"));
    build.env("QUORATE_PROGRAM", program()).env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let package = succeeds(build.arg(root.join("my packages"))).stdout;
    fs::create_dir_all(root.join("var/lib/dpkg")).unwrap();
    assert!(dpkg(root, &["--install", package.trim()]).contains("systemctl enable"));
    assert!(fs::read_to_string(root.join("etc/passwd")).unwrap().contains("quorate:"));
    assert!(fs::read_to_string(root.join("var/lib/dpkg/status")).unwrap().contains("libgcc-s1"));
    for file in [
        "man/man1/quorate-store.1.gz",
        "man/man1/quorate-config-set.1.gz",
        "bash-completion/completions/quorate",
        "zsh/vendor-completions/_quorate",
        "fish/vendor_completions.d/quorate.fish",
        "doc/quorate/install.md",
    ] {
        assert!(
            root.join("usr/share").join(file).metadata().is_ok_and(|it| it.len() > 0),
            "{file}"
        );
    }

    let (mut member, mut store) = (Unit::new(root, "placement"), Unit::new(root, "store"));
    let (placement, settings) =
        (member.process.address.clone(), root.join("etc/quorate/store.toml"));
    edit(
        &root.join("etc/quorate/placement.toml"),
        &[
            ("127.0.0.1:2380\"", &format!("{}\"", member.process.status_address)),
            ("127.0.0.1:2379\"", &format!("{placement}\"")),
            ("#initial_stores", "initial_stores"),
            ("#replicas", "replicas"),
        ],
    );
    edit(
        &settings,
        &[
            ("127.0.0.1:2379", &placement),
            ("127.0.0.1:20160", &store.process.address),
            ("127.0.0.1:20180", &store.process.status_address),
        ],
    );
    // A process that waits for other machines must not block its own machine's boot.
    let mut lone_member = Unit::lone_member(root);
    lone_member.process.start();
    store.process.start();
    assert!(
        lone_member.await_notification("READY=1").contains("STATUS=waiting for the other members")
    );
    assert!(store.await_notification("READY=1").contains("waiting for a response from placement"));
    drop(lone_member);
    member.process.start();
    member.await_notification("READY=1");
    store.await_notification("STATUS=serving");
    assert_serves(root, &placement);

    assert!(dpkg(root, &["--install", package.trim()]).contains("nothing was restarted"));
    assert!(fs::read_to_string(&settings).unwrap().contains(&placement));
    assert_serves(root, &placement);
    for unit in [&mut store, &mut member] {
        unit.process.terminate();
        unit.await_notification("STOPPING=1");
        assert!(unit.process.wait_for_exit(TIMEOUT).success());
    }

    let (mut node, address) = (Unit::new(root, "node"), format!("127.0.0.1:{}", free_ports(0)));
    edit(&root.join("etc/quorate/node.toml"), &[("127.0.0.1", &address)]);
    node.process.start();
    node.await_notification(
        "STATUS=waiting for `quorate init`, or for an existing cluster at --join",
    );
    run(root, &["init", "--placement", &address, "--timeout=60"]).with_code(0);
    node.await_notification("STATUS=serving");
    assert_serves(root, &address);
    let backups = run_backup_unit(root);
    node.process.terminate();
    node.await_notification("STOPPING=1");
    assert!(node.process.wait_for_exit(TIMEOUT).success());

    let data = root.join("var/lib/quorate/store");
    assert!(dpkg(root, &["--remove", "quorate"]).contains("is kept"));
    assert!(data.join("db").exists() && settings.exists() && !store.process.program.exists());
    assert!(dpkg(root, &["--purge", "quorate"]).contains("is kept"));
    assert!(!settings.exists());
    for kept in ["store/db", "placement/db", "node/store/db"] {
        assert!(root.join("var/lib/quorate").join(kept).exists(), "a purge must keep {kept}");
    }
    assert!(fs::read_dir(backups).unwrap().next().is_some(), "a purge must keep the backups");
}

#[test]
fn the_commands_of_the_compose_file_make_a_cluster() {
    assert_makes_a_cluster(include_str!("../../scripts/packaging/compose-nodes.yaml"), 3);
}

#[test]
fn the_compose_file_with_separate_processes_makes_a_cluster() {
    let file = include_str!("../../scripts/packaging/compose.yaml");
    // Under other names, an upgrade would start on empty volumes.
    for volume in (1..=3).flat_map(|n| [format!("placement-{n}"), format!("store-{n}")]) {
        assert!(file.contains(&format!("\"{volume}:/var/lib/quorate\"")), "{volume}");
    }
    assert_makes_a_cluster(file, 6);
}

fn assert_makes_a_cluster(file: &'static str, containers: usize) {
    let (_permit, home) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let pairs = || {
        file.lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.trim().split_once(':'))
    };
    let value = |wanted| pairs().find(|(key, _)| *key == wanted).unwrap().1.trim();
    assert_eq!(value("QUORATE_INSECURE"), "\"true\"", "containers listen beyond loopback");
    // Map each container port to a free loopback port, and keep consecutive ports consecutive.
    let mut ports = BTreeMap::new();
    let mut on_loopback = |text: &str, hostname: &str| -> String {
        let text = text.replace("0.0.0.0", hostname).replace("localhost", hostname);
        let separators = [' ', ',', '='];
        let translate = |part: &str| match part.trim_end_matches(separators) {
            address if address.contains(':') => {
                let (host, port) = address.split_once(':').unwrap();
                let first = ports.entry(host.to_owned()).or_insert_with(|| free_ports(0));
                let offset = (port.parse::<u16>().unwrap() - 2379).min(4);
                part.replace(address, &format!("127.0.0.1:{}", *first + offset))
            }
            _ => part.to_owned(),
        };
        text.split_inclusive(separators).map(translate).collect()
    };
    let health_address =
        value("test").split_once("http://").unwrap().1.strip_suffix("/ready").unwrap();
    let (mut processes, mut name) = (Vec::new(), "");
    for (key, command) in pairs() {
        if command.is_empty() {
            name = key;
        } else if key == "command" {
            let addresses = (String::new(), on_loopback(health_address, name));
            let mut process = TestProcess::at(home.path(), "", name, addresses, Vec::new());
            let command = on_loopback(command, name);
            process.set_arguments(command.split_whitespace().map(str::to_owned).collect());
            for (variable, text) in pairs().filter(|(key, _)| key.starts_with("QUORATE_")) {
                let text = on_loopback(text.trim(), name).replace("/var/lib/quorate", name);
                process.set_variable(variable, text.trim_matches('"'));
            }
            process.start();
            processes.push(process);
        }
    }
    assert_eq!(processes.len(), containers);
    let placement = on_loopback(value("QUORATE_PLACEMENT"), "");
    if file.contains("quorate init") {
        run(home.path(), &["init", "--placement", &placement, "--timeout=60"]).with_code(0);
    }
    for process in &mut processes {
        process.wait_ready(TIMEOUT);
        assert!(process.data.exists(), "{} keeps its data outside its volume", process.name);
    }
    until("the cluster tolerates one failure", TIMEOUT, || {
        let output = run(home.path(), &["status", "--placement", &placement]);
        if output.code == 0 && output.stdout.contains("survives 1") {
            Ok(())
        } else {
            Err(output.stdout)
        }
    });
    assert_serves(home.path(), &placement);
}
