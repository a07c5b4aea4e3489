//! Records external placement members: those that joined later, perhaps from another machine.
//!
//! Commands save them next to `cluster.toml`, so that they can still find placement after the
//! members that `quorate up` started are gone.

use std::fs;
use std::path::Path;

use quorate_client::PlacementClient;
use quorate_engine::write_durably;

use super::description::ClusterDescription;

/// Name of the file in the data directory. It has one HOST:PORT per line.
pub(super) const FILE: &str = "members";

/// Loads the recorded addresses.
pub(super) fn load(dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(dir.join(FILE)).unwrap_or_default();
    text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// Records the external members that placement currently reports. Ignores write errors, because
/// the directory may belong to another user.
pub(super) fn save(dir: &Path, cluster: &ClusterDescription, placement: &PlacementClient) {
    let reported = placement.known_members();
    let own = cluster.own_placement();
    let external: Vec<String> =
        reported.iter().filter(|address| !own.contains(address)).cloned().collect();
    if reported.is_empty() || external == load(dir) {
        return;
    }
    let lines: String = external.iter().map(|address| format!("{address}\n")).collect();
    let _ = write_durably(&dir.join(FILE), lines.as_bytes());
}
