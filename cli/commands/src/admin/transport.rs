//! The TLS section of `quorate status`. It is empty for a plaintext cluster on loopback.

use std::collections::BTreeMap;

use quorate_proto::wire::access::TransportStatus;
use serde_json::{Value, json};

use crate::cert::{RENEW_DAYS, days_left};
use crate::output;

/// Formats the TLS modes, the earliest certificate expiry and any warnings.
pub(super) fn lines(all: &[TransportStatus], now_ms: u64) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(first) = all.iter().filter(|it| it.expires_ms != 0).min_by_key(|it| it.expires_ms) {
        let days = days_left(first.expires_ms, now_ms);
        let when = u64::try_from(days).map_or("has expired".to_owned(), |days| {
            format!("expires in {}", output::plural(days, "day"))
        });
        let advice = if days < RENEW_DAYS { ": renew it" } else { "" };
        lines.push(format!(
            "TLS {} · earliest-expiring certificate ({}) {when}{advice}",
            modes(all),
            first.process
        ));
    }
    let exposed: Vec<&str> =
        all.iter().filter(|it| !it.exposed.is_empty()).map(|it| it.process.as_str()).collect();
    if !exposed.is_empty() {
        lines.push(format!(
            "warning: listening on a non-loopback address without TLS: {}; see `quorate cert --help`",
            exposed.join(", ")
        ));
    }
    for failed_reload in all.iter().filter(|it| !it.reload_error.is_empty()) {
        let why = failed_reload.reload_error.replace(char::is_control, " ");
        lines.push(format!("warning: {} keeps its old certificates: {why}", failed_reload.process));
    }
    lines
}

/// Lists the TLS modes in use, with their processes if the modes differ.
fn modes(all: &[TransportStatus]) -> String {
    let mut modes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for status in all {
        modes.entry(&status.tls_mode).or_default().push(&status.process);
    }
    let labels = modes.iter().map(|(mode, processes)| match modes.len() {
        1 => format!("mode {mode}"),
        _ => format!("mode {mode} ({})", processes.join(", ")),
    });
    labels.collect::<Vec<_>>().join(", ")
}

/// Converts the TLS status of all processes to JSON.
pub(super) fn statuses_to_json(all: &[TransportStatus]) -> Value {
    let to_json = |it: &TransportStatus| {
        json!({
            "process": it.process,
            "mode": it.tls_mode,
            "exposed": it.exposed,
            "expires_ms": Some(it.expires_ms).filter(|ms| *ms != 0),
            "reload_error": Some(&it.reload_error).filter(|why| !why.is_empty()),
        })
    };
    all.iter().map(to_json).collect()
}

#[cfg(test)]
mod tests {
    use quorate_server::security::{Security, TlsConfig};

    use super::*;

    #[test]
    fn exposed_plaintext_and_an_expired_certificate_are_reported() {
        let at = |ip: [u8; 4]| {
            let security = Security::open(&TlsConfig::default(), [(ip, 1).into()])
                .expect("no TLS files to load");
            TransportStatus { process: "s1".to_owned(), ..security.status() }
        };
        assert!(lines(&[at([127, 0, 0, 1])], 9).is_empty());
        let (process, tls_mode) = ("s2".to_owned(), "allow".to_owned());
        let expired = TransportStatus { process, tls_mode, expires_ms: 8, ..Default::default() };
        assert_eq!(
            lines(&[at([0; 4]), expired], 9),
            [
                "TLS mode allow (s2), mode off (s1) · earliest-expiring certificate (s2) has \
                 expired: renew it",
                "warning: listening on a non-loopback address without TLS: s1; see `quorate cert --help`",
            ]
        );
    }
}
