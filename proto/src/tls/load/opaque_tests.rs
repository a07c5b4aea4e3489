//! Tests that a client without an X.509 parser accepts and refuses the usual files.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    SanType, date_time_ymd,
};
use rustls::{ClientConnection, Connection, ServerConfig, ServerConnection, SignatureScheme};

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

#[test]
fn a_server_accepts_the_certificate() {
    let texts = issue(|it| {
        it.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        it.subject_alt_names.push(SanType::DnsName("store".try_into().unwrap()));
    });
    let (path, provider) = (Path::new(""), provider());
    let authorities = certificates(path, &texts.ca, Some).unwrap();
    let (roots, _) = anonymous_client(path, authorities, &provider).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
    let chain = certificates(path, &texts.cert, Some).unwrap();
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(chain.clone(), texts.private_key(path).unwrap())
        .unwrap();
    let client = ClientConnection::new(load(&texts).unwrap().client, "store".try_into().unwrap());
    let server = ServerConnection::new(Arc::new(server));
    let (mut from, mut to) = (Connection::from(client.unwrap()), Connection::from(server.unwrap()));
    // TLS 1.3 has three flights.
    for _ in 0..3 {
        let mut flight = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut flight).unwrap();
        }
        let mut unread = &flight[..];
        while !unread.is_empty() {
            to.read_tls(&mut unread).unwrap();
            to.process_new_packets().unwrap();
        }
        (from, to) = (to, from);
    }
    assert!(matches!(from, Connection::Server(_)) && !from.is_handshaking());
    assert_eq!(from.peer_certificates(), Some(&chain[..]));
}
