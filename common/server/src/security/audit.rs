//! The audit log. Identical records are logged once a minute: a restore makes thousands of calls,
//! and a denied caller must not be able to fill the disk.

use std::collections::BTreeSet;
use std::sync::{OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::access::{AccessDenial, Principal};
use quorate_proto::wire::placement::incident::Level;

use super::Security;
use crate::EventSink;
use crate::listen::Caller;

const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of callers whose denials are logged per minute. The rest are only counted.
const MAX_LOGGED_CALLERS: usize = 100;

#[derive(Debug, Default)]
pub(super) struct AuditLog {
    pub(super) events: OnceLock<Weak<dyn EventSink>>,
    calls: Mutex<RecentlyLogged>,
    refusals: Mutex<RecentlyLogged>,
}

#[derive(Debug, Default)]
struct RecentlyLogged {
    since: Option<Instant>,
    logged: BTreeSet<String>,
}

impl RecentlyLogged {
    fn is_new(&mut self, key: String, max: usize) -> bool {
        let now = Instant::now();
        if self.since.is_none_or(|since| now - since >= WINDOW) {
            *self = Self { since: Some(now), logged: BTreeSet::new() };
        }
        self.logged.len() < max && self.logged.insert(key)
    }
}

impl Security {
    /// Counts and logs a denied request.
    pub fn record_denial(&self, caller: &Caller, denial: &AccessDenial) {
        if *denial == AccessDenial::Pending {
            return;
        }
        self.counters.denied.add(1);
        if self.audit.refusals.lock().is_new(caller.to_string(), MAX_LOGGED_CALLERS) {
            tracing::warn!(target: "audit", %caller, %denial, "refused");
        }
    }

    /// Logs a wrong password. `name` is `None` if it has no password: it may then be a password that
    /// was typed into the wrong field.
    pub fn record_failed_login(&self, caller: &Caller, name: Option<&str>) {
        let from = caller.address();
        if self.audit.refusals.lock().is_new(format!("{from} {name:?}"), MAX_LOGGED_CALLERS) {
            let name = name.unwrap_or("(unknown)");
            tracing::warn!(target: "audit", %from, name, "a login failed");
        }
    }

    pub(crate) fn handshake_failed(&self, caller: &Caller, error: &std::io::Error) {
        self.counters.failed_handshakes.add(1);
        let from = caller.address();
        if self.audit.refusals.lock().is_new(format!("{from} {error}"), MAX_LOGGED_CALLERS) {
            tracing::warn!(target: "audit", %from, %error, "a TLS handshake failed");
        }
    }

    /// Records an authorized administrative call, at most once a minute for each caller and RPC.
    pub(super) fn record_call(&self, caller: &Caller, call: &str) {
        if self.audit.calls.lock().is_new(format!("{call} {caller}"), usize::MAX) {
            self.record(caller, call);
        }
    }

    /// Records an administrative action.
    pub(crate) fn record(&self, caller: &Caller, act: &str) {
        tracing::info!(target: "audit", %caller, act);
        if *caller.principal() != Principal::Plain {
            self.record_event(
                Level::Info,
                "audit",
                format!("received a request for {act} by {caller}"),
            );
        }
    }

    /// Reports `text` as a cluster event, prefixed with this process's name.
    pub(super) fn record_event(&self, level: Level, kind: &str, text: String) {
        match self.audit.events.get().and_then(Weak::upgrade) {
            Some(events) => events.record_event(level, kind, text),
            None => tracing::warn!(kind, "this process {text}"),
        }
    }
}
