//! Certificates that follow their files. Contents are compared, not times: a mounted secret changes by
//! a link. What does not load changes nothing, and connections that stand are left alone.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::load::PemTexts;
use super::{CertificateError, TlsConfigs, TlsFiles};

/// How often a node reads its files.
pub const RELOAD_EVERY: Duration = Duration::from_secs(1);

/// See the module.
pub struct Certificates {
    files: TlsFiles,
    node_names: Vec<String>,
    /// Apart from `reading`, so that no handshake waits for a disk.
    current: RwLock<Arc<TlsConfigs>>,
    reading: Mutex<LastReading>,
}

struct LastReading {
    in_use: PemTexts,
    address: Option<String>,
}

/// What came of reading the files again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReloadOutcome {
    /// They are those in use.
    Unchanged,
    /// New connections use the new ones.
    Reloaded,
    /// The old ones stay in use.
    Failed(CertificateError),
}

impl Certificates {
    /// Those of a node, which has one of `node_names`; with none, those of a client.
    ///
    /// # Errors
    /// A file cannot be used.
    pub fn open(files: TlsFiles, node_names: Vec<String>) -> Result<Arc<Self>, CertificateError> {
        let in_use = PemTexts::read(&files)?;
        let current = RwLock::new(Arc::new(in_use.load(&files, &node_names, None)?));
        let reading = Mutex::new(LastReading { in_use, address: None });
        Ok(Arc::new(Self { files, node_names, current, reading }))
    }

    /// Others dial this node at `HOST:PORT`: this certificate and every later one have to hold the host.
    ///
    /// # Errors
    /// This one does not.
    pub fn advertise(&self, address: &str) -> Result<(), CertificateError> {
        let mut reading = self.reading.lock();
        reading.in_use.load(&self.files, &self.node_names, Some(address))?;
        reading.address = Some(address.to_owned());
        Ok(())
    }

    /// For a new connection.
    pub fn current(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.current.read())
    }

    /// Names that make a certificate a node's; empty for a client.
    pub fn node_names(&self) -> &[String] {
        &self.node_names
    }

    /// Reads the files again. Blocks.
    pub fn reload(&self) -> ReloadOutcome {
        let mut reading = self.reading.lock();
        let outcome = PemTexts::read(&self.files).and_then(|texts| {
            if texts == reading.in_use {
                return Ok(ReloadOutcome::Unchanged);
            }
            let configs = texts.load(&self.files, &self.node_names, reading.address.as_deref())?;
            *self.current.write() = Arc::new(configs);
            reading.in_use = texts;
            Ok(ReloadOutcome::Reloaded)
        });
        outcome.unwrap_or_else(ReloadOutcome::Failed)
    }
}

/// Without the key.
impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}
