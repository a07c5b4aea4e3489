//! Finds a node's certificate in a directory that `quorate cert` has written.

use std::path::Path;

use quorate_proto::tls::{Certificates, TlsFiles};
use quorate_server::security::TlsConfig;

use super::{AUTHORITY, CertificateDir};
use crate::settings::{EtcdConfig, NodeConfig};

/// Returns a node's TLS settings. With `tls.dir`, they name the node certificate that is valid for
/// the advertised address and expires last.
///
/// # Errors
/// There is no such certificate. The message says why each one was rejected.
pub fn node_tls(node: &NodeConfig) -> Result<TlsConfig, String> {
    match node.tls_dir.as_str() {
        "" => Ok(node.base.tls.clone()),
        dir => find(dir.as_ref(), &node.addresses()?.node.advertise, &node.base.tls),
    }
}

/// Like [`node_tls`], for a gateway in its own process.
pub fn gateway_tls(gateway: &EtcdConfig) -> Result<TlsConfig, String> {
    let address = if gateway.advertise.is_empty() { &gateway.listen } else { &gateway.advertise };
    match gateway.tls.dir.as_str() {
        "" => Ok(gateway.tls.base.clone()),
        dir => find(dir.as_ref(), address, &gateway.tls.base),
    }
}

fn find(dir: &Path, address: &str, config: &TlsConfig) -> Result<TlsConfig, String> {
    let entries = std::fs::read_dir(dir)
        .map_err(|error| format!("cannot read tls.dir {}: {error}", dir.display()))?;
    let mut names: Vec<String> = entries
        .filter_map(|entry| Some(entry.ok()?.file_name().to_str()?.strip_suffix(".crt")?.into()))
        .collect();
    names.sort();
    let (certs, mut usable, mut reasons) = (CertificateDir(dir), Vec::new(), String::new());
    for name in names.iter().filter(|name| *name != AUTHORITY) {
        let paths = [certs.cert_path(AUTHORITY), certs.cert_path(name), certs.key(name)];
        let [ca, cert, key] = paths.map(|path| path.display().to_string());
        let files = TlsFiles::new(&ca).with_identity(&cert, &key);
        let expiry = Certificates::open(files, config.node_names.clone())
            .and_then(|loaded| loaded.advertise(address).map(|()| loaded.current().expires_ms));
        match expiry {
            Ok(expiry) => usable.push((expiry, TlsConfig { ca, cert, key, ..config.clone() })),
            Err(error) => reasons += &format!("\n  {error}"),
        }
    }
    usable.into_iter().max_by_key(|(expiry, _)| *expiry).map(|(_, tls)| tls).ok_or_else(|| {
        format!(
            "{} has no usable node certificate for {address}; issue one with \
             `quorate cert node NAME HOST`{reasons}",
            dir.display()
        )
    })
}
