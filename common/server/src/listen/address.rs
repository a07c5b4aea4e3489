//! Parses, validates and binds listen and advertise addresses.

#[cfg(test)]
#[path = "address_tests.rs"]
mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::time::Duration;

use thiserror::Error;

/// Maximum connections that wait to be accepted. The kernel ignores further ones, so that a busy
/// server would look unreachable, and its clients would open even more through relays.
const BACKLOG: i32 = 4_096;
/// How long [`has_only_ipv4`] may delay a start.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Returns true if the host of `address` resolves soon, and only to IPv4 addresses.
pub fn has_only_ipv4(address: &str) -> bool {
    let (address, (sender, resolved)) = (address.to_owned(), crossbeam_channel::bounded(1));
    let lookup = move || sender.send(resolve_all(&address).unwrap_or_default());
    let spawned = std::thread::Builder::new().name("resolve".to_owned()).spawn(lookup);
    let found = spawned.ok().and_then(|_| resolved.recv_timeout(LOOKUP_TIMEOUT).ok());
    found.is_some_and(|all| !all.is_empty() && all.iter().all(SocketAddr::is_ipv4))
}

/// Binds `[::]` for IPv6 and IPv4, whatever the system's default is, or `0.0.0.0` on a system
/// without IPv6.
fn bind_both_families(address: SocketAddr) -> io::Result<TcpListener> {
    use rustix::net::{AddressFamily, SocketType, sockopt};
    let Ok(socket) = rustix::net::socket(AddressFamily::INET6, SocketType::STREAM, None) else {
        return TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()));
    };
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ipv6_v6only(&socket, false)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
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
        let is_any_ipv6 = candidate.is_ipv6() && candidate.ip().is_unspecified();
        match if is_any_ipv6 { bind_both_families(candidate) } else { TcpListener::bind(candidate) }
        {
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
        return Err("an IPv6 address needs brackets; write [ADDRESS]:PORT");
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
