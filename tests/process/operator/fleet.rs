//! The machines of the operator test. Each has a zone, four ports and a small disk of its own.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_test_support::{CommandOutput, TestProcess, free_ports, run, until};
use serde_json::Value;
use tempfile::TempDir;

use crate::disk::{Disk, RESERVE_MIB};

pub(super) const TIMEOUT: Duration = Duration::from_secs(180);
pub(super) const ZONES: [&str; 3] = ["a", "b", "c"];
const SMALL_ENGINE: [&str; 2] = ["--engine-memtable-mib=4", "--engine-wal-mib=8"];

pub(super) struct Machine {
    /// The address of its node or its placement member.
    pub(super) address: String,
    /// A node, or a placement member and a store.
    pub(super) processes: Vec<TestProcess>,
    /// Whether it was lost or removed.
    pub(super) is_gone: bool,
    pub(super) disk: Disk,
    /// Where it stands, whatever its labels say.
    pub(super) zone: &'static str,
    port: u16,
    /// The further flags of its node.
    pub(super) flags: Vec<String>,
}

pub(super) struct Fleet {
    pub(super) machines: Vec<Machine>,
    home: TempDir,
}

pub(super) fn check_mounts() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    Disk::mount(dir.path()).map(drop)
}

impl Machine {
    fn new(home: &Path, number: usize, zone: &'static str) -> Self {
        let (port, disk) =
            (free_ports(0), Disk::mount(&home.join(format!("disk{number}"))).unwrap());
        Self {
            address: local(port),
            processes: Vec::new(),
            is_gone: false,
            disk,
            zone,
            port,
            flags: Vec::new(),
        }
    }

    /// Prepares a process whose directory on this machine's disk is called `name`.
    fn process(&self, name: &str, mut arguments: Vec<String>) -> TestProcess {
        let (home, log) = (self.disk.path.parent().unwrap(), format!("{name}-{}", self.port));
        let mut process = TestProcess::at(home, "", &log, Default::default(), Vec::new());
        process.data = self.disk.path.join(name);
        arguments.push(format!("--data={}", process.data.display()));
        process.set_arguments(arguments);
        process
    }

    /// Makes this machine run a node with these further flags.
    pub(super) fn set_node_flags(&mut self, flags: &[String]) {
        self.flags = flags.to_vec();
        self.processes = vec![self.process("node", self.node_arguments(flags))];
    }

    fn node_arguments(&self, flags: &[String]) -> Vec<String> {
        let own = format!("start --advertise={} --memory-mib=384", self.address);
        own.split(' ').chain(SMALL_ENGINE).map(str::to_owned).chain(flags.to_vec()).collect()
    }

    pub(super) fn labels(&self) -> String {
        format!("--labels=zone={}", self.zone)
    }

    /// Starts the node with other flags than its usual ones, this once, and waits until it serves.
    pub(super) fn serve_with(&mut self, flags: &[String]) {
        let data = vec![format!("--data={}", self.processes[0].data.display())];
        let [once, usual] =
            [flags, &self.flags[..]].map(|it| [self.node_arguments(it), data.clone()].concat());
        let process = &mut self.processes[0];
        process.set_arguments(once);
        crate::nodes::start(process);
        process.set_arguments(usual);
    }

    /// Lets the stopped node join on an empty directory, and then restarts it on its own.
    pub(super) fn mount_late(&mut self, join: String) {
        let (data, volume) = (self.processes[0].data.clone(), self.disk.path.join("volume"));
        fs::rename(&data, &volume).unwrap();
        self.serve_with(&[join, self.labels()]);
        self.wipe();
        fs::rename(&volume, &data).unwrap();
        self.start();
    }

    fn set_separate_processes(&mut self, id: usize, members: &[String]) {
        let listed: Vec<String> = (1..).zip(members).map(|(id, it)| format!("{id}={it}")).collect();
        let (console, store_port) = (local(self.port + 1), free_ports(0));
        let member = format!(
            "placement --id={id} --members={} --listen={} --status-address={console}",
            listed.join(","),
            self.address
        );
        let store = format!(
            "store --placement={} --listen={} --status-address={} --memory-mib=256 {} {}",
            members.join(","),
            local(store_port),
            local(store_port + 1),
            SMALL_ENGINE.join(" "),
            self.labels()
        );
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        self.processes =
            vec![self.process("placement", words(&member)), self.process("store", words(&store))];
        self.processes[1].address = local(store_port);
    }

    pub(super) fn is_node(&self) -> bool {
        self.processes.len() == 1
    }

    /// Returns whether a message names this machine or one of its processes.
    pub(super) fn is_named_in(&self, text: &str) -> bool {
        let addresses = self.processes.iter().map(|it| &it.address).chain([&self.address]);
        addresses.filter(|it| !it.is_empty()).any(|address| text.contains(address))
    }

