//! Runs the `console` blocks of the manual on nodes that stand for machines with the Debian package.
//!
//! Host names and the package's paths are replaced. `systemctl` and `apt` are imitated. Under root,
//! the nodes run as another user, as the unit does. `quorate status` is repeated until it prints
//! what the page shows; every other command runs once and must succeed.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_test_support::{
    BackgroundCommand, ClusterPermit, CommandOutput, free_ports, isolated, program, run_to_exit,
    until,
};
use tempfile::TempDir;

use crate::tutorial::shows;

const TIMEOUT: Duration = Duration::from_secs(90);
/// The user and the group `nobody`.
const SERVICE_USER: u32 = 65_534;

/// The machines `db1` to `db4`, by number.
pub(super) struct Machines {
    /// Declared before `home`, so that the nodes are killed before their directories are removed.
    running: [Option<BackgroundCommand>; 4],
    /// The directory of the program that each machine has installed.
    installed: [PathBuf; 4],
    first_port: u16,
    home: TempDir,
    _permit: ClusterPermit,
}

impl Machines {
    /// Founds a cluster of three nodes that run the program `first`, with default settings.
    pub(super) fn found(first: &Path) -> Self {
        let (permit, home) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
        fs::set_permissions(&home, Permissions::from_mode(0o755)).unwrap();
        // The service's user may have no access to the checkout.
        for (from, name) in [(first, "first"), (&program(), "tested")] {
            fs::create_dir(home.path().join(name)).unwrap();
            let from = from.canonicalize().unwrap();
            let to = home.path().join(name).join("quorate");
            if fs::hard_link(&from, &to).is_err() {
                assert!(Command::new("cp").args([from, to]).status().unwrap().success());
            }
        }
        let installed = [(); 4].map(|()| home.path().join("first"));
        let mut this = Self {
            running: Default::default(),
            installed,
            first_port: free_ports(4),
            home,
            _permit: permit,
        };
        for host in 1..=4 {
            fs::create_dir_all(this.data(host)).unwrap();
            this.give_to_service(host);
            let join = if host == 1 { "" } else { "'db1'" };
            let settings = format!(
                "data = '/var/lib/quorate/node'\nadvertise = 'db{host}'\njoin = [{join}]\nmemory_mib = 512\n"
            );
            fs::write(this.path(&format!("{host}.toml")), this.localize(host, &settings)).unwrap();
        }
        this.start_with(1, &["--init"]);
        this.start(2);
        this.start(3);
        this.await_status("survives 1");
        this
    }

