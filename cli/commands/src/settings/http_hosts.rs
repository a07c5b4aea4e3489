//! The setting `http_hosts`, which every server process has.

use quorate_server::browser::OwnHosts;
use toml::Value;

use super::Setting;
use crate::exit::{CliFailure, CliResult};

pub(super) const KEY: &str = "http_hosts";

/// The description of the key.
pub const HTTP_HOSTS_HELP: &[(&str, &str)] = &[(
    KEY,
    "host names under which browsers reach this process through a proxy; localhost, IP addresses and the hosts of its own addresses need no entry",
)];

/// The settings whose hosts are names of the process itself.
const ADDRESS_KEYS: [&str; 5] =
    ["advertise", "listen", "status_address", "etcd.advertise", "etcd.listen"];

/// Returns the hosts under which a browser may use a process with these settings.
///
/// # Errors
/// An entry of `http_hosts` is not a host name.
pub fn own_hosts(settings: &[Setting]) -> CliResult<OwnHosts> {
    let mut hosts = OwnHosts::default();
    for Setting { key, value, origin, .. } in settings {
        if key == KEY {
            for name in value.as_array().into_iter().flatten().filter_map(Value::as_str) {
                hosts
                    .add(name)
                    .map_err(|reason| CliFailure::error(format!("{KEY} ({origin}): {reason}")))?;
            }
        } else if ADDRESS_KEYS.contains(&key.as_str()) {
            // The address may be empty, and the server reports an invalid one.
            let _ = hosts.add(value.as_str().unwrap_or_default());
        }
    }
    Ok(hosts)
}
