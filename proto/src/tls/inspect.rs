//! Parsing of X.509 certificates. Verification is left to rustls.

use std::net::IpAddr;

use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

/// The unverified contents of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The names that roles can be granted to: the common name, then alternative names (DNS, URI,
    /// e-mail).
    pub names: Vec<String>,
    /// The host names and IP addresses for which the certificate is valid.
    pub hosts: Vec<String>,
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The subject's public key, as encoded in the certificate.
    pub public_key: Vec<u8>,
    /// The expiry, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
}

impl CertificateInfo {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let common = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        let mut names: Vec<String> = common.map(str::to_owned).collect();
        let mut hosts = Vec::new();
        let alternative = certificate.subject_alternative_name().ok()?;
        for name in alternative.iter().flat_map(|extension| &extension.value.general_names) {
            match *name {
                GeneralName::DNSName(name) => {
                    names.push(name.to_owned());
                    hosts.push(name.to_owned());
                }
                GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
                    names.push(name.to_owned())
                }
                GeneralName::IPAddress(bytes) => hosts.extend(ip(bytes).map(|ip| ip.to_string())),
                _ => {}
            }
        }
        let expires = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
        Some(Self {
            names,
            hosts,
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            public_key: certificate.public_key().subject_public_key.data.to_vec(),
            expires_ms: expires.saturating_mul(1_000),
        })
    }

    /// Returns true if the certificate has any of these names.
    pub fn is_named(&self, names: &[String]) -> bool {
        self.names.iter().any(|name| names.contains(name))
    }
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    let v6 = |_| <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(v6).ok()
}
