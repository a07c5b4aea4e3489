//! Tests that a client without an X.509 parser accepts and refuses the usual files.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use rustls::SignatureScheme;

use super::*;

/// Returns the files of a client whose certificate a new authority has signed.
fn issue(change: impl FnOnce(&mut CertificateParams)) -> PemTexts {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, "authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = params.self_signed(&key).unwrap().pem().into();
    let issuer = Issuer::new(params, key);
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.not_after = date_time_ymd(2100, 1, 1);
    change(&mut params);
    let cert = params.signed_by(&key, &issuer).unwrap().pem().into();
    PemTexts { ca, cert, key: key.serialize_pem().into() }
}

fn load(texts: &PemTexts) -> Result<TlsConfigs, CertificateError> {
    texts.load_opaque(&TlsFiles::new("ca.crt").with_identity("shop.crt", "shop.key"))
}

#[test]
fn the_leaf_is_presented_first_even_if_only_servers_know_its_authority() {
    let texts = issue(|_| {});
    let leaf = certificates(Path::new(""), &texts.cert, Some).unwrap().remove(0);
    let cert = [&texts.ca[..], &texts.cert].concat();
    for ca in [texts.ca, issue(|_| {}).ca] {
        let configs = load(&PemTexts { ca, cert: cert.clone(), key: texts.key.clone() }).unwrap();
        assert_eq!(configs.expires_ms, 4_102_444_800_000);
        let resolver = &configs.client.client_auth_cert_resolver;
        let presented = resolver.resolve(&[], &[SignatureScheme::ECDSA_NISTP256_SHA256]).unwrap();
        assert_eq!((&presented.cert[0], presented.cert.len()), (&leaf, 2));
    }
}

#[test]
fn unusable_files_are_refused_with_their_cause() {
    let server_only = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let damaged = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n".to_vec();
    for (texts, expected) in [
        (issue(|it| it.not_after = date_time_ymd(2001, 1, 1)), "shop.crt has expired"),
        (issue(|it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), "CA:TRUE"),
        (issue(|it| it.extended_key_usages = server_only), "does not allow client authentication"),
        (PemTexts { key: issue(|_| {}).key, ..issue(|_| {}) }, "shop.key is not the key of"),
        (PemTexts { key: Vec::new(), ..issue(|_| {}) }, "shop.key holds no private key"),
        (PemTexts { cert: Vec::new(), ..issue(|_| {}) }, "shop.crt holds no certificate"),
        (PemTexts { cert: damaged.clone(), ..issue(|_| {}) }, "shop.crt is malformed"),
        (PemTexts { ca: damaged, ..issue(|_| {}) }, "ca.crt cannot be used"),
    ] {
        let message = load(&texts).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}
