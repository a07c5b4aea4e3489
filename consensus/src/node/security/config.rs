//! The section `tls` of a store's and of a member's settings.

use quorate_proto::tls::{NODE_NAME, TlsFiles};
use serde::{Deserialize, Serialize};

/// What each key means.
pub const TLS_HELP: [(&str, &str); 6] = [
    ("tls.ca", "PEM file of the authorities that are trusted (empty: no TLS)"),
    ("tls.cert", "PEM file of this node's certificate; read again when it changes"),
    ("tls.key", "PEM file of its private key"),
    (
        "tls.mode",
        "require; or, to serve plain connections too, prefer (dials with TLS) or allow (without)",
    ),
    ("tls.client_auth", "require, or optional: a client without a certificate is named anonymous"),
    ("tls.node_names", "names in a certificate that make it a node's"),
];

/// See [`TLS_HELP`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_docs, reason = "the help says it")]
pub struct TlsConfig {
    pub ca: String,
    pub cert: String,
    pub key: String,
    pub mode: TlsMode,
    pub client_auth: ClientAuth,
    pub node_names: Vec<String>,
}

/// The steps by which TLS is switched on. Processes that are one step apart work together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Serves both, dials without TLS.
    Allow,
    /// Serves both, dials with TLS.
    Prefer,
    /// TLS alone.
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

/// Whether clients have to show a certificate. Nodes always do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientAuth {
    /// Mutual TLS.
    Require,
    /// One that is shown is verified.
    Optional,
}

impl Default for TlsConfig {
    fn default() -> Self {
        Self {
            ca: String::new(),
            cert: String::new(),
            key: String::new(),
            mode: TlsMode::Require,
            client_auth: ClientAuth::Require,
            node_names: vec![NODE_NAME.to_owned()],
        }
    }
}

impl TlsConfig {
    /// `None` without TLS.
    pub(super) fn files(&self) -> Result<Option<TlsFiles>, String> {
        match [&self.ca, &self.cert, &self.key].map(String::is_empty) {
            [true, true, true] => Ok(None),
            [false, false, false] if self.node_names.is_empty() => Err(format!(
                "tls.node_names is empty; `quorate cert node` writes the name {NODE_NAME}"
            )),
            [false, false, false] => {
                Ok(Some(TlsFiles::new(&self.ca).with_identity(&self.cert, &self.key)))
            }
            _ => Err("tls.ca, tls.cert and tls.key go together; set all three, or none".to_owned()),
        }
    }
}
