//! A directory of certificates and keys.
//!
//! Keys are ECDSA P-256, which every TiKV client supports, and are only ever readable by their
//! owner. Files are replaced atomically, because running nodes reload them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_engine::{create_dir_durably, write_durably_with_mode};
use quorate_proto::tls::{CertificateInfo, NODE_NAME, chain_expiry, read_certificates};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustix::fs::{FlockOperation, flock};
use rustls::pki_types::CertificateDer;

use super::{RENEW_DAYS, days_left, now_ms};
use crate::exit::{CliFailure, CliResult};

/// Base name of the certificate authority's files.
pub const AUTHORITY: &str = "ca";
const DAY: Duration = Duration::from_secs(86_400);
const KEY_FILE_MODE: u32 = 0o600;
const CERT_FILE_MODE: u32 = 0o644;

/// The kind of holder that a certificate is issued to.
#[derive(Clone, Copy)]
pub(crate) enum CertificateHolder<'a> {
    /// A node, which is both a server at these hosts and a client.
    Node(&'a [String]),
    /// A client only.
    Client,
}

/// A directory that holds `NAME.crt` and `NAME.key` files.
#[derive(Clone, Copy)]
pub struct CertificateDir<'a>(pub &'a Path);

impl CertificateDir<'_> {
    /// Waits for other commands on this directory, and excludes them until the result is dropped.
    /// Returns `None` if the directory is missing or cannot be locked.
    pub(super) fn lock(self, create: bool) -> Option<File> {
        if create {
            fs::create_dir_all(self.0).ok()?;
        }
        let dir = File::open(self.0).ok()?;
        flock(&dir, FlockOperation::LockExclusive).is_ok().then_some(dir)
    }

    /// Returns the path of the certificate called `name`.
    pub fn cert_path(self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.crt"))
    }

    /// Returns the path of the key of the certificate called `name`.
    pub fn key(self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.key"))
    }

    pub(super) fn info(self, name: &str) -> CliResult<CertificateInfo> {
        Ok(read_certificates(&self.cert_path(name))?.swap_remove(0).1)
    }

    /// Returns when the certificate or an authority above it expires, whichever is first.
    pub(super) fn expiry(self, name: &str) -> CliResult<u64> {
        let authorities = read_certificates(&self.cert_path(AUTHORITY))?;
        Ok(chain_expiry(&read_certificates(&self.cert_path(name))?, &authorities))
    }

    /// Returns whether the certificate is missing or due for renewal.
    pub(crate) fn needs_renewal(self, name: &str) -> CliResult<bool> {
        Ok(!self.cert_path(name).exists()
            || days_left(self.info(name)?.expires_ms, now_ms()) < RENEW_DAYS)
    }

    /// Creates a new authority and prepends it to any existing ones in `ca.crt`.
    pub(crate) fn add_authority(self, days: u32) -> CliResult {
        let path = self.cert_path(AUTHORITY);
        let mut params = params(&format!("Quorate CA {:08x}", rand::random::<u32>()), &[], days)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages.extend([KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign]);
        if !path.exists() {
            return self.write(
                &path,
                &params.self_signed(&self.load_or_create_key(AUTHORITY)?)?.pem(),
                CERT_FILE_MODE,
            );
        }
        let key = KeyPair::generate()?;
        let mut all = params.self_signed(&key)?.pem();
        all.extend(read_certificates(&path)?.iter().map(|(der, _)| pem(der)));
        // Write the certificates first, so that the key on disk always matches one of them.
        self.write(&path, &all, CERT_FILE_MODE)?;
        self.write(&self.key(AUTHORITY), &key.serialize_pem(), KEY_FILE_MODE)
    }

    /// Writes certificates to a file in this directory.
    pub(super) fn write_certificates<'d>(
        self,
        path: &Path,
        certificates: impl IntoIterator<Item = &'d CertificateDer<'static>>,
    ) -> CliResult {
        self.write(
            path,
            &certificates.into_iter().map(|der| pem(der)).collect::<String>(),
            CERT_FILE_MODE,
        )
    }

    /// Issues a certificate, reusing the existing key of that name if there is one.
    pub(crate) fn issue(self, name: &str, holder: CertificateHolder<'_>, days: u32) -> CliResult {
        let (authority, signing_key) = self.authority()?;
        let mut params = match holder {
            CertificateHolder::Node(hosts) => {
                let mut params = params(NODE_NAME, hosts, days)?;
                params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
                params
            }
            CertificateHolder::Client => params(name, &[], days)?,
        };
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        let issuer = issuer(&authority, signing_key).ok_or_else(|| {
            CliFailure::error(format!(
                "cannot sign in the name of the authority in {}, which another tool made; sign with \
                 that tool, or run `quorate cert ca` with another --dir",
                self.cert_path(AUTHORITY).display()
            ))
        })?;
        self.write(
            &self.cert_path(name),
            &params.signed_by(&self.load_or_create_key(name)?, &issuer)?.pem(),
            CERT_FILE_MODE,
        )
    }

    /// Returns the certificate and key of the authority that signs new certificates.
    pub(super) fn authority(self) -> CliResult<(CertificateDer<'static>, KeyPair)> {
        let path = self.key(AUTHORITY);
        let key_error = |message| CliFailure::error(format!("{} {message}", path.display()));
        if !path.exists() {
            return Err(key_error(
                "does not exist; run `quorate cert ca`, or pass its directory with --dir",
            ));
        }
        let key = self.load_or_create_key(AUTHORITY)?;
        let mut all = read_certificates(&self.cert_path(AUTHORITY))?.into_iter();
        match all.find(|(_, info)| info.public_key == key.public_key_raw()) {
            Some((der, info)) if info.expires_ms > now_ms() => Ok((der, key)),
            Some(_) => {
                Err(key_error("belongs to an expired authority; run `quorate cert ca --rotate`"))
            }
            None => Err(key_error(
                "belongs to no authority in ca.crt; restore both files from the same backup",
            )),
        }
    }

    /// Loads the key with this name, generating it if it does not exist.
    fn load_or_create_key(self, name: &str) -> CliResult<KeyPair> {
        let path = self.key(name);
        match fs::read_to_string(&path) {
            Ok(text) => KeyPair::from_pem(&text).map_err(|_| {
                CliFailure::error(format!(
                    "{} is not an unencrypted PKCS #8 key of a supported type; convert it with `openssl \
                     pkcs8 -topk8 -nocrypt`, or restore it",
                    path.display()
                ))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = KeyPair::generate()?;
                self.write(&path, &key.serialize_pem(), KEY_FILE_MODE).map(|()| key)
            }
            Err(error) => {
                Err(CliFailure::error(format!("cannot read {}: {error}", path.display())))
            }
        }
    }

    fn write(self, path: &Path, text: &str, mode: u32) -> CliResult {
        create_dir_durably(self.0)
            .and_then(|()| write_durably_with_mode(path, text.as_bytes(), mode))
            .map_err(|error| CliFailure::error(format!("cannot write {}: {error}", path.display())))
    }
}

/// Returns an issuer for an authority, or `None` if its certificates would not name that authority.
///
/// rcgen keeps one value of each attribute of a name, so it would shorten `DC=com, DC=example`.
fn issuer(authority: &CertificateDer<'_>, key: KeyPair) -> Option<Issuer<'static, KeyPair>> {
    let issuer = Issuer::from_ca_cert_der(authority, key).ok()?;
    let trial = CertificateParams::default().signed_by(issuer.key(), &issuer).ok()?;
    let written_name = CertificateInfo::parse(trial.der())?.issuer;
    (written_name == CertificateInfo::parse(authority)?.subject).then_some(issuer)
}

fn params(name: &str, hosts: &[String], days: u32) -> CliResult<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // The default serial number is derived from the key, so a renewal would reuse it.
    params.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());
    // Backdate to tolerate clock skew.
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = (SystemTime::now() + DAY * days).into();
    params.key_usages.push(KeyUsagePurpose::DigitalSignature);
    Ok(params)
}

fn pem(der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

impl From<rcgen::Error> for CliFailure {
    fn from(error: rcgen::Error) -> Self {
        Self::error(format!("cannot create the certificate: {error}"))
    }
}
