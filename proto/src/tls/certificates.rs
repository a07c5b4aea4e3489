//! Hot reloading of certificates. Changes are detected by content rather than modification time,
//! because a mounted secret is updated by swapping a symlink. Invalid files are not applied, and
//! open connections are unaffected.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::load::PemTexts;
use super::{CertificateError, TlsConfigs, TlsFiles};

/// Interval at which a node reloads its certificate files.
pub const RELOAD_EVERY: Duration = Duration::from_secs(1);

/// The current TLS configuration, loaded from files that can be reloaded.
pub struct Certificates {
    files: TlsFiles,
    node_names: Vec<String>,
    /// Locked separately from `loaded`, so that handshakes never wait for disk IO.
    current: RwLock<Arc<TlsConfigs>>,
    loaded: Mutex<LoadedFiles>,
}

struct LoadedFiles {
    in_use: PemTexts,
    /// The node's advertised address, for which reloaded certificates must be valid.
    address: Option<String>,
}

/// The result of reloading the certificate files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReloadOutcome {
    /// The files have not changed.
    Unchanged,
    /// New connections use the new certificates.
    Reloaded,
    /// The files are invalid, and the old certificates stay in use.
    Failed(CertificateError),
}

impl Certificates {
    /// Loads the certificates. For a node, the certificate must contain one of `node_names`. For a
    /// client, pass an empty list.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn open(files: TlsFiles, node_names: Vec<String>) -> Result<Arc<Self>, CertificateError> {
        let in_use = PemTexts::read(&files)?;
        let current = RwLock::new(Arc::new(in_use.load(&files, &node_names, None)?));
        let loaded = Mutex::new(LoadedFiles { in_use, address: None });
        Ok(Arc::new(Self { files, node_names, current, loaded }))
    }

    /// Sets the node's advertised `HOST:PORT`. The current certificate and all reloaded ones must
    /// be valid for that host.
    ///
    /// # Errors
    /// Fails if the current certificate is not valid for the host.
    pub fn advertise(&self, address: &str) -> Result<(), CertificateError> {
        let mut loaded = self.loaded.lock();
        loaded.in_use.load(&self.files, &self.node_names, Some(address))?;
        loaded.address = Some(address.to_owned());
        Ok(())
    }

    /// Checks that the current certificate is valid for the host of `address`.
    ///
    /// # Errors
    /// Fails if it is not.
    pub fn check_address(&self, address: &str) -> Result<(), CertificateError> {
        self.loaded.lock().in_use.load(&self.files, &self.node_names, Some(address)).map(drop)
    }

    /// Returns the configuration for a new connection.
    pub fn current(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.current.read())
    }

    /// Returns the names that identify a node's certificate. Empty for a client.
    pub fn node_names(&self) -> &[String] {
        &self.node_names
    }

    /// Reloads the files. Blocks on disk IO.
    pub fn reload(&self) -> ReloadOutcome {
        let mut loaded = self.loaded.lock();
        let outcome = PemTexts::read(&self.files).and_then(|texts| {
            if texts == loaded.in_use {
                return Ok(ReloadOutcome::Unchanged);
            }
            let configs = texts.load(&self.files, &self.node_names, loaded.address.as_deref())?;
            *self.current.write() = Arc::new(configs);
            loaded.in_use = texts;
            Ok(ReloadOutcome::Reloaded)
        });
        outcome.unwrap_or_else(ReloadOutcome::Failed)
    }
}

/// Omits the private key.
impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}
