//! Loads a client's certificate without an X.509 parser. rustls's verifier finds the faults for
//! which every server would reject it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::CertificateError::{
    ExpiredContext, InvalidPurpose, InvalidPurposeContext, Other,
    UnsupportedSignatureAlgorithmContext, UnsupportedSignatureAlgorithmForPublicKeyContext,
};
use rustls::Error::{InconsistentKeys, InvalidCertificate};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::{
    PemTexts, TlsConfigs, anonymous_client, certificates, expired, key_mismatch, provider, unusable,
};
use crate::tls::{CertificateError, TlsFiles, diagnose};

/// A time after the year 9999, at which every certificate has expired.
const END_OF_TIME: Duration = Duration::from_secs(1 << 38);

impl PemTexts {
    /// Builds the configuration of a client. Fails for a node, which has `node_names`.
    #[cfg(not(feature = "x509"))]
    pub(in crate::tls) fn load(
        &self,
        files: &TlsFiles,
        node_names: &[String],
        _address: Option<&str>,
    ) -> Result<TlsConfigs, CertificateError> {
        if !node_names.is_empty() {
            let reason = "cannot be used by a node without the feature x509 of quorate-proto";
            return Err(CertificateError::new(&files.ca, reason));
        }
        self.load_opaque(files)
    }

    fn load_opaque(&self, files: &TlsFiles) -> Result<TlsConfigs, CertificateError> {
        let provider = provider();
        let authorities = certificates(&files.ca, &self.ca, Some)?;
        let (roots, mut client) = anonymous_client(&files.ca, authorities, &provider)?;
        let mut expires_ms = 0;
        if let Some((cert, key)) = &files.identity {
            let certified_key = self.pair_key(cert, key, &provider)?;
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
            let verifier = verifier.map_err(unusable(cert))?;
            expires_ms = check_leaf(cert, &certified_key.cert[0], &*verifier)?;
            client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified_key));
        }
        Ok(TlsConfigs { client: Arc::new(client), grpc: None, pages: None, expires_ms })
    }

    /// Pairs the key with the chain, in which it moves the key's certificate to the front.
    fn pair_key(
        &self,
        cert: &Path,
        key: &Path,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, CertificateError> {
        let mut chain = certificates(cert, &self.cert, Some)?;
        let secret = provider.key_provider.load_private_key(self.private_key(key)?);
        let secret = secret.map_err(|_| CertificateError::new(key, diagnose::unknown_key()))?;
        let mut failure = key_mismatch(cert, key);
        for leaf in 0..chain.len() {
            match CertifiedKey::new(vec![chain[leaf].clone()], Arc::clone(&secret)).keys_match() {
                Ok(()) => {
                    chain[..=leaf].rotate_right(1);
                    return Ok(CertifiedKey::new(chain, secret));
                }
                Err(InconsistentKeys(_)) => {}
                Err(error) => failure = CertificateError::new(cert, diagnose::rejection(&error)),
            }
        }
        Err(failure)
    }
}

/// Checks what does not depend on the issuer, which only the servers may know. Returns the expiry
/// in milliseconds since the Unix epoch.
fn check_leaf(
    path: &Path,
    leaf: &CertificateDer<'_>,
    verifier: &dyn ClientCertVerifier,
) -> Result<u64, CertificateError> {
    let fault_at = |time| verifier.verify_client_cert(leaf, &[], time).err();
    let rejected = |error| CertificateError::new(path, diagnose::rejection(&error));
    // rustls reveals the expiry only in this error.
    let expiry = match fault_at(UnixTime::since_unix_epoch(END_OF_TIME)) {
        Some(InvalidCertificate(ExpiredContext { not_after, .. })) => not_after,
        fault => return fault.map_or(Ok(u64::MAX), |error| Err(rejected(error))),
    };
    if expiry < UnixTime::now() {
        return Err(expired(path));
    }
    match fault_at(expiry) {
        Some(
            error @ InvalidCertificate(
                InvalidPurpose
                | InvalidPurposeContext { .. }
                | UnsupportedSignatureAlgorithmContext { .. }
                | UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ),
        ) => Err(rejected(error)),
        // rustls has no variant for this error of webpki.
        Some(InvalidCertificate(Other(other))) if other.to_string() == "CaUsedAsEndEntity" => {
            Err(rejected(InvalidCertificate(Other(other))))
        }
        Some(_) | None => Ok(expiry.as_secs() * 1_000),
    }
}

#[cfg(test)]
#[path = "opaque_tests.rs"]
mod tests;
