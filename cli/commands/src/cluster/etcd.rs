//! The etcd gateway of a local cluster.

use super::description::{ClusterDescription, ProcessDescription, ProcessRole};
use super::{ports, probe};
use crate::exit::{CliFailure, CliResult};

/// Adds a gateway to the description, unless it has one. A stopped gateway moves to `port`.
///
/// # Errors
/// The port is in use, or the gateway is running on another one.
pub(super) fn add(cluster: &mut ClusterDescription, port: Option<u16>) -> CliResult {
    if let Some(gateway) = cluster.members.iter().find(|it| it.role == ProcessRole::Etcd) {
        if port.is_none() || gateway.ports().next() == port {
            return Ok(());
        }
        if gateway.running_process().is_some() {
            return Err(CliFailure::error(format!(
                "{} is running at {}: omit --etcd-port, or run `quorate down` first",
                gateway.name(),
                gateway.address
            )));
        }
        cluster.members.retain(|member| member.role != ProcessRole::Etcd);
    }
    let taken: Vec<u16> = cluster.members.iter().flat_map(ProcessDescription::ports).collect();
    let unusable =
        |reason: String| CliFailure::error(format!("{reason}: choose another with --etcd-port"));
    let port = port
        .or_else(|| ports::choose_additional(ports::ETCD_PORT, &taken))
        .ok_or_else(|| unusable(format!("no port is free from {} up", ports::ETCD_PORT)))?;
    if taken.contains(&port) {
        return Err(unusable(format!("port {port} belongs to a store or a placement member")));
    }
    if let Some(holder) = ports::holder_if_taken(port) {
        return Err(unusable(holder.to_string()));
    }
    cluster.members.push(ProcessDescription::on_port(ProcessRole::Etcd, 1, port));
    Ok(())
}

/// Returns why the gateway refuses requests, if it does.
pub(super) fn refusal(
    cluster: &ClusterDescription,
    gateway: &ProcessDescription,
) -> Option<String> {
    let page = probe::fetch_page(&cluster.dialer().ok()?, &gateway.address, "/ready").ok()?;
    (page.status != 200).then(|| page.body.trim().to_owned())
}