    /// Returns a path in the directory in which commands run.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    pub(super) fn data(&self, host: usize) -> PathBuf {
        self.path(&format!("{host}/node"))
    }

    /// Restores the owner of a data directory that the test has changed.
    pub(super) fn give_to_service(&self, host: usize) {
        if self.is_root() {
            self.run(&format!("chown -R {SERVICE_USER}:{SERVICE_USER} {host}/node")).with_code(0);
        }
    }

    /// Selects the program under test for a machine's commands, and for its node's next start.
    pub(super) fn install(&mut self, host: usize) {
        self.installed[host - 1] = self.path("tested");
    }

    /// Starts a node, and waits until it notifies its supervisor.
    pub(super) fn start(&mut self, host: usize) {
        self.start_with(host, &[]);
    }

    pub(super) fn stop(&mut self, host: usize) {
        let mut node = self.running[host - 1].take().unwrap();
        self.run(&format!("kill {}", node.id())).with_code(0);
        assert!(
            until("the node stops", TIMEOUT, || node.exit_status()).success(),
            "{}",
            self.logs()
        );
    }

    pub(super) fn kill(&mut self, host: usize) {
        self.running[host - 1] = None;
    }

    /// Runs the commands between a heading and the next one.
    pub(super) fn follow(&mut self, page: &str, heading: &str) {
        let section =
            page.split_once(&format!("# {heading}\n")).unwrap().1.split("\n#").next().unwrap();
        let blocks = section.split("```console\n").skip(1);
        let mut lines =
            blocks.flat_map(|block| block.lines().take_while(|line| *line != "```")).peekable();
        assert!(lines.peek().is_some(), "{heading} has no commands");
        while let Some(line) = lines.next() {
            let (prompt, commands) = line.split_once(' ').unwrap();
            let host = if prompt == "$" {
                1
            } else {
                prompt.trim_matches(['d', 'b', '#']).parse().unwrap()
            };
            for command in commands.split(" && ") {
                match command {
                    "apt install ./quorate_*.deb" => self.install(host),
                    "systemctl start quorate" => self.start(host),
                    "systemctl stop quorate" => self.stop(host),
                    "systemctl restart quorate" => {
                        self.stop(host);
                        self.start(host);
                    }
                    "quorate status" => {
                        let shown = [lines.next().unwrap(), "…"];
                        self.await_output("quorate status -o table", |text| shows(&shown, text));
                    }
                    _ => {
                        assert!(
                            !command.starts_with("systemctl") && !command.starts_with("apt"),
                            "{command}"
                        );
                        let output = self.run_on(host, command);
                        assert_eq!(output.code, 0, "{output:?}\n{}", self.logs());
                    }
                }
            }
        }
    }

    pub(super) fn run(&self, line: &str) -> CommandOutput {
        self.run_on(1, line)
    }

    pub(super) fn await_status(&self, text: &str) {
        self.await_output("quorate status -o table", |status| status.contains(text));
    }

    /// Repeats a command until its output passes a test.
    pub(super) fn await_output(&self, line: &str, is_right: impl Fn(&str) -> bool) {
        until(line, TIMEOUT, || {
            let CommandOutput { stdout, stderr, .. } = self.run(line);
            is_right(&stdout)
                .then_some(())
                .ok_or_else(|| format!("{stdout}{stderr}{}", self.logs()))
        });
    }

    fn start_with(&mut self, host: usize, flags: &[&str]) {
        let (path, mut message) = (self.path(&format!("{host}.notify")), [0; 512]);
        let socket = UnixDatagram::bind(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let log = File::options().append(true).create(true).open(self.path(&format!("{host}.log")));
        let program = self.installed[host - 1].join("quorate");
        let mut command = isolated(Command::new(program), self.home.path());
        command.args(["start", "--config", &format!("{host}.toml")]).args(flags);
        command.env("NOTIFY_SOCKET", &path).stdout(Stdio::null()).stderr(log.unwrap());
        if self.is_root() {
            command.uid(SERVICE_USER).gid(SERVICE_USER);
        }
        self.running[host - 1] = Some(BackgroundCommand::start(command));
        while !String::from_utf8_lossy(&message).contains("READY=1") {
            assert!(socket.recv(&mut message).is_ok(), "db{host} did not start: {}", self.logs());
        }
        fs::remove_file(path).unwrap();
    }

    fn run_on(&self, host: usize, line: &str) -> CommandOutput {
        let path =
            format!("{}:{}", self.installed[host - 1].display(), std::env::var("PATH").unwrap());
        let mut command = isolated(Command::new("bash"), self.home.path());
        command.env("PATH", path).env("QUORATE_PLACEMENT", self.localize(host, "db1,db2,db3"));
        run_to_exit(command.args(["-c", &self.localize(host, line)]), &[line])
    }

    /// Replaces the names of machines with addresses, and the package's paths with those of `host`.
    fn localize(&self, host: usize, text: &str) -> String {
        let mut text = text.replace(":2379", "");
        for (number, port) in (1..=4).zip((self.first_port..).step_by(10)) {
            text = text.replace(&format!("db{number}:2381"), &format!("127.0.0.1:{}", port + 2));
            text = text.replace(&format!("db{number}"), &format!("127.0.0.1:{port}"));
        }
        text.replace("/etc/quorate/node.toml", &format!("{host}.toml"))
            .replace("/var/lib/quorate", &host.to_string())
    }

    fn is_root(&self) -> bool {
        self.home.path().metadata().unwrap().uid() == 0
    }

    fn logs(&self) -> String {
        self.run("tail -n 12 ./*.log").stdout
    }
}
