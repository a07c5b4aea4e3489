//! Gives each server process its own network, disk and clock, and injects faults into them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_test_support::power::RecordedDisk;
use quorate_test_support::{TestProcess, WallClock};
use tempfile::TempDir;

use crate::disk::Disk;
use crate::fault::{Fault, ProcessFault};
use crate::network::{Network, Node, PORT};
use crate::system::Isolated;

/// The error of a wrong clock.
pub(crate) const CLOCK_ERROR: Duration = Duration::from_secs(8 * 3600);
/// The times for which a flapping link is down, and then up: around an election timeout.
const FLAP_MILLIS: [u64; 3] = [300, 700, 1200];

pub(crate) struct Testbed {
    network: Network,
    machines: BTreeMap<Node, Machine>,
    /// The number of disks torn so far, which seeds the next one.
    tears: u64,
    _home: TempDir,
}

struct Machine {
    disk: Disk,
    /// Recording slows a process down, so it is limited to the disks that a fault tears.
    recording: Option<RecordedDisk>,
    clock: WallClock,
}

impl Testbed {
    pub(crate) fn new(isolated: Isolated, servers: Vec<Node>, faults: &[Fault]) -> Self {
        let home = TempDir::new().unwrap();
        let machine = |node: &Node| {
            let dir = home.path().join(node.name());
            std::fs::create_dir(&dir).unwrap();
            let clock = WallClock::new(&dir).unwrap();
            let disk = Disk::new(isolated, dir.join("disk"));
            let is_torn = faults.iter().flat_map(Fault::torn_nodes).any(|torn| torn == *node);
            let recording = is_torn.then(|| RecordedDisk::new(&disk.path, &dir).unwrap());
            (*node, Machine { disk, recording, clock })
        };
        let machines = servers.iter().map(machine).collect();
        Self { network: Network::new(isolated, servers), machines, tears: 0, _home: home }
    }

    /// Puts a process that has not started yet on the node with its name.
    pub(crate) fn install(&mut self, process: &mut TestProcess) {
        let (node, machine) = self.machines.iter().find(|it| it.0.name() == process.name).unwrap();
        process.set_launcher(self.network.plug(*node));
        process.set_variable("QUORATE_INSECURE", "true");
        machine.clock.install(process);
        machine.recording.iter().for_each(|recording| recording.install(process));
        if matches!(node, Node::Gateway(_)) {
            (process.address, process.status_address) = (node.address(PORT), node.address(PORT));
            return process.replace_flag(&format!("--listen={}", node.address(PORT)));
        }
        process.move_to((node.address(PORT), node.address(PORT + 1)));
        process.data = machine.disk.path.join("data");
        process.replace_flag(&format!("--data={}", process.data.display()));
    }

    pub(crate) async fn inject(&mut self, fault: &Fault, processes: Vec<&mut TestProcess>) {
        if fault.flaps {
            for millis in FLAP_MILLIS {
                for rules in [&fault.rules[..], &[]] {
                    self.network.set_rules(rules);
                    tokio::time::sleep(Duration::from_millis(millis)).await;
                }
            }
        }
        self.network.set_rules(&fault.rules);
        let targets = targets(fault, processes);
        let unpowered = targets
            .iter()
            .filter(|(_, kind, _)| matches!(kind, ProcessFault::PowerCut | ProcessFault::Tear));
        let unpowered: Vec<Node> = unpowered.map(|(node, ..)| *node).collect();
        for node in fault.torn_nodes() {
            self.machines[&node].recording.as_ref().unwrap().hold_syncs().unwrap();
        }
        // Unplugging comes first, so that no peer gets a FIN or an RST.
        self.network.unplug(&unpowered);
        for (node, kind, process) in targets {
            let clock = &self.machines[&node].clock;
            match kind {
                ProcessFault::PowerCut | ProcessFault::Tear | ProcessFault::Kill => process.kill(),
                ProcessFault::Pause => process.pause(),
                ProcessFault::ClockAhead => clock.set_ahead(CLOCK_ERROR).unwrap(),
                ProcessFault::ClockBehind => clock.shift(-(CLOCK_ERROR.as_secs() as i64)).unwrap(),
            }
        }
        unpowered.iter().for_each(|node| self.machines[node].disk.cut_power());
    }

    pub(crate) fn heal(&mut self, fault: &Fault, processes: Vec<&mut TestProcess>) {
        self.network.set_rules(&[]);
        for (node, kind, process) in targets(fault, processes) {
            match kind {
                ProcessFault::PowerCut | ProcessFault::Tear => {
                    process.set_launcher(self.network.plug(node));
                    self.restart(node, kind, process);
                }
                ProcessFault::Kill => self.restart(node, kind, process),
                ProcessFault::Pause => process.resume(),
                ProcessFault::ClockAhead | ProcessFault::ClockBehind => {
                    self.machines[&node].clock.set_ahead(Duration::ZERO).unwrap();
                }
            }
        }
    }

    fn restart(&mut self, node: Node, after: ProcessFault, process: &mut TestProcess) {
        if let Some(recording) = &mut self.machines.get_mut(&node).unwrap().recording {
            if after == ProcessFault::Tear {
                self.tears += 1;
                recording.cut_power(&recording.model().unwrap(), self.tears).unwrap();
            } else {
                recording.restart_trace().unwrap();
            }
            // The new trace takes all files for durable, and a later `power` fault must agree.
            self.machines[&node].disk.sync();
        }
        process.start();
    }
}

fn targets<'a>(
    fault: &Fault,
    processes: Vec<&'a mut TestProcess>,
) -> Vec<(Node, ProcessFault, &'a mut TestProcess)> {
    let target = |process: &'a mut TestProcess| {
        let (node, kind) = fault.processes.iter().find(|(node, _)| node.name() == process.name)?;
        Some((*node, *kind, process))
    };
    processes.into_iter().filter_map(target).collect()
}
