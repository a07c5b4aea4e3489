//! Signature checks between certificates, and the expiry of a certificate chain.
//!
//! rustls alone decides whether a chain is trusted. It ignores the expiry of the authorities in the
//! CA file, but OpenSSL and Go check it, so the expiry computed here includes them.

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::CertificateInfo;

/// A certificate as [`super::read_certificates`] returns it.
pub(super) type ParsedCertificate = (CertificateDer<'static>, CertificateInfo);

/// Maximum number of signatures checked for one chain; the limit of rustls.
const MAX_SIGNATURES: usize = 100;

/// Returns true if `issuer` issued `certificate`: the names match, and the signature verifies with
/// a supported algorithm. Both are DER.
pub fn is_signed_by(certificate: &[u8], issuer: &[u8]) -> bool {
    let (Ok((_, certificate)), Ok((_, issuer))) =
        (X509Certificate::from_der(certificate), X509Certificate::from_der(issuer))
    else {
        return false;
    };
    #[allow(deprecated, reason = "only its signature algorithms are used")]
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let key = &issuer.public_key().subject_public_key.data;
    let (signed, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value);
    certificate.issuer().as_raw() == issuer.subject().as_raw()
        && algorithms.all.iter().any(|it| it.verify_signature(key, signed, &signature.data).is_ok())
}

/// Returns when the leaf certificate, `chain[0]`, stops being verifiable, in milliseconds since the
/// Unix epoch: the earliest expiry on its longest-lived path to a root in `authorities`.
///
/// Certificates that are not on such a path are ignored. If there is no path, for example because
/// only the servers know a client's authority, the result is the earliest expiry in `chain`, or 0
/// if `chain` is empty.
pub fn chain_expiry(chain: &[ParsedCertificate], authorities: &[ParsedCertificate]) -> u64 {
    let Some((leaf, intermediates)) = chain.split_first() else { return 0 };
    let mut search = PathSearch {
        intermediates,
        authorities,
        path: Vec::new(),
        signature_checks_left: MAX_SIGNATURES,
    };
    let earliest = || chain.iter().map(|(_, info)| info.expires_ms).min();
    search.expiry(leaf, false).or_else(earliest).unwrap_or(0)
}

struct PathSearch<'a> {
    intermediates: &'a [ParsedCertificate],
    authorities: &'a [ParsedCertificate],
    /// The issuers on the current path, to detect the cycles that cross-signed authorities form.
    path: Vec<&'a ParsedCertificate>,
    signature_checks_left: usize,
}

impl<'a> PathSearch<'a> {
    /// Returns the expiry of the longest-lived path from `certificate` to an authority, if any.
    fn expiry(&mut self, certificate: &'a ParsedCertificate, is_trusted: bool) -> Option<u64> {
        let (der, info) = certificate;
        if is_trusted && info.subject == info.issuer {
            return Some(info.expires_ms);
        }
        // The issuer of a trusted intermediate is searched for only in the CA file.
        let untrusted = if is_trusted { &[] } else { self.intermediates };
        let trusted = self.authorities.iter().map(|issuer| (issuer, true));
        let mut latest = None;
        for (issuer, trusted) in trusted.chain(untrusted.iter().map(|issuer| (issuer, false))) {
            let is_visited = self.path.iter().any(|visited| std::ptr::eq(*visited, issuer));
            if issuer.1.subject != info.issuer || is_visited || self.signature_checks_left == 0 {
                continue;
            }
            self.signature_checks_left -= 1;
            if is_signed_by(der, &issuer.0) {
                self.path.push(issuer);
                latest = latest.max(self.expiry(issuer, trusted));
                self.path.pop();
            }
        }
        latest
            .or(is_trusted.then_some(u64::MAX))
            .map(|issuer_expiry| issuer_expiry.min(info.expires_ms))
    }
}
