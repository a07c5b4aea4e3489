//! `quorate cert ca --retire`: removes former certificate authorities (CAs) from `ca.crt`.
//!
//! Nodes reload `ca.crt` within a second, so retiring an authority too early locks out every holder
//! of its certificates. The command refuses while the certificate directory has such a certificate.
//! It cannot see those that are kept elsewhere, so it also saves the previous file.

use std::fs;

use quorate_proto::tls::{is_signed_by, read_certificates};

use super::{AUTHORITY, CertificateDir, now_ms};
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Keeps only the current signing authority.
///
/// # Errors
/// Without `force`: an unexpired certificate in the directory would no longer be trusted, or is
/// unreadable.
pub(super) fn retire(certs: CertificateDir<'_>, force: bool) -> CliResult {
    let (path, (current, _)) = (certs.cert_path(AUTHORITY), certs.authority()?);
    let all: Vec<_> = read_certificates(&path)?.into_iter().map(|(der, _)| der).collect();
    if all.iter().all(|der| *der == current) {
        return Ok(());
    }
    if !force {
        let stale = dependants(certs, &all, &current)?;
        if !stale.is_empty() {
            return Err(CliFailure::error(format!(
                "retiring would lock out the holders of {}, signed by a former authority; renew them \
                 first (`quorate cert node NAME --renew`, `quorate cert client NAME --renew`) and hand \
                 them out. Delete the files of those that are no longer used, or add --force",
                stale.join(", ")
            )));
        }
    }
    let previous = path.with_extension("crt.before-retire");
    certs.write_certificates(&previous, &all)?;
    certs.write_certificates(&path, [&current])?;
    output::note(&format!(
        "certificates of the former authorities are no longer trusted; to undo this, copy {} to {}",
        previous.display(),
        path.display()
    ));
    Ok(())
}

/// Returns the files with an unexpired certificate that was signed by one of `authorities` other
/// than `current`.
fn dependants(
    certs: CertificateDir<'_>,
    authorities: &[impl AsRef<[u8]>],
    current: &[u8],
) -> CliResult<Vec<String>> {
    let unreadable =
        |error| CliFailure::error(format!("cannot read {}: {error}", certs.0.display()));
    let mut files = Vec::new();
    for entry in fs::read_dir(certs.0).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        let chain = match path.extension().and_then(|extension| extension.to_str()) {
            Some("crt") => read_certificates(&path)?,
            // Other tools also use these extensions for keys and CSRs, so ignore errors.
            Some("pem" | "cer") => read_certificates(&path).unwrap_or_default(),
            Some(_) | None => continue,
        };
        let signed = |issuer: &[u8]| {
            chain.iter().any(|(der, info)| {
                let is_authority = authorities.iter().any(|it| it.as_ref() == der.as_ref());
                !is_authority && info.expires_ms > now_ms() && is_signed_by(der, issuer)
            })
        };
        if !signed(current) && authorities.iter().any(|former| signed(former.as_ref())) {
            files.push(path.display().to_string());
        }
    }
    files.sort();
    Ok(files)
}
