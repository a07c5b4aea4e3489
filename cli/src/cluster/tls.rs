//! The certificates that a command shows, and those of a local cluster.

use std::path::{Path, PathBuf};

use quorate_client::{CertificateError, Dialer, TlsFiles};

use super::description::ClusterDescription;
use crate::cert::{self, CertificateFolder, CertificateHolder};
use crate::exit::{CliFailure, CliResult};

/// In the data folder.
pub(super) const FOLDER: &str = "certs";
/// The files of all its processes.
const NODE: &str = "node";
/// Who commands are unless they say otherwise.
const ADMIN: &str = "admin";

// (A doc comment would become the help of commands.)
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct TlsArgs {
    /// Connect with TLS, and trust these authorities. Default: that of `quorate up --tls`.
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// The certificate to show.
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Its private key.
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl TlsArgs {
    /// What is not given is taken from the `local` cluster's certificates.
    ///
    /// # Errors
    /// A file is missing, or cannot be used.
    pub(crate) fn dialer(&self, local: Option<&Path>) -> CliResult<Dialer> {
        let local = local.map(CertificateFolder);
        let ca = self.tls_ca.clone().or(local.map(|it| it.cert(cert::AUTHORITY)));
        let given = self.tls_cert.clone().zip(self.tls_key.clone());
        Ok(match (ca, given.or(local.map(|it| (it.cert(ADMIN), it.key(ADMIN))))) {
            (None, None) => Dialer::default(),
            (None, Some(_)) => {
                return Err(CliFailure::error(
                    "--tls-cert needs --tls-ca: name the cluster's ca.crt",
                ));
            }
            (Some(ca), None) => Dialer::tls(TlsFiles::new(ca))?,
            (Some(ca), Some((cert, key))) => {
                Dialer::tls(TlsFiles::new(ca).with_identity(cert, key))?
            }
        })
    }
}

impl From<CertificateError> for CliFailure {
    fn from(error: CertificateError) -> Self {
        Self::error(error.to_string())
    }
}

/// Makes the certificates that a local cluster lacks, and renews those that expire soon.
///
/// # Errors
/// TLS is `wanted` of one that runs without; the folder cannot be written.
pub(super) fn prepare(cluster: &mut ClusterDescription, folder: &Path, wanted: bool) -> CliResult {
    if wanted && cluster.certificates().is_none() {
        if cluster.members.iter().any(|member| member.running().is_some()) {
            return Err(CliFailure::error(
                "this cluster runs without TLS: end it with `quorate down` first",
            ));
        }
        cluster.use_tls(folder);
    }
    let Some(certs) = cluster.certificates().map(CertificateFolder) else { return Ok(()) };
    if !certs.cert(cert::AUTHORITY).exists() {
        certs.add_authority(cert::AUTHORITY_DAYS)?;
    }
    let hosts = ["127.0.0.1", "::1", "localhost"].map(str::to_owned);
    for (name, holder) in
        [(NODE, CertificateHolder::Node(&hosts)), (ADMIN, CertificateHolder::Client)]
    {
        if certs.is_due(name)? {
            certs.issue(name, holder, cert::DAYS)?;
        }
    }
    Ok(())
}

/// What each of its processes is started with.
pub(super) fn node_flags(folder: &Path) -> [String; 3] {
    let certs = CertificateFolder(folder);
    [
        ("--tls-ca", certs.cert(cert::AUTHORITY)),
        ("--tls-cert", certs.cert(NODE)),
        ("--tls-key", certs.key(NODE)),
    ]
    .map(|(flag, file)| format!("{flag}={}", file.display()))
}

/// A line for `quorate up`.
pub(super) fn summary(cluster: &ClusterDescription, data: &str) -> String {
    let line =
        |_| format!("TLS     {data}/{FOLDER} (for clients: ca.crt, {ADMIN}.crt, {ADMIN}.key)\n");
    cluster.certificates().map(line).unwrap_or_default()
}
