//! TLS for all connections: reloadable [`Certificates`] and the [`Dialer`].
//!
//! Certificates are not global, so one process can connect to several clusters with different
//! identities. The system trust store, an option to skip verification, and session resumption (a
//! session could outlive its certificate) are deliberately unsupported.

mod certificates;
mod chain;
#[cfg(test)]
mod connect_tests;
mod diagnose;
mod dial;
mod faults;
mod fork;
mod inspect;
mod keepalive;
mod load;
mod patience;
mod resolve;
mod tcp;

use std::path::{Path, PathBuf};

pub use certificates::{Certificates, RELOAD_EVERY, ReloadOutcome};
pub use chain::{chain_expiry, is_signed_by};
pub use diagnose::{is_host_mismatch, rejection};
pub use dial::{Dialer, READ_BUFFER_BYTES, endpoint, is_handshake_failure, with_causes};
pub use inspect::CertificateInfo;
pub use keepalive::LinkActivity;
pub use load::{TlsConfigs, read_certificates, server_name};

/// The default of `tls.node_names`: the name that identifies a node's certificate.
pub const NODE_NAME: &str = "quorate-node";

/// The paths of PEM files: the trusted CAs, and optionally a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    ca: PathBuf,
    identity: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// Trusts the CAs in the file `ca`, and presents no certificate.
    pub fn new(ca: impl Into<PathBuf>) -> Self {
        Self { ca: ca.into(), identity: None }
    }

    /// Presents the certificate in `cert`, which may be followed by intermediate certificates.
    #[must_use]
    pub fn with_identity(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { identity: Some((cert.into(), key.into())), ..self }
    }

    /// Uses `ca.crt`, `NAME.crt` and `NAME.key` in a directory, as `quorate cert` writes them.
    pub fn in_folder(dir: impl AsRef<Path>, name: &str) -> Self {
        let file = |name, extension| dir.as_ref().join(format!("{name}.{extension}"));
        Self::new(file("ca", "crt")).with_identity(file(name, "crt"), file(name, "key"))
    }
}

/// The reason that a certificate or key file is unusable, with the remedy.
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
