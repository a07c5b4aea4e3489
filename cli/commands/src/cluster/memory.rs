//! Divides the memory of a local cluster among its processes.

use std::path::Path;

use quorate_placement::core::replicated::settings::SettingUnit;
use quorate_server::machine::Machine;
use quorate_server::ranges::TEBIBYTE_MIB;
use quorate_store::StoreConfig;
use quorate_store::config::MIN_MEMORY_MIB;

use super::description::{ClusterDescription, ProcessRole};
use crate::exit::{CliFailure, CliResult};
use crate::settings::etcd::memory_share;
use crate::settings::memory::KEY;
use crate::settings::{Layers, Origin};

/// MiB set aside for each placement member, whose caches have fixed sizes.
const PLACEMENT_MIB: u64 = 128;

/// Parses the argument of `--memory-mib`.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    let mib = SettingUnit::of(KEY).parse(text).filter(|mib| *mib <= TEBIBYTE_MIB);
    mib.ok_or_else(|| "write a number of MiB or a size such as 4GiB, up to 1TiB".to_owned())
}

/// Sets the total memory of a cluster; 0 selects the default. Returns whether it has changed.
///
/// # Errors
/// The amount is too small for the cluster's processes.
pub(super) fn set_total(cluster: &mut ClusterDescription, mib: Option<u64>) -> CliResult<bool> {
    let Some(mib) = mib else { return Ok(false) };
    let (members, stores) = counts(cluster);
    let gateway = gateway_mib(cluster, 0);
    let needed = members * PLACEMENT_MIB + stores * MIN_MEMORY_MIB + gateway;
    if (1..needed).contains(&mib) {
        let gateway = if gateway > 0 {
            format!(", plus {gateway} for the etcd gateway")
        } else {
            String::new()
        };
        return Err(CliFailure::error(format!(
            "--memory-mib is {mib}, but this cluster needs {needed} MiB: {PLACEMENT_MIB} for each \
             placement member and {MIN_MEMORY_MIB} for each store{gateway}"
        )));
    }
    let total = Some(mib).filter(|mib| *mib > 0);
    Ok(std::mem::replace(&mut cluster.memory_mib, total) != total)
}

/// Returns the flag that gives a store its share of the memory, unless the config file `config`
/// sets its memory.
pub(super) fn store_flag(cluster: &ClusterDescription, config: &Path) -> Option<String> {
    // Ignore invalid settings here: the process reports them when it starts.
    let layered = Layers::of_file(config).and_then(Layers::apply::<StoreConfig>);
    let settings = layered.map(|layered| layered.settings).unwrap_or_default();
    if settings.iter().any(|setting| setting.key == KEY && setting.origin != Origin::Default) {
        return None;
    }
    let total = total_mib(cluster);
    let (members, stores) = counts(cluster);
    let share =
        total.saturating_sub(members * PLACEMENT_MIB + gateway_mib(cluster, total)) / stores.max(1);
    Some(format!("--memory-mib={}", share.clamp(MIN_MEMORY_MIB, TEBIBYTE_MIB)))
}

/// Returns the flag that gives the etcd gateway its share of the memory.
pub(super) fn gateway_flag(cluster: &ClusterDescription) -> String {
    format!("--memory-mib={}", gateway_mib(cluster, total_mib(cluster)))
}

fn total_mib(cluster: &ClusterDescription) -> u64 {
    cluster.memory_mib.unwrap_or_else(|| Machine::current().default_memory_mib())
}

/// Returns the etcd gateway's share of `total`, or 0 if the cluster has none.
fn gateway_mib(cluster: &ClusterDescription, total: u64) -> u64 {
    let (members, stores) = counts(cluster);
    let share = memory_share(total, members * PLACEMENT_MIB + stores * MIN_MEMORY_MIB);
    cluster.members_with_role(ProcessRole::Etcd).next().map_or(0, |_| share)
}

/// Returns the numbers of placement members and of stores.
fn counts(cluster: &ClusterDescription) -> (u64, u64) {
    let count = |role| cluster.members_with_role(role).count() as u64;
    (count(ProcessRole::Placement), count(ProcessRole::Store))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::description::ProcessDescription;

    #[test]
    fn stores_share_the_memory_left_by_placement_unless_their_config_sets_memory_mib() {
        let roles = [ProcessRole::Placement, ProcessRole::Store, ProcessRole::Store];
        let members = roles.map(|role| ProcessDescription::on_port(role, 1, 2_000));
        let mut cluster = ClusterDescription::new(false, members.into());
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("store.toml");
        assert!(set_total(&mut cluster, Some(639)).unwrap_err().message.contains("needs 640"));
        assert!(set_total(&mut cluster, parse("2GiB").ok()).unwrap());
        assert!(!set_total(&mut cluster, None).unwrap());
        assert_eq!(store_flag(&cluster, &config).unwrap(), "--memory-mib=960");
        std::fs::write(&config, "memory_mib = 300\n").unwrap();
        assert_eq!(store_flag(&cluster, &config), None);
    }
}
