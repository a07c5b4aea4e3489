//! Builds rustls configurations from PEM files. With the feature `x509`, the module `parsed` does
//! that for clients and nodes. Without it, `opaque` does it for clients.

#[cfg(any(test, not(feature = "x509")))]
mod opaque;
#[cfg(feature = "x509")]
pub(super) mod parsed;

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::{CertificateError, TlsFiles, diagnose};

/// Maximum file size. A bundle of all public CAs is about a quarter of it.
const MAX_FILE_BYTES: u64 = 1 << 20;
const H2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

/// The rustls configurations built from one version of the files.
#[derive(Debug)]
#[non_exhaustive]
pub struct TlsConfigs {
    /// The configuration for outgoing connections.
    pub client: Arc<ClientConfig>,
    /// The server configuration for gRPC. Only nodes have one.
    pub grpc: Option<Arc<ServerConfig>>,
    /// The server configuration for the status pages. Only nodes have one.
    pub pages: Option<Arc<ServerConfig>>,
    /// The earliest expiry in the chain from the local certificate to the root authority, in
    /// milliseconds since the Unix epoch; 0 without a certificate. Without the feature `x509`, it
    /// is the expiry of the local certificate.
    pub expires_ms: u64,
}

/// The contents of the CA, certificate and key files.
#[derive(PartialEq, Eq)]
pub(super) struct PemTexts {
    ca: Vec<u8>,
    cert: Vec<u8>,
    key: Vec<u8>,
}

impl PemTexts {
    pub(super) fn read(files: &TlsFiles) -> Result<Self, CertificateError> {
        let (cert, key) = match &files.identity {
            Some((cert, key)) => (read(cert)?, read(key)?),
            None => Default::default(),
        };
        Ok(Self { ca: read(&files.ca)?, cert, key })
    }

    fn private_key(&self, path: &Path) -> Result<PrivateKeyDer<'static>, CertificateError> {
        // Drop the parser's error, because it may quote the key.
        PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|_| CertificateError::new(path, diagnose::missing_key(&self.key)))
    }
}

fn provider() -> Arc<CryptoProvider> {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, as the manual documents")]
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns the trusted `authorities` of the file `ca`, and a configuration without a certificate.
fn anonymous_client(
    ca: &Path,
    authorities: impl IntoIterator<Item = CertificateDer<'static>>,
    provider: &Arc<CryptoProvider>,
) -> Result<(Arc<RootCertStore>, ClientConfig), CertificateError> {
    let mut roots = RootCertStore::empty();
    for der in authorities {
        roots.add(der).map_err(unusable(ca))?;
    }
    let roots = Arc::new(roots);
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider));
    let builder = builder.with_safe_default_protocol_versions().map_err(unusable(ca))?;
    let mut client = builder.with_root_certificates(Arc::clone(&roots)).with_no_client_auth();
    client.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec()];
    client.resumption = Resumption::disabled();
    Ok((roots, client))
}

/// Returns the server name for which a certificate must be valid at `HOST:PORT`.
///
/// # Errors
/// Fails if the host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> std::io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|_| {
        std::io::Error::other(format!("{host:?} is neither a host name nor an IP address"))
    })
}

/// Returns what `parse` makes of each certificate in a PEM file.
fn certificates<T>(
    path: &Path,
    pem: &[u8],
    parse: impl Fn(CertificateDer<'static>) -> Option<T>,
) -> Result<Vec<T>, CertificateError> {
    let parsed = CertificateDer::pem_slice_iter(pem).map(|der| parse(der.ok()?));
    match parsed.collect::<Option<Vec<T>>>() {
        Some(all) if !all.is_empty() => Ok(all),
        Some(_) => Err(CertificateError::new(path, diagnose::missing_certificate(pem))),
        None => Err(CertificateError::new(path, "holds a damaged certificate; copy it again")),
    }
}

fn expired(cert: &Path) -> CertificateError {
    CertificateError::new(cert, "has expired; renew it (`quorate cert --help`)")
}

fn key_mismatch(cert: &Path, key: &Path) -> CertificateError {
    let reason =
        format!("is not the key of {}; use a matching certificate and key", cert.display());
    CertificateError::new(key, reason)
}

fn read(path: &Path) -> Result<Vec<u8>, CertificateError> {
    let failed = |error| CertificateError::new(path, format!("cannot be read: {error}"));
    let metadata = fs::metadata(path).map_err(failed)?;
    // A pipe could not be reloaded, and reading it could block.
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(CertificateError::new(
            path,
            "is not a regular file of at most 1 MiB; specify a PEM file",
        ));
    }
    let bytes = fs::read(path).map_err(failed)?;
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

fn unusable<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> CertificateError {
    move |error| CertificateError::new(path, format!("cannot be used: {error}"))
}
