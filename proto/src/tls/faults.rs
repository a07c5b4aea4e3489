//! Causes of a rejection that only the contents of the certificates show.

use rustls::CertificateError;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate, X509Version};
use x509_parser::public_key::PublicKey;

use super::chain::{ParsedCertificate, is_signed_by};
use super::diagnose::{DIGEST_ADVICE, KEY_ADVICE, missing_usage, rejection};

/// Size limits of RSA keys in the `ring` crate, in bits.
const RSA_MIN: usize = 2048;
const RSA_MAX_SIGNING: usize = 4096;
const RSA_MAX_VERIFYING: usize = 8192;

/// Explains why rustls cannot sign with the private key of `leaf`.
pub(super) fn unusable_key(leaf: &[u8]) -> String {
    match parse(leaf).and_then(|leaf| unsupported_key(&leaf, RSA_MAX_SIGNING)) {
        Some(kind) => format!("is {kind}, which is not supported; {KEY_ADVICE}"),
        None => {
            format!("is damaged, lacks its public part or is of an unsupported type; {KEY_ADVICE}")
        }
    }
}

/// Returns the reason, if any, why every server would reject `leaf` as a client certificate.
pub(super) fn leaf_fault(leaf: &[u8]) -> Option<String> {
    let leaf = parse(leaf)?;
    let usage = leaf.extended_key_usage().ok().flatten();
    if leaf.version() != X509Version::V3 {
        Some(
            "is an X.509 version 1 certificate, and version 3 is required; sign it again with \
             extensions (`openssl x509 -req -extfile FILE`)"
                .to_owned(),
        )
    } else if leaf.is_ca() {
        Some(
            "is an authority's certificate (CA:TRUE, the default of `openssl req -x509`); issue one \
             with basicConstraints=CA:FALSE"
                .to_owned(),
        )
    } else if usage.is_some_and(|usage| !usage.value.client_auth) {
        Some(missing_usage("client"))
    } else {
        let digest = unsupported_signature(&leaf)?;
        Some(format!("is signed with {digest}, which is not supported; {DIGEST_ADVICE}"))
    }
}

/// Explains why other nodes would reject a node's `chain`, which is not empty, at `address`.
pub(super) fn node_fault(
    error: &rustls::Error,
    chain: &[ParsedCertificate],
    authorities: &[ParsedCertificate],
    address: &str,
) -> String {
    let specific = match error {
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => Some(missing_host(&chain[0].1.hosts, address)),
        rustls::Error::InvalidCertificate(_) => path_fault(chain, authorities),
        _ => None,
    };
    specific.unwrap_or_else(|| format!("would be refused by other nodes: it {}", rejection(error)))
}

/// Follows the issuers of the leaf, and describes the first one that breaks the chain.
fn path_fault(chain: &[ParsedCertificate], authorities: &[ParsedCertificate]) -> Option<String> {
    let mut current = &chain[0];
    for _ in chain {
        let (der, info) = current;
        let name = &info.issuer;
        let has_issuer_name = |issuer: &&ParsedCertificate| issuer.1.subject == *name;
        let is_signer = |issuer: &&ParsedCertificate| is_signed_by(der, &issuer.0);
        if authorities.iter().filter(has_issuer_name).any(|issuer| is_signer(&issuer)) {
            return None;
        }
        let issuers_in_chain =
            || chain[1..].iter().filter(has_issuer_name).filter(|issuer| issuer.0 != *der);
        let Some(issuer) = issuers_in_chain().find(is_signer) else {
            let Some(same_name) =
                authorities.iter().find(has_issuer_name).or(issuers_in_chain().next())
            else {
                return Some(format!(
                    "is signed by {name:?}, which tls.ca does not hold; add that authority first, or \
                     append it to this file if it is an intermediate"
                ));
            };
            return Some(match unsupported_key(&parse(&same_name.0)?, RSA_MAX_VERIFYING) {
                Some(kind) => {
                    format!(
                        "is signed by {name:?} with {kind}, which is not supported; {KEY_ADVICE}"
                    )
                }
                None => match unsupported_signature(&parse(der)?) {
                    Some(digest) => format!(
                        "has the intermediate {:?}, signed with {digest}, which is not supported; \
                         {DIGEST_ADVICE}",
                        info.subject
                    ),
                    None => format!(
                        "is signed by an authority {name:?} that tls.ca does not hold: the one of that \
                         name has a different key, or the signature algorithm is not supported"
                    ),
                },
            });
        };
        let parsed = parse(&issuer.0)?;
        let end = parsed.validity().not_after;
        if issuer.1.subject != issuer.1.issuer && end < ASN1Time::now() {
            return Some(format!(
                "has the intermediate {name:?}, which expired on {end}; renew it"
            ));
        }
        if issuer.1.subject != issuer.1.issuer && !parsed.is_ca() {
            return Some(format!(
                "has the intermediate {name:?}, which is not an authority; issue that with \
                 basicConstraints=CA:TRUE"
            ));
        }
        current = issuer;
    }
    None
}