    pub(super) fn start(&mut self) {
        self.processes.iter_mut().filter(|it| it.pid().is_none()).for_each(TestProcess::start);
    }

    pub(super) fn kill(&mut self) {
        self.processes.iter_mut().for_each(TestProcess::kill);
    }

    pub(super) fn wipe(&mut self) {
        self.kill();
        fs::remove_dir_all(&self.processes[0].data).unwrap();
    }

    pub(super) fn destroy(&mut self) {
        self.wipe();
        self.is_gone = true;
    }

    pub(super) fn fill_disk(&self) {
        self.disk.set_free_mib(RESERVE_MIB * 3 / 4);
    }
}

fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

impl Fleet {
    /// Starts three machines: with six separate processes, or with nodes of which one has `--init`.
    pub(super) fn found(is_separate: bool) -> Self {
        let home = tempfile::tempdir().unwrap();
        let machines =
            (0..3).map(|number| Machine::new(home.path(), number, ZONES[number])).collect();
        let mut fleet = Self { machines, home };
        let addresses = fleet.addresses();
        for (number, machine) in fleet.machines.iter_mut().enumerate() {
            match is_separate {
                true => machine.set_separate_processes(number + 1, &addresses),
                false => {
                    machine.set_node_flags(&[first_flag(number, &addresses), machine.labels()])
                }
            }
            machine.start();
        }
        // Until all stores have joined, the status advises to add some.
        until("all stores have joined", TIMEOUT, || match fleet.status()? {
            status if status["stores"].as_array().is_some_and(|it| it.len() == 3) => Ok(()),
            status => Err(status.to_string()),
        });
        fleet
    }

    /// Returns the numbers of the machines that belong to the cluster.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|it| !self.machines[*it].is_gone).collect()
    }

    /// Returns the numbers of the cluster's machines in a zone.
    pub(super) fn in_zone(&self, zone: &str) -> Vec<usize> {
        self.running().into_iter().filter(|it| self.machines[*it].zone == zone).collect()
    }

    pub(super) fn join_flag(&self) -> String {
        format!("--join={}", self.addresses().join(","))
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.running().into_iter().map(|it| self.machines[it].address.clone()).collect()
    }

    fn quorate_through(&self, placement: &str, line: &str) -> CommandOutput {
        let line = format!("{line} --placement={placement}");
        run(self.home.path(), &line.split_whitespace().collect::<Vec<_>>())
    }

    pub(super) fn quorate(&self, line: &str) -> CommandOutput {
        self.quorate_through(&self.addresses().join(","), &format!("{line} --timeout=60"))
    }

    pub(super) fn status_through(&self, placement: &str) -> Result<Value, String> {
        let output = self.quorate_through(placement, "status -o json");
        serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))
    }

    pub(super) fn status(&self) -> Result<Value, String> {
        self.status_through(&self.addresses().join(","))
    }

    pub(super) fn await_problem(&self) {
        until("the status shows the fault", TIMEOUT, || match self.status()? {
            status if status["health"] == "HEALTHY" => Err(status.to_string()),
            _ => Ok(()),
        });
    }

    /// Starts a node on a new machine, and waits until it has joined.
    pub(super) fn add_node(&mut self, zone: &'static str, flags: &[String]) {
        let mut machine = Machine::new(self.home.path(), self.machines.len(), zone);
        machine.set_node_flags(flags);
        machine.serve_with(flags);
        self.machines.push(machine);
    }

    pub(super) fn stop_when_safe(&mut self, number: usize) {
        let machine = &self.machines[number];
        let addresses = machine.processes.iter().map(|it| &it.address).chain([&machine.address]);
        for address in addresses.filter(|it| !it.is_empty()) {
            self.quorate(&format!("may-stop {address} --wait=60")).with_code(0);
        }
        for process in self.machines[number].processes.iter_mut().rev() {
            process.terminate();
            assert!(process.wait_for_exit(TIMEOUT).success(), "{}", process.log_text());
        }
    }

    /// Turns a stopped member and store into a node, as `docs/membership.md` says.
    pub(super) fn convert(&mut self, number: usize) {
        let flag = first_flag(number, &self.addresses());
        let machine = &mut self.machines[number];
        let disk = &machine.disk.path;
        fs::create_dir(disk.join("node")).unwrap();
        for part in ["placement", "store"] {
            fs::rename(disk.join(part), disk.join("node").join(part)).unwrap();
        }
        machine.set_node_flags(&[flag, machine.labels()]);
        machine.start();
    }
}

/// The first machine keeps `--init` on its command line, as many do.
fn first_flag(number: usize, addresses: &[String]) -> String {
    if number == 0 { "--init".to_owned() } else { format!("--join={}", addresses.join(",")) }
}
