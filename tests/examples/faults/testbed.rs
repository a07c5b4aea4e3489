//! Gives each server process its own network, disk and clock, and injects faults into them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_tests::process::{TestProcess, WallClock};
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
    _home: TempDir,
}

struct Machine {
    disk: Disk,
    clock: WallClock,
}

impl Testbed {
    pub(crate) fn new(isolated: Isolated, servers: Vec<Node>) -> Self {
        let home = TempDir::new().unwrap();
        let machine = |node: &Node| {
            let dir = home.path().join(node.name());
            std::fs::create_dir(&dir).unwrap();
            let clock = WallClock::new(&dir).unwrap();
            (*node, Machine { disk: Disk::new(isolated, dir.join("disk")), clock })
        };
        let machines = servers.iter().map(machine).collect();
        Self { network: Network::new(isolated, servers), machines, _home: home }
    }

    /// Puts a process that has not started yet on the node with its name.
    pub(crate) fn install(&mut self, process: &mut TestProcess) {
        let (node, machine) = self.machines.iter().find(|it| it.0.name() == process.name).unwrap();
        process.set_launcher(self.network.plug(*node));
        machine.clock.install(process);
        if matches!(node, Node::Gateway(_)) {
            (process.address, process.status_address) = (node.address(PORT), node.address(PORT));
            return process.replace_flag(&format!("--listen={}", node.address(PORT)));
        }
        process.move_to((node.address(PORT), node.address(PORT + 1)));
        process.data = machine.disk.path.join("data");
        process.replace_flag(&format!("--data={}", process.data.display()));
    }

    pub(crate) async fn inject(&self, fault: &Fault, processes: Vec<&mut TestProcess>) {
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
        let unpowered = targets.iter().filter(|(_, kind, _)| *kind == ProcessFault::PowerCut);
        let unpowered: Vec<Node> = unpowered.map(|(node, ..)| *node).collect();
        // Unplugging comes first, so that no peer gets a FIN or an RST.
        self.network.unplug(&unpowered);
        for (node, kind, process) in targets {
            let clock = &self.machines[&node].clock;
            match kind {
                ProcessFault::PowerCut | ProcessFault::Kill => process.kill(),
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
                ProcessFault::PowerCut => {
                    process.set_launcher(self.network.plug(node));
                    process.start();
                }
                ProcessFault::Kill => process.start(),
                ProcessFault::Pause => process.resume(),
                ProcessFault::ClockAhead | ProcessFault::ClockBehind => {
                    self.machines[&node].clock.set_ahead(Duration::ZERO).unwrap();
                }
            }
        }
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
