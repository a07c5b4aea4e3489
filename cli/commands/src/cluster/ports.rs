//! Finds free ports for a local cluster, and identifies the process that holds a port in use.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

pub(crate) use crate::settings::etcd::DEFAULT_PORT as ETCD_PORT;

/// First port tried for placement: PD's default, which TiKV's clients expect.
pub(crate) const PLACEMENT_PORT: u16 = 2379;
/// First port tried for stores.
pub(crate) const STORE_PORT: u16 = 20160;
/// Distance between the ports of two stores, or of two placement members.
const STEP: u16 = 10;
/// Consecutive ports that one process needs: gRPC, then HTTP status.
const PORTS_PER_PROCESS: u16 = 2;
/// Distance between the base ports of two search attempts. The search stays below the ephemeral
/// port range (32768 and up on Linux).
const ATTEMPT_STEP: u16 = 100;
const ATTEMPTS: u16 = 100;

/// A port in use, with the listening process if it is visible.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PortHolder {
    port: u16,
    process: Option<(u32, String)>,
}

impl fmt::Display for PortHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.process {
            Some((pid, name)) => write!(f, "port {} is in use by {name} (pid {pid})", self.port),
            None => write!(f, "port {} is in use by another process", self.port),
        }
    }
}

/// Returns the first port for each of `count` processes, searching upward from `base`.
pub(crate) fn choose(base: u16, count: u16) -> Option<Vec<u16>> {
    let attempts = (0..ATTEMPTS).map_while(|attempt| base.checked_add(attempt * ATTEMPT_STEP));
    attempts.take_while(|base| *base < 32_000).find_map(|base| {
        let ports = port_sequence(base, count)?;
        ports.iter().all(|port| first_taken(*port).is_none()).then_some(ports)
    })
}

/// Returns the first port for one more process, avoiding `taken`. Searches upward from `base` with
/// the cluster's usual spacing.
pub(crate) fn choose_additional(base: u16, taken: &[u16]) -> Option<u16> {
    let candidates = (0..ATTEMPTS).map_while(|step| base.checked_add(step * STEP));
    candidates.take_while(|port| *port < 32_000).find(|port| {
        (*port..port + PORTS_PER_PROCESS).all(|port| !taken.contains(&port))
            && first_taken(*port).is_none()
    })
}

/// Returns the first port for each of `count` processes, starting exactly at `base`.
///
/// # Errors
/// `Some(holder)` if a required port is in use, or `None` if the ports would exceed 65535.
pub(crate) fn fixed(base: u16, count: u16) -> Result<Vec<u16>, Option<PortHolder>> {
    let ports = port_sequence(base, count).ok_or(None)?;
    match ports.iter().find_map(|port| first_taken(*port)) {
        Some(port) => Err(Some(holder(port))),
        None => Ok(ports),
    }
}

/// Returns the holder of a port if it cannot be bound.
pub(crate) fn holder_if_taken(port: u16) -> Option<PortHolder> {
    (!is_free(port)).then(|| holder(port))
}

fn port_sequence(base: u16, count: u16) -> Option<Vec<u16>> {
    let port = |number: u16| base.checked_add(number.checked_mul(STEP)?);
    (0..count)
        .map(|number| port(number).filter(|port| *port <= u16::MAX - PORTS_PER_PROCESS))
        .collect()
}

fn first_taken(port: u16) -> Option<u16> {
    (port..port + PORTS_PER_PROCESS).find(|port| !is_free(*port))
}

pub(super) fn is_free(port: u16) -> bool {
    TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).is_ok()
}

fn holder(port: u16) -> PortHolder {
    PortHolder { port, process: listening_inode(port).and_then(owner) }
}

/// Returns the inode of the socket that listens on a port, from the kernel's tables.
fn listening_inode(port: u16) -> Option<String> {
    ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|table| {
        let text = std::fs::read_to_string(table).ok()?;
        text.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let (_, local) = fields.get(1)?.rsplit_once(':')?;
            // State 0A is `TCP_LISTEN`.
            let listens = *fields.get(3)? == "0A" && u16::from_str_radix(local, 16) == Ok(port);
            listens.then(|| fields.get(9).map(|inode| (*inode).to_owned()))?
        })
    })
}

/// Returns the process that has the socket open. Only processes of the same user are visible.
fn owner(inode: String) -> Option<(u32, String)> {
    let wanted = format!("socket:[{inode}]");
    for process in std::fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let Ok(open) = std::fs::read_dir(process.path().join("fd")) else { continue };
        let holds = open.flatten().any(|file| {
            std::fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == wanted.as_str())
        });
        if holds {
            let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            return Some((pid, name.trim().to_owned()));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_conflict_shifts_all_ports_or_names_the_owning_process() {
        let ports = choose(21_000, 3).unwrap();
        assert!(holder_if_taken(ports[1]).is_none());
        let _taken = TcpListener::bind(("127.0.0.1", ports[1])).unwrap();
        let moved = choose(ports[0], 3).unwrap();
        assert!(moved[0] > ports[2], "{moved:?} should start above {ports:?}");
        let holder = fixed(ports[0], 3).unwrap_err().unwrap();
        assert_eq!(holder.port, ports[1]);
        if cfg!(target_os = "linux") {
            assert_eq!(holder.process.as_ref().unwrap().0, std::process::id());
            assert!(holder.to_string().contains("is in use by"));
        }
    }

    #[test]
    fn ports_above_65535_are_refused() {
        assert_eq!(fixed(65_530, 3), Err(None));
        assert!(choose(65_530, 3).is_none());
    }
}
