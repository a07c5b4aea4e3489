//! TLS and role-based access control in a server process: its certificates, its copy of the access
//! rules, and the authorization layer. The policy itself is in [`quorate_proto::access`].

mod audit;
mod config;
mod layer;
mod reload;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use quorate_proto::access::{ANONYMOUS, AccessRules, Permissions, Principal};
use quorate_proto::tls::{CertificateInfo, Certificates, Dialer};
use quorate_proto::wire::access::TransportStatus;

pub use config::{ClientAuth, TlsConfig, TlsMode};
pub use layer::{Authorized, authorize_page, require};

use crate::metrics::{Counter, Exposition, Gauge};
use audit::AuditLog;

/// The TLS and authorization state of a process. The default has no TLS.
#[derive(Debug, Default)]
pub struct Security {
    config: TlsConfig,
    certificates: Option<Arc<Certificates>>,
    /// The non-loopback listen addresses that accept plaintext.
    exposed_addresses: Vec<String>,
    rules: RwLock<Option<Arc<AccessRules>>>,
    generation: AtomicU64,
    reload_error: Mutex<String>,
    audit: AuditLog,
    pub(super) counters: SecurityCounters,
}

crate::metrics! {
    /// Counts of handshakes, connections and denials.
    pub(super) struct SecurityCounters {
        failed_handshakes: Counter = "quorate_tls_handshake_failures_total",
            "Failed TLS handshakes of incoming connections.";
        plain_connections: Gauge = "quorate_tls_plain_connections",
            "Open connections that are served without TLS.";
        denied: Counter = "quorate_access_denied_total",
            "Requests denied for lack of TLS, a certificate or a role.";
    }
}

impl Security {
    /// Loads the certificates for a process that listens on these addresses.
    ///
    /// # Errors
    /// A setting or a certificate file is invalid.
    pub fn open(
        config: &TlsConfig,
        listening: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<Arc<Self>, String> {
        let open = |files| Certificates::open(files, config.node_names.clone());
        let certificates =
            config.files()?.map(open).transpose().map_err(|error| error.to_string())?;
        let mut security = Self { config: config.clone(), certificates, ..Self::default() };
        for address in listening {
            if !security.requires_tls() && !address.ip().to_canonical().is_loopback() {
                tracing::warn!(%address, "listening on a non-loopback address without requiring \
                     TLS: any host that can connect has access; see `quorate cert --help`");
                security.exposed_addresses.push(address.to_string());
            }
        }
        Ok(Arc::new(security))
    }

    /// Registers the `HOST:PORT` at which others connect to this process.
    ///
    /// # Errors
    /// The certificate does not cover the host.
    pub fn advertise(&self, address: &str) -> Result<(), String> {
        let checked =
            self.certificates().map_or(Ok(()), |certificates| certificates.advertise(address));
        checked.map_err(|error| error.to_string())
    }

    /// Returns the dialer for connections to other nodes.
    pub fn dialer(&self) -> Dialer {
        let certificates = self.certificates.clone().filter(|_| self.config.mode != TlsMode::Allow);
        certificates.map(Dialer::from).unwrap_or_default()
    }

    /// Returns true if plaintext connections are rejected.
    pub fn requires_tls(&self) -> bool {
        self.certificates.is_some() && self.config.mode == TlsMode::Require
    }

    /// Returns true if a certificate with this name identifies a node.
    pub fn is_node_name(&self, name: &str) -> bool {
        self.config.node_names.iter().any(|known| known == name)
    }

    /// Returns the revision of the enforced rules, or `None` if the rules are not loaded yet.
    pub fn rules_revision(&self) -> Option<u64> {
        self.rules.read().as_ref().map(|rules| rules.revision())
    }

    /// Returns true if roles are enforced.
    pub fn has_roles(&self) -> bool {
        self.rules.read().as_ref().is_some_and(|rules| !rules.is_empty())
    }

    /// Starts enforcing `rules`, unless a newer revision is already known.
    pub fn enforce(&self, rules: &Arc<AccessRules>) {
        let mut known = self.rules.write();
        if known.as_ref().is_none_or(|known| known.revision() < rules.revision()) {
            *known = Some(Arc::clone(rules));
            self.generation.fetch_add(1, Ordering::Release);
        }
    }

    /// Starts enforcing `rules`, whatever their revision. They must come from a linearizable read.
    pub fn replace_rules(&self, rules: AccessRules) {
        *self.rules.write() = Some(Arc::new(rules));
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Returns the state that `quorate status` shows.
    pub fn status(&self) -> TransportStatus {
        TransportStatus {
            process: String::new(),
            tls_mode: self.certificates().map_or("off", |_| self.config.mode.name()).to_owned(),
            exposed: self.exposed_addresses.clone(),
            expires_ms: self
                .certificates()
                .map_or(0, |certificates| certificates.current().expires_ms),
            reload_error: self.reload_error.lock().clone(),
            rules_revision: self.rules_revision(),
        }
    }

    /// Returns the certificates of this process, if it uses TLS.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.certificates.as_deref()
    }

    /// Returns a counter that changes whenever the rules do.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(super) fn permissions(&self, principal: Principal) -> Permissions {
        Permissions::new(principal, self.rules.read().as_deref())
    }

    /// Derives the principal from the certificate that a TLS handshake has verified, if any.
    pub(super) fn identify(&self, certificate: Option<&[u8]>) -> Principal {
        match (certificate.and_then(CertificateInfo::parse), self.config.client_auth) {
            (Some(info), _) if info.is_named(&self.config.node_names) => Principal::Node,
            (Some(info), _) => Principal::Client(info.names),
            (None, ClientAuth::Optional) => Principal::Client(vec![ANONYMOUS.to_owned()]),
            (None, ClientAuth::Require) => Principal::LacksCertificate,
        }
    }

    /// Returns the principal that a forwarded client would have if it had connected directly. The
    /// forwarding node may have less strict TLS settings than this process.
    pub(super) fn direct_principal(&self, client: Principal) -> Principal {
        let requires_certificate = self.config.client_auth == ClientAuth::Require;
        match client {
            Principal::Plain if self.requires_tls() => Principal::LacksTls,
            Principal::Client(names) if requires_certificate && names == [ANONYMOUS] => {
                Principal::LacksCertificate
            }
            client => client,
        }
    }

    /// Adds the metrics of TLS and access control to `page`.
    pub fn write_metrics(&self, page: &mut Exposition) {
        let status = self.status();
        page.gauge(
            "quorate_tls_certificate_expiry_timestamp_seconds",
            "Expiry time of the certificate in use or of its CA; 0 without TLS.",
            status.expires_ms / 1_000,
        );
        page.gauge(
            "quorate_tls_reload_failing",
            "1 while the certificate files fail to load and the old certificates stay in use.",
            u8::from(!status.reload_error.is_empty()),
        );
        self.counters.write(page);
    }
}
