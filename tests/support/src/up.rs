//! A local cluster started with `quorate up` in a temporary directory, as a user would.

use std::path::{Path, PathBuf};

use super::{ClusterPermit, CommandOutput, free_ports, run};

/// A `quorate up` cluster. Dropping it stops the cluster in `data`.
pub struct UpCluster {
    home: tempfile::TempDir,
    /// The current data directory.
    pub data: PathBuf,
    _permit: ClusterPermit,
}

impl Default for UpCluster {
    fn default() -> UpCluster {
        UpCluster::new()
    }
}

impl UpCluster {
    /// Creates the temporary directory without starting anything.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn new() -> UpCluster {
        let _permit = ClusterPermit::take();
        let home = tempfile::Builder::new().prefix("quorate up ").tempdir();
        let home = home.unwrap_or_else(|error| panic!("cannot create a temp directory: {error}"));
        let data = home.path().join("my data");
        UpCluster { home, data, _permit }
    }

    /// Returns the directory that contains the cluster. Commands run in it.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Runs a command and waits for it to exit.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(self.home(), arguments)
    }

    /// Creates the cluster on free ports and waits until it is healthy.
    #[track_caller]
    pub fn first_up(&self, placements: u16, stores: u16) -> CommandOutput {
        let (placement_port, store_port) = (free_ports(placements), free_ports(stores));
        let flags = [
            format!("--placements={placements}"),
            format!("--stores={stores}"),
            format!("--placement-port={placement_port}"),
            format!("--store-port={store_port}"),
        ];
        self.up(&flags.each_ref().map(String::as_str))
    }

    /// Runs `quorate up` on the data directory.
    #[track_caller]
    pub fn up(&self, extra_flags: &[&str]) -> CommandOutput {
        let dir = self.data.display().to_string();
        self.run(&[&["up", "--data", &dir, "--wait", "80"], extra_flags].concat())
    }

    /// Runs `quorate down` on the data directory.
    #[track_caller]
    pub fn down(&self) -> CommandOutput {
        self.run(&["down", "--data", &self.data.display().to_string()])
    }

    /// Returns each process's value of `key` in `cluster.toml`.
    ///
    /// # Panics
    /// If the file cannot be read.
    pub fn manifest_values(&self, key: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.data.join("cluster.toml"));
        let text = text.unwrap_or_else(|error| panic!("cluster.toml: {error}"));
        let values = text.lines().filter_map(|line| line.strip_prefix(&format!("{key} = ")));
        values.map(|value| value.trim_matches('"').to_owned()).collect()
    }

    /// Returns the ids of the most recently started processes.
    ///
    /// # Panics
    /// If `cluster.toml` cannot be read.
    pub fn pids(&self) -> Vec<u32> {
        self.manifest_values("pid").iter().filter_map(|pid| pid.parse().ok()).collect()
    }
}

impl Drop for UpCluster {
    fn drop(&mut self) {
        if self.data.join("cluster.toml").is_file() {
            let dir = self.data.display().to_string();
            self.run(&["down", "--force", "--data", &dir]);
        }
    }
}
