//! Checks a process's listen addresses before it opens anything: plaintext stays on loopback unless
//! the operator has asked for more (`docs/security.md#without-tls`), and a name for other machines
//! must not bind loopback.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_server::listen;
use quorate_server::security::{TlsConfig, TlsMode};

/// The address that Debian's installer gives to the machine's own name in `/etc/hosts`.
const OWN_NAME: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// How a process meets the network.
#[derive(Debug)]
pub struct Network {
    /// Each listen address, after the name of its setting.
    listeners: Vec<(&'static str, String)>,
    /// The addresses at which the process looks for its cluster.
    peers: Vec<String>,
    /// What the `tls` settings ask for.
    pub(super) tls: TlsChoice,
    /// The flags that give this kind of process its certificates.
    pub(super) tls_flags: &'static str,
}

/// What the `tls` settings of a process ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TlsChoice {
    /// They name neither a certificate nor a mode that accepts plaintext.
    Unset,
    /// The process accepts only TLS.
    Required,
    /// `tls.mode` accepts plaintext, with or without certificates.
    Waived,
}

impl Network {
    /// Describes a process without listeners. `dir` is `tls.dir`, if the process has that setting.
    pub(super) fn new(tls: &TlsConfig, dir: Option<&str>, peers: &[String]) -> Self {
        let files = [dir.unwrap_or_default(), &tls.ca, &tls.cert, &tls.key];
        let tls = match tls.mode {
            TlsMode::Allow | TlsMode::Prefer => TlsChoice::Waived,
            TlsMode::Require if files.iter().all(|file| file.is_empty()) => TlsChoice::Unset,
            TlsMode::Require => TlsChoice::Required,
        };
        let tls_flags =
            if dir.is_some() { "--tls-dir DIR" } else { quorate_advice::TLS_FILE_FLAGS };
        Self { listeners: Vec::new(), peers: peers.to_vec(), tls, tls_flags }
    }

    /// Adds a listener. An empty or malformed address is never bound, and is left out.
    pub(super) fn listening(mut self, setting: &'static str, address: &str) -> Self {
        if listen::host_and_port(address).is_ok() {
            self.listeners.push((setting, address.to_owned()));
        }
        self
    }

    /// Checks the addresses that the listeners would bind. May block on DNS.
    ///
    /// # Errors
    /// Plaintext would be served beyond loopback without `is_insecure`, or a name would keep other
    /// machines out. The message says what to change.
    pub(crate) fn check(&self, is_insecure: bool) -> Result<(), String> {
        self.check_with(is_insecure, resolve)
    }

    fn check_with(
        &self,
        is_insecure: bool,
        resolve: impl Fn(&'static str, &str) -> Result<SocketAddr, String>,
    ) -> Result<(), String> {
        let mut local = Vec::new();
        let mut exposed = Vec::new();
        for (setting, address) in &self.listeners {
            let bound = resolve(setting, address)?;
            let group = if is_loopback(bound) { &mut local } else { &mut exposed };
            group.push((setting, address, bound));
        }
        let is_remote = |peer: &String| resolve("join", peer).is_ok_and(|it| !is_loopback(it));
        for (setting, address, bound) in local {
            let ip = bound.ip();
            if is_machine_name(address)
                && (ip == OWN_NAME || !exposed.is_empty() || self.peers.iter().any(is_remote))
            {
                return Err(format!(
                    "{setting} {address} is the loopback address {ip} on this machine, so other \
                     machines could not connect: listen on 0.0.0.0 and advertise the name, or on \
                     the machine's IP address. To serve only this machine, write {bound}"
                ));
            }
        }
        match exposed.first() {
            Some((setting, address, _)) if self.tls == TlsChoice::Unset && !is_insecure => {
                Err(format!(
                    "without TLS, any host that can reach {address} ({setting}) would have access: \
                     add {} (see `quorate cert --help`), or permit plaintext with --insecure or \
                     QUORATE_INSECURE=true",
                    self.tls_flags
                ))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Returns the address that [`listen::bind`] tries first.
fn resolve(setting: &'static str, address: &str) -> Result<SocketAddr, String> {
    match listen::resolve_all(address).unwrap_or_default().first() {
        Some(first) => Ok(*first),
        // The name may resolve a moment later, so it must not pass. This words the error.
        None => listen::bind(setting, address).map(|(_, bound)| bound).map_err(|it| it.to_string()),
    }
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Returns whether the host of `address` is a name, other than a form of `localhost`.
fn is_machine_name(address: &str) -> bool {
    listen::host_and_port(address)
        .is_ok_and(|(host, _)| host.parse::<IpAddr>().is_err() && !host.contains("localhost"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(listen: &str, pages: &str, peer: &str, tls: &TlsConfig) -> Result<(), String> {
        let hosts = [
            ("debian", "127.0.1.1"),
            ("alias", "127.0.0.2"),
            ("localhost", "127.0.0.1"),
            ("db", "10.0.0.1"),
        ];
        let resolve = |_, address: &str| {
            let known = hosts.iter().find(|(name, _)| address.starts_with(name));
            let address = known.map_or(address.to_owned(), |(name, ip)| address.replace(name, ip));
            address.parse().map_err(|_| "unknown name".to_owned())
        };
        let network = Network::new(tls, None, &[peer.to_owned()]);
        network.listening("listen", listen).listening("pages", pages).check_with(false, resolve)
    }

    #[test]
    fn plaintext_stays_on_loopback_unless_a_mode_asks_for_it() {
        let none = TlsConfig::default();
        for local in ["127.0.0.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "localhost:1", "alias:1"] {
            assert_eq!(check(local, "", "", &none), Ok(()), "{local}");
        }
        let with_files = TlsConfig { ca: "ca.crt".to_owned(), ..TlsConfig::default() };
        let waived = TlsConfig { mode: TlsMode::Allow, ..TlsConfig::default() };
        for open in ["0.0.0.0:1", "[::]:1", "[::ffff:10.0.0.1]:1", "[fd00::1]:1", "db:1"] {
            for (listen, pages) in [(open, ""), ("localhost:1", open)] {
                assert!(check(listen, pages, "", &none).unwrap_err().contains("--insecure"));
                assert_eq!(check(listen, pages, "", &with_files), Ok(()));
                assert_eq!(check(listen, pages, "", &waived), Ok(()));
            }
        }
        assert_eq!(check("late:1", "", "", &none), Err("unknown name".to_owned()));
    }

    #[test]
    fn a_name_for_other_machines_must_not_bind_loopback() {
        let tls = TlsConfig { ca: "ca.crt".to_owned(), ..TlsConfig::default() };
        for (listen, pages, peer, advice) in [
            ("debian:1", "", "", "write 127.0.1.1:1"),
            ("0.0.0.0:1", "alias:2", "", "write 127.0.0.2:2"),
            ("alias:1", "", "db:1", "write 127.0.0.2:1"),
        ] {
            assert!(check(listen, pages, peer, &tls).unwrap_err().ends_with(advice));
        }
        assert_eq!(check("127.0.1.1:1", "localhost:2", "db:1", &tls), Ok(()));
        assert_eq!(check("alias:1", "", "alias:2", &tls), Ok(()));
    }
}