fn missing_host(hosts: &[String], address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let cause = if hosts.is_empty() {
        "it has no subject alternative name (subjectAltName), and the common name does not count"
            .to_owned()
    } else if hosts.iter().any(|listed| listed == host) {
        "its subjectAltName lists that IP address as DNS: instead of IP:".to_owned()
    } else {
        format!("it is valid for {hosts:?}")
    };
    format!(
        "lacks the host of the advertised address {address}: {cause}; make one that has it with \
         `quorate cert node`"
    )
}

/// Names the type of the certificate's public key if ring does not support it.
fn unsupported_key(certificate: &X509Certificate<'_>, max_rsa_bits: usize) -> Option<String> {
    let key = certificate.public_key();
    let kind = match key.algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.1" => {
            let Ok(PublicKey::RSA(rsa)) = key.parsed() else { return None };
            let bits = rsa.modulus.iter().skip_while(|byte| **byte == 0).count() * 8;
            let is_supported = (RSA_MIN..=max_rsa_bits).contains(&bits);
            return (!is_supported).then(|| format!("an RSA key of {bits} bits"));
        }
        "1.2.840.10045.2.1" => {
            // `as_oid` does not check the tag.
            let curve_parameter =
                key.algorithm.parameters.as_ref().filter(|curve| curve.tag() == Tag::Oid);
            let curve = curve_parameter.and_then(|curve| curve.as_oid().ok());
            match curve.map(|curve| curve.to_id_string()).as_deref() {
                Some("1.2.840.10045.3.1.7" | "1.3.132.0.34") => {
                    if key.subject_public_key.data.first() == Some(&4) {
                        return None;
                    }
                    "an ECDSA key with a compressed point"
                }
                Some("1.3.132.0.35") => "an ECDSA P-521 key",
                Some("1.3.132.0.33") => "an ECDSA P-224 key",
                Some("1.3.132.0.10") => "an ECDSA secp256k1 key",
                Some(curve) => return Some(format!("an ECDSA key on the curve {curve}")),
                None => "an ECDSA key with explicit curve parameters instead of a named curve",
            }
        }
        "1.3.101.112" => return None,
        "1.3.101.113" => "an Ed448 key",
        "1.2.840.113549.1.1.10" => "an RSA-PSS key",
        "1.2.840.10040.4.1" => "a DSA key",
        other => return Some(format!("a key of the type {other}")),
    };
    Some(kind.to_owned())
}

/// Names the algorithm that signed the certificate if it is a common one that ring does not
/// support.
fn unsupported_signature(certificate: &X509Certificate<'_>) -> Option<&'static str> {
    Some(match certificate.signature_algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.4" => "MD5",
        "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" => "SHA-1",
        "1.2.840.113549.1.1.14" | "1.2.840.10045.4.3.1" => "SHA-224",
        "1.2.840.10045.4.3.4" => "ECDSA and SHA-512 (the default of a P-521 authority)",
        "1.3.101.113" => "Ed448",
        _ => return None,
    })
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}
