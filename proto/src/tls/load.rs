//! Builds rustls configurations from PEM files. A node (store or placement member) verifies its own
//! certificate as its peers will, so that a bad one fails at load time with a clear message instead
//! of in their handshakes.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::chain::{ParsedCertificate, chain_expiry};
use super::{CertificateError, CertificateInfo, TlsFiles, diagnose, faults};

/// Maximum file size. A bundle of all public CAs is about a quarter of it.
const MAX_FILE_BYTES: u64 = 1 << 20;
const H2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

type CertificateList = Vec<ParsedCertificate>;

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
    /// milliseconds since the Unix epoch; 0 without a certificate.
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

    /// Builds the configurations. If `node_names` is not empty, they are for a node advertised at
    /// `address`.
    pub(super) fn load(
        &self,
        files: &TlsFiles,
        node_names: &[String],
        address: Option<&str>,
    ) -> Result<TlsConfigs, CertificateError> {
        #[allow(
            deprecated,
            reason = "ring lacks post-quantum key exchange, as the manual documents"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let authorities = certificates(&files.ca, &self.ca)?;
        let mut roots = RootCertStore::empty();
        for (der, _) in &authorities {
            roots.add(der.clone()).map_err(unusable(&files.ca))?;
        }
        let roots = Arc::new(roots);
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(unusable(&files.ca))?;
        let mut client = builder.with_root_certificates(Arc::clone(&roots)).with_no_client_auth();
        client.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec()];
        client.resumption = Resumption::disabled();
        let (mut server, mut expires_ms) = (None, 0);
        if let Some((cert, key)) = &files.identity {
            let mut chain = certificates(cert, &self.cert)?;
            let certified_key = Arc::new(self.certified_key(&mut chain, cert, key, &provider)?);
            expires_ms = chain_expiry(&chain, &authorities);
            if chain[0].1.expires_ms / 1_000 < UnixTime::now().as_secs() {
                return Err(CertificateError::new(
                    cert,
                    "has expired; renew it (`quorate cert --help`)",
                ));
            }
            if let Some(fault) = faults::leaf_fault(&chain[0].0) {
                return Err(CertificateError::new(cert, fault));
            }
            client.client_auth_cert_resolver =
                Arc::new(SingleCertAndKey::from(Arc::clone(&certified_key)));
            if !node_names.is_empty() {
                let (chain, authorities) = (&chain[..], &authorities[..]);
                let node = NodeCertificate {
                    path: cert,
                    chain,
                    authorities,
                    certified_key,
                    roots,
                    provider,
                };
                server = Some(node.server(node_names, address)?);
            }
        }
        let with_alpn = |protocols: &[&[u8]]| {
            let mut server = server.clone()?;
            server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            Some(Arc::new(server))
        };
        let (grpc, pages) = (with_alpn(&[H2, HTTP1]), with_alpn(&[HTTP1]));
        Ok(TlsConfigs { client: Arc::new(client), grpc, pages, expires_ms })
    }

    /// Pairs the key with its certificate, and moves that certificate to the front of `chain`.
    fn certified_key(
        &self,
        chain: &mut [ParsedCertificate],
        cert: &Path,
        key: &Path,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, CertificateError> {
        // Drop the parser's error, because it may quote the key.
        let secret = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|_| CertificateError::new(key, diagnose::missing_key(&self.key)))?;
        let secret = provider.key_provider.load_private_key(secret).map_err(|_| {
            let is_issuer = |name| chain.iter().any(|(_, info)| info.issuer == name);
            let leaf = chain.iter().find(|(_, info)| !is_issuer(info.subject.as_str()));
            CertificateError::new(key, faults::unusable_key(&leaf.unwrap_or(&chain[0]).0))
        })?;
        let has_key = |(_, info): &ParsedCertificate| {
            secret.public_key().is_some_and(|spki| spki.ends_with(&info.public_key))
        };
        if let Some(leaf) = chain.iter().position(has_key) {
            chain[..=leaf].rotate_right(1);
        }
        let certified_key =
            CertifiedKey::new(chain.iter().map(|(der, _)| der.clone()).collect(), secret);
        match certified_key.keys_match() {
            Ok(()) => Ok(certified_key),
            Err(rustls::Error::InconsistentKeys(_)) => {
                let reason = format!(
                    "is not the key of {}; use a matching certificate and key",
                    cert.display()
                );
                Err(CertificateError::new(key, reason))
            }
            Err(error) => {
                let fault = faults::leaf_fault(&chain[0].0);
                Err(CertificateError::new(
                    cert,
                    fault.unwrap_or_else(|| diagnose::rejection(&error)),
                ))
            }
        }
    }
}

struct NodeCertificate<'a> {
    path: &'a Path,
    /// The certificate chain, starting with the node's own certificate.
    chain: &'a [ParsedCertificate],
    authorities: &'a [ParsedCertificate],
    certified_key: Arc<CertifiedKey>,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl NodeCertificate<'_> {
    fn server(
        self,
        node_names: &[String],
        address: Option<&str>,
    ) -> Result<ServerConfig, CertificateError> {
        let Self { path, chain, authorities, certified_key, roots, provider } = self;
        let info = &chain[0].1;
        if !info.is_named(node_names) {
            let reason = format!(
                "is not a node's certificate: it names {:?}, tls.node_names has {node_names:?}; make one \
                 with `quorate cert node`, or add its name to tls.node_names",
                info.names
            );
            return Err(CertificateError::new(path, reason));
        }
        let refused = |error| {
            let address = address.unwrap_or_default();
            CertificateError::new(path, faults::node_fault(&error, chain, authorities, address))
        };
        let (leaf, rest, now) = (&certified_key.cert[0], &certified_key.cert[1..], UnixTime::now());
        // Clients without a certificate are rejected after the handshake, when an error message can
        // be sent.
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let client_verifier =
            client_verifier.allow_unauthenticated().build().map_err(unusable(path))?;
        client_verifier.verify_client_cert(leaf, rest, now).map_err(refused)?;
        if let Some(address) = address {
            let server_verifier =
                WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider));
            let server_verifier = server_verifier.build().map_err(unusable(path))?;
            let name = server_name(address).map_err(unusable(path))?;
            server_verifier.verify_server_cert(leaf, rest, &name, &[], now).map_err(refused)?;
        }
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(unusable(path))?
            .with_client_cert_verifier(client_verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(server)
    }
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

/// Reads the certificates in a PEM file.
///
/// # Errors
/// Fails if the file is unreadable, is damaged or contains no certificate.
pub fn read_certificates(path: &Path) -> Result<CertificateList, CertificateError> {
    certificates(path, &read(path)?)
}

fn certificates(path: &Path, pem: &[u8]) -> Result<CertificateList, CertificateError> {
    let parsed = CertificateDer::pem_slice_iter(pem).map(|der| {
        let der = der.ok()?;
        CertificateInfo::parse(&der).map(|info| (der, info))
    });
    match parsed.collect::<Option<CertificateList>>() {
        Some(all) if !all.is_empty() => Ok(all),
        Some(_) => Err(CertificateError::new(path, diagnose::missing_certificate(pem))),
        None => Err(CertificateError::new(path, "holds a damaged certificate; copy it again")),
    }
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
