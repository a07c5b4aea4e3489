//! Derives a node's addresses from the few that its settings name.
//!
//! A node uses four consecutive ports: its own address, which is also its placement member's, then
//! the console, the store, and the store's status pages.

use std::net::{IpAddr, Ipv6Addr, SocketAddrV6};

use quorate_proto::identity::DEFAULT_NODE_PORT as DEFAULT_PORT;
use quorate_server::listen;
use quorate_store::StoreConfig;

use super::etcd::{self, EtcdSection};

/// The distance from the ports of the placement member to those of the store.
pub(crate) const STORE_OFFSET: u16 = 2;
const MAX_FIRST_PORT: u16 = u16::MAX - STORE_OFFSET - 1;
const LOOPBACK: &str = "127.0.0.1";

/// All addresses of a node, as `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Served by the placement member, or by the gateway if the node has no seat.
    pub node: ServerAddresses,
    /// The addresses of the store.
    pub store: ServerAddresses,
    /// The address of the console for a browser.
    pub console: String,
    /// The `join` setting, without this node.
    pub join: Vec<String>,
    /// Whether the `join` setting has the advertised address.
    pub is_listed: bool,
}

/// The addresses of one of a node's two servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerAddresses {
    /// The address to bind.
    pub listen: String,
    /// The address that other processes dial.
    pub advertise: String,
    /// The address of the status pages.
    pub status: String,
}

impl NodeAddresses {
    /// Completes the addresses in `given` and `join`.
    pub(super) fn new(given: &StoreConfig, join: &[String], has_tls: bool) -> Result<Self, String> {
        let (host, port) = match parse("advertise", &given.advertise, DEFAULT_PORT)? {
            Some(advertised) => advertised,
            None => parse("listen", &given.listen, DEFAULT_PORT)?
                .unwrap_or_else(|| (LOOPBACK.to_owned(), DEFAULT_PORT)),
        };
        let own = dialable("advertise", &format_address(&host, port))?;
        // A machine's own name often resolves to a loopback address there, or not at all yet.
        let default_host = if ip(&host).is_some() { host.as_str() } else { "0.0.0.0" };
        let (listen_host, listen_port) = parse("listen", &given.listen, port)?
            .unwrap_or_else(|| (default_host.to_owned(), port));
        let is_protected = has_tls || is_loopback(&listen_host);
        let default_host = if is_protected { listen_host.as_str() } else { LOOPBACK };
        let (status_host, status_port) =
            parse("status_address", &given.status_address, listen_port + 1)?
                .unwrap_or_else(|| (default_host.to_owned(), listen_port + 1));
        let server = |offset: u16| ServerAddresses {
            listen: format_address(&listen_host, listen_port + offset),
            advertise: format_address(&host, port + offset),
            status: format_address(&status_host, status_port + offset),
        };
        let is_wildcard = ip(&status_host).is_some_and(|ip| ip.is_unspecified());
        let console = format_address(if is_wildcard { &host } else { &status_host }, status_port);
        let mut join = join.iter().map(|it| dialable("join", it)).collect::<Result<Vec<_>, _>>()?;
        let is_listed = join.contains(&own);
        join.retain(|address| *address != own);
        if given.advertise.is_empty()
            && given.listen.is_empty()
            && let Some(remote) = join.iter().find(|address| !is_on_loopback(address))
        {
            return Err(format!(
                "to join {remote}, add --advertise HOST, at which the other nodes reach this one"
            ));
        }
        Ok(Self { node: server(0), store: server(STORE_OFFSET), console, join, is_listed })
    }

    /// Returns the listen address and the advertised address of etcd's API, if it is on.
    pub(super) fn etcd(&self, given: &EtcdSection) -> Result<Option<(String, String)>, String> {
        let Some((host, port)) = parse("etcd.listen", &given.listen, etcd::DEFAULT_PORT)? else {
            return Ok(None);
        };
        let advertise = match listen::host_and_port(&self.node.advertise) {
            _ if !given.advertise.is_empty() => with_port(&given.advertise, port),
            Ok((own, _)) if ip(&host).is_some_and(|ip| ip.is_unspecified()) => {
                format_address(own, port)
            }
            _ => format_address(&host, port),
        };
        Ok(Some((format_address(&host, port), dialable("etcd.advertise", &advertise)?)))
    }
}

/// Returns the `HOST:PORT` of the node that `text`, a value of `setting`, names.
///
/// # Errors
/// Others could not connect to that address.
pub(crate) fn dialable(setting: &str, text: &str) -> Result<String, String> {
    let address = with_port(text, DEFAULT_PORT);
    listen::check_dialable(&address).map_err(|reason| unusable(setting, text, reason))?;
    Ok(address)
}

/// Returns whether `HOST:PORT` is a loopback address on every machine, whatever its DNS says.
pub fn is_on_loopback(address: &str) -> bool {
    listen::host_and_port(address).is_ok_and(|(host, _)| is_loopback(host))
}

/// Parses `HOST` or `HOST:PORT`. Returns `None` if the text is empty.
fn parse(setting: &str, text: &str, default_port: u16) -> Result<Option<(String, u16)>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    match listen::host_and_port(&with_port(text, default_port)) {
        Ok((host, _)) if host.parse::<u16>().is_ok() => {
            Err(unusable(setting, text, "the host is missing; write HOST:PORT"))
        }
        Ok((host, port @ 1..=MAX_FIRST_PORT)) => Ok(Some((host.to_owned(), port))),
        Ok(_) => {
            let reason = format!("a node uses four consecutive ports; use 1 to {MAX_FIRST_PORT}");
            Err(unusable(setting, text, &reason))
        }
        Err(reason) => Err(unusable(setting, text, reason)),
    }
}

fn with_port(text: &str, port: u16) -> String {
    let has_port = text.contains(':') && !text.ends_with(']');
    if has_port { text.to_owned() } else { format!("{text}:{port}") }
}

fn format_address(host: &str, port: u16) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Returns the IP address of a host if it is known without DNS.
fn ip(host: &str) -> Option<IpAddr> {
    let host = if host == "localhost" { LOOPBACK } else { host };
    host.parse().ok()
}

fn is_loopback(host: &str) -> bool {
    ip(host).is_some_and(|ip| ip.to_canonical().is_loopback())
}

fn unusable(setting: &str, text: &str, reason: &str) -> String {
    let advice = with_brackets(text).map(|it| format!(", here {it}")).unwrap_or_default();
    format!("{setting} {text:?} cannot be used: {reason}{advice}")
}

/// Returns the spellings of a bare IPv6 address. There are two if its last group may be a port.
fn with_brackets(text: &str) -> Option<String> {
    let (host, port) = text.rsplit_once(':')?;
    let with_port = format!("[{host}]:{port}");
    let spellings = [
        with_port.parse::<SocketAddrV6>().is_ok().then_some(with_port),
        text.parse::<Ipv6Addr>().is_ok().then(|| format!("[{text}] for the default port")),
    ];
    spellings.into_iter().flatten().reduce(|one, other| format!("{one}, or {other}"))
}
