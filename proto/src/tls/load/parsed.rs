//! Loads certificates and checks their contents. A node (store or placement member) verifies its own
//! certificate as its peers will, so that a bad one fails at load time with a clear message instead
//! of in their handshakes.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};

use super::{
    H2, HTTP1, PemTexts, TlsConfigs, anonymous_client, certificates, expired, key_mismatch,
    provider, read, server_name, unusable,
};
use crate::tls::chain::{ParsedCertificate, chain_expiry};
use crate::tls::{CertificateError, CertificateInfo, TlsFiles, diagnose, faults};

type CertificateList = Vec<ParsedCertificate>;

impl PemTexts {
    /// Builds the configurations. If `node_names` is not empty, they are for a node advertised at
    /// `address`.
    pub(in crate::tls) fn load(
        &self,
        files: &TlsFiles,
        node_names: &[String],
        address: Option<&str>,
    ) -> Result<TlsConfigs, CertificateError> {
        let provider = provider();
        let authorities = certificates(&files.ca, &self.ca, parse)?;
        let trusted = authorities.iter().map(|(der, _)| der.clone());
        let (roots, mut client) = anonymous_client(&files.ca, trusted, &provider)?;
        let (mut server, mut expires_ms) = (None, 0);
        if let Some((cert, key)) = &files.identity {
            let mut chain = certificates(cert, &self.cert, parse)?;
            let certified_key = Arc::new(self.certified_key(&mut chain, cert, key, &provider)?);
            expires_ms = chain_expiry(&chain, &authorities);
            if chain[0].1.expires_ms / 1_000 < UnixTime::now().as_secs() {
                return Err(expired(cert));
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
        let secret = self.private_key(key)?;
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
            Err(rustls::Error::InconsistentKeys(_)) => Err(key_mismatch(cert, key)),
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

/// Reads the certificates in a PEM file.
///
/// # Errors
/// Fails if the file is unreadable, is damaged or contains no certificate.
pub fn read_certificates(path: &Path) -> Result<CertificateList, CertificateError> {
    certificates(path, &read(path)?, parse)
}

fn parse(der: CertificateDer<'static>) -> Option<ParsedCertificate> {
    CertificateInfo::parse(&der).map(|info| (der, info))
}
