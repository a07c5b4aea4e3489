//! The size of a test cluster, and the flags with which its processes find each other.

use std::fmt::Display;
use std::path::Path;

use super::TestProcess;

/// The size and flags of a test cluster.
#[derive(Clone, Debug)]
pub struct ClusterShape {
    /// Number of placement members: 1, 3 or 5.
    pub placements: usize,
    /// Number of stores. With fewer than three, each region has one replica.
    pub stores: usize,
    /// Extra flags for every placement member.
    pub placement_flags: Vec<String>,
    /// Extra flags for every store.
    pub store_flags: Vec<String>,
}

impl Default for ClusterShape {
    fn default() -> ClusterShape {
        let (placement_flags, store_flags) = (Vec::new(), Vec::new());
        ClusterShape { placements: 3, stores: 3, placement_flags, store_flags }
    }
}

impl ClusterShape {
    /// Returns the smallest working cluster: one placement member and one store.
    pub fn small() -> ClusterShape {
        ClusterShape { placements: 1, stores: 1, ..ClusterShape::default() }
    }

    /// Adds a flag to every store.
    #[must_use]
    pub fn store_flag(mut self, flag: &str) -> ClusterShape {
        self.store_flags.push(flag.to_owned());
        self
    }

    /// Returns the placement members and the stores, with their data in `home`, without starting
    /// them. `prepare` may change each process, for example its addresses or certificates.
    pub fn processes(
        &self,
        home: &Path,
        mut prepare: impl FnMut(&mut TestProcess),
    ) -> (Vec<TestProcess>, Vec<TestProcess>) {
        let mut create = |role, count, flags: &[String]| {
            let process = |number| TestProcess::new(home, role, number, flags.to_vec());
            let mut processes: Vec<TestProcess> = (1..=count).map(process).collect();
            processes.iter_mut().for_each(&mut prepare);
            processes
        };
        let mut placements = create("placement", self.placements, &self.placement_flags);
        let addresses: Vec<String> =
            placements.iter().map(TestProcess::advertised_address).collect();
        let replicas = if self.stores < 3 { 1 } else { 3 };
        for (id, node) in (1..).zip(&mut placements) {
            node.replace_flag(&format!("--id={id}"));
            node.replace_flag(&members_flag(&addresses));
            node.replace_flag(&format!("--initial-stores={replicas}"));
            node.replace_flag(&format!("--replicas={replicas}"));
        }
        let mut flags = vec![format!("--placement={}", addresses.join(","))];
        flags.extend_from_slice(&self.store_flags);
        (placements, create("store", self.stores, &flags))
    }
}

/// Returns the `--members` flag that numbers `addresses` from 1.
pub fn members_flag(addresses: &[impl Display]) -> String {
    let members: Vec<String> = (1..).zip(addresses).map(|(id, at)| format!("{id}={at}")).collect();
    format!("--members={}", members.join(","))
}
