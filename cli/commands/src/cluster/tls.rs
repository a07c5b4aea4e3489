//! TLS flags of client commands, and the certificates of a local cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Once;

use quorate_client::{CertificateError, Dialer, TlsFiles};
use quorate_placement::PlacementConfig;
use quorate_server::security::{TlsConfig, TlsMode};
use quorate_store::StoreConfig;

use super::config::RoleSettings;
use super::description::ClusterDescription;
use super::probe;
use crate::cert::{self, CertificateDir, CertificateHolder};
use crate::exit::{CliFailure, CliResult};
use crate::output;
use crate::settings::Layers;

/// The certificate directory within the data directory.
pub(super) const CERTS_DIR: &str = "certs";
/// Name of the certificate that all processes of the cluster share.
const NODE: &str = "node";
/// Name of the client certificate that commands use by default.
const ADMIN: &str = "admin";

// TLS flags of client commands. (A doc comment would become the help text of those commands.)
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct TlsArgs {
    /// Connect with TLS and trust these authorities. Default: the authority of `quorate up --tls`.
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// The client certificate.
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The client certificate's private key.
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl TlsArgs {
    /// Builds a dialer from the flags, defaulting to the certificates in the directory `local`.
    ///
    /// # Errors
    /// A file is missing, or cannot be used.
    pub(crate) fn dialer(&self, local: Option<&Path>) -> CliResult<Dialer> {
        let local = local.map(CertificateDir);
        let identity = local.map(|it| (it.cert_path(ADMIN), it.key(ADMIN)));
        self.dialer_with_defaults(local.map(|it| it.cert_path(cert::AUTHORITY)), identity)
    }

    /// Returns whether any flag is set.
    pub(super) fn is_given(&self) -> bool {
        self.tls_ca.is_some() || self.tls_cert.is_some()
    }

    /// Like [`Self::dialer`], with a default authority, and a default certificate and key.
    pub(super) fn dialer_with_defaults(
        &self,
        ca: Option<PathBuf>,
        identity: Option<(PathBuf, PathBuf)>,
    ) -> CliResult<Dialer> {
        let given = self.tls_cert.clone().zip(self.tls_key.clone());
        Ok(match (self.tls_ca.clone().or(ca), given.or(identity)) {
            (None, None) => Dialer::default(),
            (None, Some(_)) => {
                return Err(CliFailure::error(
                    "--tls-cert needs --tls-ca: pass the cluster's ca.crt",
                ));
            }
            (Some(ca), None) => Dialer::tls(TlsFiles::new(ca))?,
            (Some(ca), Some((cert, key))) => {
                let dialer = Dialer::tls(TlsFiles::new(ca).with_identity(&cert, key))?;
                warn_of_expiry(&dialer, &cert);
                dialer
            }
        })
    }
}

/// Warns, once per process, if the certificate in `cert` or one of its issuers expires soon.
fn warn_of_expiry(dialer: &Dialer, cert: &Path) {
    static WARNING: Once = Once::new();
    let Some(expires_ms) = dialer.certificates().map(|own| own.current().expires_ms) else {
        return;
    };
    if cert::days_left(expires_ms, cert::now_ms()) < cert::RENEW_DAYS {
        WARNING.call_once(|| {
            output::note(&format!(
                "warning: the certificate {} or its authority expires at {}; renew it \
                 (`quorate cert --help`)",
                cert.display(),
                output::utc_time(expires_ms)
            ));
        });
    }
}

impl From<CertificateError> for CliFailure {
    fn from(error: CertificateError) -> Self {
        Self::error(error.to_string())
    }
}

/// Returns the TLS files that the config files in a data directory give the processes, if any.
pub(super) fn configured_files(dir: &Path) -> Option<TlsFiles> {
    // Ignore invalid settings here: the process reports them when it starts.
    fn saved_settings<S: RoleSettings>(dir: &Path) -> Option<S> {
        let layers = Layers::of_file(&dir.join(format!("{}.toml", S::ROLE))).ok()?;
        Some(layers.apply::<S>().ok()?.node)
    }
    let placement = saved_settings::<PlacementConfig>(dir).map(|settings| settings.tls);
    let stores = saved_settings::<StoreConfig>(dir).map(|settings| settings.tls);
    // Skip the TLS mode `allow` (accept TLS, dial in plaintext): during its rollout, some processes
    // do not serve TLS yet.
    let mut all = placement.into_iter().chain(stores);
    let tls = all.find(|tls| !tls.ca.is_empty() && tls.mode != TlsMode::Allow)?;
    Some(TlsFiles::new(tls.ca).with_identity(tls.cert, tls.key))
}

/// Returns the dialer for commands that manage a local cluster's processes. It uses the admin
/// certificate of `up --tls`, or else the same files as the processes.
///
/// # Errors
/// A certificate cannot be used.
pub(super) fn local_dialer(cluster: &ClusterDescription) -> CliResult<Dialer> {
    let (None, Some(files)) = (cluster.certificate_dir(), &cluster.configured_tls) else {
        return TlsArgs::default().dialer(cluster.certificate_dir());
    };
    let dialer = Dialer::tls(files.clone())?;
    // Settings apply from the next start, so running processes may still be without certificates.
    let running = cluster.members.iter().find(|member| member.running_process().is_some());
    let is_plain = running.is_some_and(|member| {
        let ready = |dialer| probe::fetch_page(dialer, &member.status_address, "/ready?local=1");
        ready(&dialer).is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
            && ready(&Dialer::default()).is_ok_and(|page| page.status != 403)
    });
    Ok(if is_plain { Dialer::default() } else { dialer })
}

/// Creates the certificates that a local cluster lacks, and renews those that expire soon.
///
/// # Errors
/// TLS is requested for a cluster that is running without it, or the directory cannot be written.
pub(super) fn prepare(cluster: &mut ClusterDescription, dir: &Path, wanted: bool) -> CliResult {
    if wanted && cluster.certificate_dir().is_none() {
        if cluster.members.iter().any(|member| member.running_process().is_some()) {
            return Err(CliFailure::error(
                "this cluster runs without TLS; to enable TLS, stop it with `quorate down` first",
            ));
        }
        cluster.use_tls(dir);
    }
    let Some(certs) = cluster.certificate_dir().map(CertificateDir) else { return Ok(()) };
    if !certs.cert_path(cert::AUTHORITY).exists() {
        certs.add_authority(cert::AUTHORITY_DAYS)?;
    }
    let hosts = ["127.0.0.1", "::1", "localhost"].map(str::to_owned);
    for (name, holder) in
        [(NODE, CertificateHolder::Node(&hosts)), (ADMIN, CertificateHolder::Client)]
    {
        if certs.needs_renewal(name)? {
            certs.issue(name, holder, cert::DAYS)?;
        }
    }
    Ok(())
}

/// Returns the TLS flags for each of the cluster's processes.
pub(super) fn node_flags(dir: &Path) -> [String; 3] {
    let [ca, cert, key] = node_files(CertificateDir(dir));
    [format!("--tls-ca={ca}"), format!("--tls-cert={cert}"), format!("--tls-key={key}")]
}

/// Gives a process without TLS settings the certificate of the cluster's own processes, if any.
pub(crate) fn default_to_node_certificate(tls: &mut TlsConfig, cluster: &ClusterDescription) {
    if let Some(certs) = cluster.certificate_dir().map(CertificateDir)
        && *tls == TlsConfig::default()
    {
        [tls.ca, tls.cert, tls.key] = node_files(certs);
    }
}

/// Returns the authority, certificate and key of the cluster's processes.
fn node_files(certs: CertificateDir<'_>) -> [String; 3] {
    [certs.cert_path(cert::AUTHORITY), certs.cert_path(NODE), certs.key(NODE)]
        .map(|file| file.display().to_string())
}

/// Returns the TLS line of the `quorate up` summary.
pub(super) fn summary(cluster: &ClusterDescription, data: &str) -> String {
    let line =
        |_| format!("TLS     {data}/{CERTS_DIR} (for clients: ca.crt, {ADMIN}.crt, {ADMIN}.key)\n");
    cluster.certificate_dir().map(line).unwrap_or_default()
}
