//! The `tls` settings of a store or a placement member.

use quorate_proto::tls::{NODE_NAME, TlsFiles};
use quorate_settings::settings;
use serde::{Deserialize, Serialize};

settings! {
    /// The TLS settings.
    #[derive(Eq)]
    pub struct TlsConfig in tls {
        /// PEM file of the trusted certificate authorities (empty: no TLS)
        ca: String = String::new();
        /// PEM file of this node's certificate; reloaded when it changes
        cert: String = String::new();
        /// PEM file of this node's private key
        key: String = String::new();
        /// require (TLS only), prefer (accept both, dial TLS) or allow (accept both, dial
        /// plaintext)
        mode: TlsMode = TlsMode::Require;
        /// require, or optional: a client without a certificate counts as anonymous
        client_auth: ClientAuth = ClientAuth::Require;
        /// certificate names that identify a cluster node
        node_names: Vec<String> = vec![NODE_NAME.to_owned()];
    }
}

/// The stages of a rolling switch to TLS. Processes in adjacent stages interoperate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Accepts TLS and plaintext; dials in plaintext.
    Allow,
    /// Accepts TLS and plaintext; dials with TLS.
    Prefer,
    /// Accepts and dials only TLS.
    Require,
}

impl TlsMode {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Prefer => "prefer",
            Self::Require => "require",
        }
    }
}

/// Whether clients must present a certificate. Nodes always must.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientAuth {
    /// Mutual TLS.
    Require,
    /// A certificate is optional, but is verified if presented.
    Optional,
}

impl TlsConfig {
    /// Returns the configured files, or `None` if TLS is off.
    pub(super) fn files(&self) -> Result<Option<TlsFiles>, String> {
        match [&self.ca, &self.cert, &self.key].map(String::is_empty) {
            [true, true, true] => Ok(None),
            [false, false, false] if self.node_names.is_empty() => Err(format!(
                "tls.node_names is empty; certificates from `quorate cert node` are named \
                 {NODE_NAME}"
            )),
            [false, false, false] => {
                Ok(Some(TlsFiles::new(&self.ca).with_identity(&self.cert, &self.key)))
            }
            _ => Err("tls.ca, tls.cert and tls.key must be set together; set all three, or none"
                .to_owned()),
        }
    }
}
