//! Parses, validates and binds listen and advertise addresses.

#[cfg(test)]
#[path = "address_tests.rs"]
mod tests;

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs};

use thiserror::Error;

/// Maximum connections that wait to be accepted. The kernel ignores further ones, so that a busy
/// server would look unreachable, and its clients would open even more through relays.
const BACKLOG: i32 = 4_096;

/// The reason that an address cannot be used.
#[derive(Debug, Error)]
pub enum ListenError {
    /// The address is malformed, cannot be bound, or is a wildcard that others cannot dial.
    #[error("{setting} {address:?} cannot be used: {reason}")]
    BadAddress {
        /// The name of the setting.
        setting: &'static str,
        /// The configured address.
        address: String,
        /// The problem and its remedy.
        reason: String,
    },
    /// The port is already in use.
    #[error(
        "{setting} {address} is taken by another process; stop that one, or set {setting} to a free port"
    )]
    PortInUse {
        /// The name of the setting.
        setting: &'static str,
        /// The configured address.
        address: String,
    },
}

/// Binds `address`, the value of `setting`. Returns the listener and the bound address.
///
/// # Errors
/// The address is invalid or in use. The message says what to change.
pub fn bind(
    setting: &'static str,
    address: &str,
) -> Result<(TcpListener, SocketAddr), ListenError> {
    let bad = |reason: String| ListenError::BadAddress {
        setting,
        address: address.to_owned(),
        reason: format!("{reason}; write HOST:PORT of this machine"),
    };
    host_and_port(address).map_err(|reason| ListenError::BadAddress {
        setting,
        address: address.to_owned(),
        reason: reason.to_owned(),
    })?;
    let resolved = resolve_all(address).map_err(|error| bad(error.to_string()))?;
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::AddrInUse => ListenError::PortInUse { setting, address: address.to_owned() },
        io::ErrorKind::PermissionDenied => ListenError::BadAddress {
            setting,
            address: address.to_owned(),
            reason: "ports below 1024 need root privileges; use a higher port".to_owned(),
        },
        _ => bad(error.to_string()),
    };
    let mut last_error = bad("the host name resolves to no address".to_owned());
    for candidate in resolved {
        match TcpListener::bind(candidate) {
            Ok(listener) => {
                // If the call fails, the default backlog remains.
                let _ = rustix::net::listen(&listener, BACKLOG);
                listener.set_nonblocking(true).map_err(failed)?;
                let bound = listener.local_addr().map_err(failed)?;
                return Ok((listener, bound));
            }
            // `localhost` also resolves to `::1` on machines without IPv6.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                last_error = failed(error)
            }
            Err(error) => return Err(failed(error)),
        }
    }
    Err(last_error)
}

/// Resolves an address to all its socket addresses. IPv4 comes first, because for a name with both
/// kinds, other processes are usually configured with the IPv4 address.
///
/// # Errors
/// The name cannot be resolved.
pub fn resolve_all(address: &str) -> io::Result<Vec<SocketAddr>> {
    let mut all: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    all.sort_by_key(SocketAddr::is_ipv6);
    Ok(all)
}

/// Returns the address to advertise: `advertise` if it is set, otherwise the bound address.
///
/// # Errors
/// The address is not `HOST:PORT`, or is a wildcard that others cannot connect to.
pub fn advertised(advertise: &str, bound: SocketAddr) -> Result<String, ListenError> {
    let bad = |setting: &'static str, address: &str, reason: &str| ListenError::BadAddress {
        setting,
        address: address.to_owned(),
        reason: reason.to_owned(),
    };
    if !advertise.is_empty() {
        check_dialable(advertise).map_err(|reason| bad("advertise", advertise, reason))?;
        return Ok(advertise.to_owned());
    }
    if bound.ip().is_unspecified() {
        let reason = "it is a wildcard for every address, which others cannot dial; set \
                      advertise to HOST:PORT";
        return Err(bad("listen", &bound.to_string(), reason));
    }
    Ok(bound.to_string())
}

/// Checks that `address` is a `HOST:PORT` that others can connect to.
///
/// # Errors
/// Fails if the address is malformed, is a wildcard or has port 0. The message includes the remedy.
pub fn check_dialable(address: &str) -> Result<(), &'static str> {
    let (host, port) = host_and_port(address)?;
    if port == 0 {
        return Err("port 0 cannot be dialled; specify the real port");
    }
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err("it is a wildcard for every address, which others cannot dial; specify a host");
    }
    Ok(())
}

/// Splits `HOST:PORT`, and strips the brackets of an IPv6 host.
///
/// # Errors
/// Fails if the address is malformed. The message includes the remedy.
pub fn host_and_port(address: &str) -> Result<(&str, u16), &'static str> {
    if address.contains('/') {
        return Err("there is a scheme or a path in it; write HOST:PORT");
    }
    if address.contains(char::is_whitespace) {
        return Err("there is a space in it; write HOST:PORT");
    }
    let (host, port) = address.rsplit_once(':').ok_or("the port is missing; write HOST:PORT")?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    if bare.is_none() && host.contains(':') {
        return Err("an IPv6 address needs brackets; write [::1]:2379");
    }
    if bare.is_some_and(|host| host.parse::<std::net::Ipv6Addr>().is_err()) {
        return Err("only an IPv6 address may be in brackets; write HOST:PORT");
    }
    let port = port.parse::<u16>();
    let port = port.map_err(|_| "the port is not a number from 1 to 65535; write HOST:PORT")?;
    match bare.unwrap_or(host) {
        "" => Err("the host is missing; write HOST:PORT"),
        host => Ok((host, port)),
    }
}
