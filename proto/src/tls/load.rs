//! From PEM files to rustls's settings. A node tries its certificate as the others will, so that a
//! wrong one is refused here, in words, and not in their handshakes.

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

use super::{CertificateError, CertificateInfo, TlsFiles};

/// Longest file; all public authorities together take a quarter of it.
const MAX_FILE_BYTES: u64 = 1 << 20;
const H2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

type Listed = Vec<(CertificateDer<'static>, CertificateInfo)>;

/// What one reading of the files gave.
#[derive(Debug)]
#[non_exhaustive]
pub struct TlsConfigs {
    /// For dialling.
    pub client: Arc<ClientConfig>,
    /// Of a node: for gRPC.
    pub grpc: Option<Arc<ServerConfig>>,
    /// Of a node: for its status pages.
    pub pages: Option<Arc<ServerConfig>>,
    /// When the first of its chain expires, the authority included; 0 without a certificate.
    pub expires_ms: u64,
}

/// The bytes of the files.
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

    /// With `node_names` those of a node, which others dial at `address`.
    pub(super) fn load(
        &self,
        files: &TlsFiles,
        node_names: &[String],
        address: Option<&str>,
    ) -> Result<TlsConfigs, CertificateError> {
        #[allow(deprecated, reason = "it lacks post-quantum key exchange, which the manual says")]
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
            let (chain, infos): (Vec<_>, Vec<_>) =
                certificates(cert, &self.cert)?.into_iter().unzip();
            expires_ms = expiry(&infos, &authorities);
            if infos[0].expires_ms / 1_000 < UnixTime::now().as_secs() {
                return Err(CertificateError::new(
                    cert,
                    "has expired; renew it (`quorate cert --help`)",
                ));
            }
            let own = Arc::new(self.certified(chain, cert, key, &provider)?);
            client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&own)));
            if !node_names.is_empty() {
                let node = NodeCertificate { path: cert, info: &infos[0], own, roots, provider };
                server = Some(node.server(node_names, address)?);
            }
        }
        let speaking = |protocols: &[&[u8]]| {
            let mut server = server.clone()?;
            server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            Some(Arc::new(server))
        };
        let (grpc, pages) = (speaking(&[H2, HTTP1]), speaking(&[HTTP1]));
        Ok(TlsConfigs { client: Arc::new(client), grpc, pages, expires_ms })
    }

    fn certified(
        &self,
        chain: Vec<CertificateDer<'static>>,
        cert: &Path,
        key: &Path,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, CertificateError> {
        // Without the parser's words: they may quote the key.
        let secret = PrivateKeyDer::from_pem_slice(&self.key).map_err(|_| {
            CertificateError::new(
                key,
                "holds no private key; give one in PEM, without a passphrase",
            )
        })?;
        CertifiedKey::from_der(chain, secret, provider).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                let reason = format!(
                    "is not the key of {}; give the two that were made together",
                    cert.display()
                );
                CertificateError::new(key, reason)
            }
            rustls::Error::InvalidCertificate(_) => unusable(cert)(error),
            error => unusable(key)(error),
        })
    }
}

struct NodeCertificate<'a> {
    path: &'a Path,
    info: &'a CertificateInfo,
    own: Arc<CertifiedKey>,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl NodeCertificate<'_> {
    fn server(
        self,
        node_names: &[String],
        address: Option<&str>,
    ) -> Result<ServerConfig, CertificateError> {
        let Self { path, info, own, roots, provider } = self;
        if !info.is_named(node_names) {
            let reason = format!(
                "is no node's certificate: it names {:?}, tls.node_names has {node_names:?}; make one \
                 with `quorate cert node`",
                info.names
            );
            return Err(CertificateError::new(path, reason));
        }
        let refused =
            |error| CertificateError::new(path, refusal(&error, info, address.unwrap_or_default()));
        let (leaf, rest, now) = (&own.cert[0], &own.cert[1..], UnixTime::now());
        // Whoever lacks a certificate is refused after the handshake, where words can be sent.
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let clients = clients.allow_unauthenticated().build().map_err(unusable(path))?;
        clients.verify_client_cert(leaf, rest, now).map_err(refused)?;
        if let Some(address) = address {
            let servers = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider));
            let servers = servers.build().map_err(unusable(path))?;
            let name = server_name(address).map_err(unusable(path))?;
            servers.verify_server_cert(leaf, rest, &name, &[], now).map_err(refused)?;
        }
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(unusable(path))?
            .with_client_cert_verifier(clients)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(server)
    }
}

fn refusal(error: &rustls::Error, info: &CertificateInfo, address: &str) -> String {
    use rustls::CertificateError::{
        BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer,
    };
    match error {
        rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }) => {
            format!(
                "lacks the host of the advertised address {address}: it is valid for {:?}; make one that \
             has it with `quorate cert node`",
                info.hosts
            )
        }
        rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            format!(
                "is signed by {:?}, which tls.ca does not hold; add that authority first",
                info.issuer
            )
        }
        error => format!("would be refused by other nodes: {error}"),
    }
}

fn expiry(chain: &[CertificateInfo], authorities: &Listed) -> u64 {
    let signed = |by: &&CertificateInfo| chain.iter().any(|one| one.issuer == by.subject);
    let issuers = authorities.iter().map(|(_, info)| info).filter(signed);
    let authority = issuers.map(|info| info.expires_ms).max();
    chain.iter().map(|info| info.expires_ms).chain(authority).min().unwrap_or(0)
}

/// What a certificate has to hold for `HOST:PORT`.
///
/// # Errors
/// No certificate can hold that host.
pub fn server_name(address: &str) -> std::io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|_| {
        std::io::Error::other(format!("{host:?} is neither a host name nor an IP address"))
    })
}

/// The certificates in a PEM file: one or more.
///
/// # Errors
/// It cannot be read, is damaged or holds none.
pub fn read_certificates(path: &Path) -> Result<Listed, CertificateError> {
    certificates(path, &read(path)?)
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Listed, CertificateError> {
    let parsed = CertificateDer::pem_slice_iter(pem).map(|der| {
        let der = der.ok()?;
        CertificateInfo::parse(&der).map(|info| (der, info))
    });
    match parsed.collect::<Option<Listed>>() {
        Some(all) if !all.is_empty() => Ok(all),
        Some(_) => Err(CertificateError::new(
            path,
            "holds no certificate; give one in PEM (BEGIN CERTIFICATE)",
        )),
        None => Err(CertificateError::new(path, "holds a damaged certificate; copy it again")),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CertificateError> {
    let failed = |error| CertificateError::new(path, format!("cannot be read: {error}"));
    let about = fs::metadata(path).map_err(failed)?;
    // A pipe could not be read again, and would block.
    if !about.is_file() || about.len() > MAX_FILE_BYTES {
        return Err(CertificateError::new(
            path,
            "is no regular file of at most 1 MiB; name a PEM file",
        ));
    }
    let bytes = fs::read(path).map_err(failed)?;
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

fn unusable<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> CertificateError {
    move |error| CertificateError::new(path, format!("cannot be used: {error}"))
}
