//! TLS for every connection: [`Certificates`] that follow their files, and the one way to dial.
//!
//! No certificate is global: a process may speak to several clusters, each under a name of its own.
//! Absent on purpose: the system's authorities, a switch that skips verification, and resumed sessions
//! (they would outlive the certificate that they began with).

mod certificates;
mod chain;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod connect_tests;
mod diagnose;
mod dial;
mod inspect;
mod keepalive;
mod load;
mod resolve;
mod tcp;

use std::path::{Path, PathBuf};

pub use certificates::{Certificates, RELOAD_EVERY, ReloadOutcome};
pub use chain::{chain_expiry, is_signed_by};
pub use diagnose::rejection;
pub use dial::{Dialer, READ_BUFFER_BYTES, endpoint, is_handshake_failure, with_causes};
pub use inspect::CertificateInfo;
pub use keepalive::LinkActivity;
pub use load::{TlsConfigs, read_certificates, server_name};

/// The name that makes a certificate a node's, unless `tls.node_names` says otherwise.
pub const NODE_NAME: &str = "quorate-node";

/// PEM files: whom to trust, and who one is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    ca: PathBuf,
    identity: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// Trusts the authorities in that file, and shows no certificate.
    pub fn new(ca: impl Into<PathBuf>) -> Self {
        Self { ca: ca.into(), identity: None }
    }

    /// Shows that certificate, which intermediate ones may follow in its file.
    #[must_use]
    pub fn with_identity(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { identity: Some((cert.into(), key.into())), ..self }
    }

    /// `ca.crt`, `NAME.crt` and `NAME.key` in a folder, as `quorate cert` writes them.
    pub fn in_folder(folder: impl AsRef<Path>, name: &str) -> Self {
        let file = |name, extension| folder.as_ref().join(format!("{name}.{extension}"));
        Self::new(file("ca", "crt")).with_identity(file(name, "crt"), file(name, "key"))
    }
}

/// Why a file cannot be used, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} {reason}", path.display())]
pub struct CertificateError {
    path: PathBuf,
    reason: String,
}

impl CertificateError {
    fn new(path: &Path, reason: impl Into<String>) -> Self {
        Self { path: path.to_owned(), reason: reason.into() }
    }
}
