//! Plain-language causes for rejected certificates and keys.
//!
//! rustls reports most faults as the name of an enum variant or as a list of DER bytes. The
//! functions here inspect the files again to report the cause and the remedy. They only explain a
//! rejection, and never override it.

use std::time::{Duration, UNIX_EPOCH};

use rustls::CertificateError;
use rustls::pki_types::UnixTime;

/// Marks the rejection of a certificate that lacks the dialed host.
const HOST_MISMATCH: &str = "is not valid for the host";
/// rustls's words before the name of an alert from the peer.
const FATAL_ALERT: &str = "received fatal alert";

pub(super) const KEY_ADVICE: &str =
    "use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";
pub(super) const DIGEST_ADVICE: &str = "sign with SHA-256 or SHA-384";

/// Explains why a file that should hold a certificate has none.
pub(super) fn missing_certificate(file: &[u8]) -> &'static str {
    if contains(file, "CERTIFICATE REQUEST-----") {
        "holds no certificate but a signing request (CSR); have the authority sign it"
    } else if contains(file, "BEGIN TRUSTED CERTIFICATE") {
        "holds no certificate in plain PEM but a TRUSTED CERTIFICATE; convert it with `openssl x509`"
    } else if contains(file, "BEGIN PKCS7") {
        "holds no certificate but a PKCS #7 bundle; convert it with `openssl pkcs7 -print_certs`"
    } else if contains(file, "PRIVATE KEY-----") {
        "holds no certificate but a private key; give one in PEM (BEGIN CERTIFICATE)"
    } else if is_der(file) {
        "holds no certificate in PEM but binary data (DER or PKCS #12); convert it with `openssl x509 \
         -inform der` or `openssl pkcs12 -nokeys`"
    } else {
        "holds no certificate; give one in PEM (BEGIN CERTIFICATE)"
    }
}

/// Explains why a file that should hold a private key has none. Never quotes the file.
pub(super) fn missing_key(file: &[u8]) -> &'static str {
    if contains(file, "BEGIN ENCRYPTED PRIVATE KEY") || contains(file, "Proc-Type: 4,ENCRYPTED") {
        "is encrypted with a passphrase, which is not supported; decrypt it with `openssl pkey -in OLD \
         -out NEW`"
    } else if is_der(file) {
        "holds no private key in PEM but binary data (DER or PKCS #12); convert it with `openssl pkey \
         -inform der` or `openssl pkcs12 -nocerts -nodes`"
    } else {
        "holds no private key; give one in PEM (PKCS #8, PKCS #1 or SEC 1), without a passphrase"
    }
}

pub(super) fn missing_usage(side: &str) -> String {
    format!(
        "does not allow {side} authentication; add {side}Auth to its extended key usage \
         (extendedKeyUsage; in cfssl, \"{side} auth\")"
    )
}

/// Describes why rustls rejected a certificate, as a phrase that follows "the certificate".
pub fn rejection(error: &rustls::Error) -> String {
    let rustls::Error::InvalidCertificate(error) = error else {
        return format!("cannot be used: {error}");
    };
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is signed by an unknown authority".to_owned()
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired on {} (or an intermediate did); renew it", date(*not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the clocks", date(*not_before))
        }
        CertificateError::Expired => "has expired; renew it".to_owned(),
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "{HOST_MISMATCH} {}: its subject alternative names are [{}]",
            expected.to_str(),
            presented.join(", ")
        ),
        CertificateError::InvalidPurposeContext { required, .. } => {
            let is_server = *required == rustls::ExtendedKeyPurpose::ServerAuth;
            missing_usage(if is_server { "server" } else { "client" })
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => format!(
            "is signed with an unsupported algorithm, such as SHA-1, P-521 or ECDSA with SHA-512; {DIGEST_ADVICE}"
        ),
        CertificateError::BadEncoding => "is malformed".to_owned(),
        // rustls exports no type for these errors of webpki.
        CertificateError::Other(other) => match other.to_string().as_str() {
            "CaUsedAsEndEntity" => {
                "is an authority's certificate (CA:TRUE); issue one with CA:FALSE".to_owned()
            }
            "EndEntityUsedAsCa" => "has an intermediate that lacks CA:TRUE".to_owned(),
            "UnsupportedCertVersion" => {
                "is not X.509 version 3 (or an intermediate is not)".to_owned()
            }
            "UnsupportedCriticalExtension" => "has an unsupported critical extension".to_owned(),
            "PathLenConstraintViolated" => {
                "has more intermediates than the path length (pathlen) of one of them allows"
                    .to_owned()
            }
            "NameConstraintViolation" => {
                "has a name that the name constraints of its authority forbid".to_owned()
            }
            other => format!("is invalid: {other}"),
        },
        other => format!("is invalid: {other}"),
    }
}

/// Returns true if an error text includes the [`rejection`] of a certificate for another host.
pub fn is_host_mismatch(text: &str) -> bool {
    text.contains(HOST_MISMATCH)
}

/// Returns true if an error text reports a TLS alert from the peer.
pub(super) fn is_alert(text: &str) -> bool {
    text.contains(FATAL_ALERT)
}

/// Explains the TLS alert in an error text, if it concerns the certificate that we presented.
pub(super) fn explain_alert(text: &str) -> Option<&'static str> {
    let rest = text.split_once(FATAL_ALERT)?.1.strip_prefix(": ")?;
    Some(match rest.split(|c: char| !c.is_ascii_alphabetic()).next()? {
        "UnknownCA" => {
            "the server does not trust the authority of this client's certificate, or an intermediate \
             is missing from the certificate file"
        }
        "DecryptError" => {
            "the server cannot verify the signature on this client's certificate: the server's \
             authority with the issuer's name has a different key, or an unsupported algorithm"
        }
        "CertificateExpired" => {
            "by the server's clock, this client's certificate or an intermediate has expired or is \
             not valid yet"
        }
        "BadCertificate" | "UnsupportedCertificate" | "CertificateUnknown" => {
            "the server rejects this client's certificate or an intermediate; its log has the cause"
        }
        _ => return None,
    })
}

fn date(time: UnixTime) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs())).to_string()
}

fn contains(file: &[u8], text: &str) -> bool {
    file.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Returns whether the file starts like an ASN.1 sequence and is not text.
fn is_der(file: &[u8]) -> bool {
    file.first() == Some(&0x30) && str::from_utf8(file).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_mismatch_is_recognised_in_its_rejection() {
        let expected = "other.example".try_into().expect("the name is valid");
        let mismatch = CertificateError::NotValidForNameContext { expected, presented: Vec::new() };
        assert!(is_host_mismatch(&rejection(&mismatch.into())));
        assert!(!is_host_mismatch(&rejection(&CertificateError::Expired.into())));
    }

    #[test]
    fn an_alert_is_recognised_in_the_text_of_rustls() {
        let text = rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA).to_string();
        assert!(is_alert(&text) && explain_alert(&text).is_some(), "{text}");
        assert!(!is_alert(&rustls::Error::DecryptError.to_string()));
    }
}
