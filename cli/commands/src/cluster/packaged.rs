//! Finds the node that the Debian package runs on this machine, from its configuration file.

use std::env;
use std::path::PathBuf;

use quorate_client::Dialer;
use quorate_server::security::TlsMode;

use super::tls::TlsArgs;
use crate::cert::{AUTHORITY, CertificateDir, node_tls};
use crate::exit::{CliFailure, CliResult};
use crate::output::shell_word;
use crate::settings::NodeConfig;
use crate::settings::node_addresses::is_on_loopback;

const FILE: &str = "/etc/quorate/node.toml";
/// The environment variable that names another file, or none if it is empty.
const FILE_VARIABLE: &str = "QUORATE_NODE_CONFIG";

/// The node of this machine.
pub(super) struct PackagedNode {
    /// Its address, and then its `join` addresses, which serve while it is down.
    pub(super) addresses: Vec<String>,
    config: NodeConfig,
}

impl PackagedNode {
    /// Returns the node, unless there is no file, or the package has only been installed.
    ///
    /// # Errors
    /// The file cannot be read, or is not valid.
    pub(super) fn find() -> CliResult<Option<Self>> {
        let Some(path) = file() else { return Ok(None) };
        let unusable = |why: String| {
            CliFailure::unavailable(format!(
                "no cluster is known: name one with --placement, because {} cannot be used: {why}",
                path.display()
            ))
        };
        let config = NodeConfig::of_file(&path).map_err(|failure| unusable(failure.message))?;
        let own = config.addresses().map_err(unusable)?;
        let is_in_use = !is_on_loopback(&own.node.advertise)
            || !own.join.is_empty()
            || config.base.data.try_exists().unwrap_or(true);
        let addresses = [vec![own.node.advertise], own.join].concat();
        Ok(is_in_use.then_some(Self { addresses, config }))
    }

    /// Describes the node and the flags that name it, if there is one. A file that cannot be used
    /// may configure one too.
    pub(super) fn describe() -> Option<String> {
        let flags = match Self::find() {
            Ok(node) => node?.flags(),
            Err(_) => "--placement HOST".to_owned(),
        };
        Some(format!("the node in {}: pass {flags}", file()?.display()))
    }

    /// Returns the flags with which a command connects as it would by finding this node.
    fn flags(&self) -> String {
        let tls = match node_tls(&self.config) {
            _ if !self.dials_tls() => String::new(),
            Ok(own) => format!(
                " --tls-ca {} --tls-cert {} --tls-key {}",
                shell_word(&own.ca),
                shell_word(&own.cert),
                shell_word(&own.key)
            ),
            Err(_) => " with --tls-ca, --tls-cert and --tls-key".to_owned(),
        };
        format!("--placement {}{tls}", shell_word(&self.addresses[0]))
    }

    fn dials_tls(&self) -> bool {
        self.config.has_tls() && self.config.base.tls.mode != TlsMode::Allow
    }

    /// Returns a dialer that uses the node's authority and certificate where `flags` name none.
    ///
    /// # Errors
    /// A file cannot be used, as when the caller may not read the node's key.
    pub(super) fn dialer(&self, flags: &TlsArgs) -> CliResult<Dialer> {
        let (dir, tls) = (&self.config.tls_dir, &self.config.base.tls);
        if !self.dials_tls() {
            return flags.dialer(None);
        }
        let ca = Some(match dir.as_str() {
            "" => PathBuf::from(&tls.ca),
            dir => CertificateDir(dir.as_ref()).cert_path(AUTHORITY),
        });
        if flags.is_given() {
            return flags.dialer_with_defaults(ca, None);
        }
        let own = node_tls(&self.config).map_err(CliFailure::error);
        let dialer = own.and_then(|own| {
            flags.dialer_with_defaults(ca, Some((own.cert.into(), own.key.into())))
        });
        dialer.map_err(|CliFailure { message, .. }| {
            CliFailure::error(format!(
                "this machine's node uses TLS: pass --tls-cert and --tls-key, or run this as a user \
                 who may read the node's key\n  {message}"
            ))
        })
    }
}

fn file() -> Option<PathBuf> {
    match env::var_os(FILE_VARIABLE) {
        Some(path) => Some(PathBuf::from(path)).filter(|it| !it.as_os_str().is_empty()),
        None => Some(PathBuf::from(FILE)).filter(|it| it.try_exists().unwrap_or(true)),
    }
}
