//! Host name resolution that outlives the connection attempt that started it.
//!
//! If the first name server is down, the system resolver needs several seconds, which is longer
//! than most callers wait. A lookup therefore runs on its own thread and its result is kept. Every
//! connection attempt starts a new lookup, and uses the previous result if the new one is slow
//! or gets no answer from a name server.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_int};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::fork;

/// Maximum wait for a lookup if there is no previous result.
pub(super) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for a lookup if there is a previous result.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of names whose results are kept.
const MAX_NAMES: usize = 4_096;

/// Shared by the whole process, like the system resolver that it calls.
pub(super) static SYSTEM_RESOLVER: NameResolver = NameResolver::new(|host| {
    Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
});

/// Runs at most one blocking lookup per name at a time, and keeps the latest result.
pub(super) struct NameResolver {
    lookup: fn(&str) -> io::Result<Vec<IpAddr>>,
    /// By process id and name: a forked child lacks the threads of its parent's lookups.
    names: Mutex<BTreeMap<(u32, String), watch::Sender<LookupState>>>,
}

#[derive(Default)]
struct LookupState {
    is_running: bool,
    latest: Option<Result<Vec<IpAddr>, String>>,
}

impl NameResolver {
    pub(super) const fn new(lookup: fn(&str) -> io::Result<Vec<IpAddr>>) -> Self {
        Self { lookup, names: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the addresses of `host`, which may be an IP address, in the resolver's order.
    pub(super) async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if let Ok(ip) = host.parse() {
            return Ok(vec![SocketAddr::new(ip, port)]);
        }
        if let Ok(scoped) = format!("[{host}]:{port}").parse() {
            return Ok(vec![scoped]);
        }
        let mut state = self.start_lookup(host)?;
        let has_result = state.borrow().latest.is_some();
        let wait = if has_result { REFRESH_TIMEOUT } else { RESOLVE_TIMEOUT };
        // After a timeout the previous result is used.
        let _ = tokio::time::timeout(wait, state.changed()).await;
        let latest = state.borrow().latest.clone();
        match latest.unwrap_or_else(|| Err(format!("no response within {wait:?}"))) {
            Ok(ips) => Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect()),
            Err(error) => Err(io::Error::other(format!("cannot resolve {host}: {error}"))),
        }
    }

    /// Starts a lookup unless one is running. The receiver is notified when the lookup ends.
    fn start_lookup(&self, host: &str) -> io::Result<watch::Receiver<LookupState>> {
        let mut lookups = fork::delay();
        let mut names = self.names.lock();
        if names.len() >= MAX_NAMES {
            names.retain(|_, state| state.borrow().is_running);
        }
        let state = names.entry((std::process::id(), host.to_owned())).or_default();
        let (receiver, mut was_running) = (state.subscribe(), false);
        state.send_if_modified(|state| {
            was_running = std::mem::replace(&mut state.is_running, true);
            // Only a result wakes the receivers.
            false
        });
        if !was_running {
            let (lookup, host, shared) = (self.lookup, host.to_owned(), state.clone());
            let spawned = lookups.spawn(move || {
                let result = lookup(&host);
                shared.send_modify(|state| {
                    state.is_running = false;
                    let has_addresses = matches!(state.latest, Some(Ok(_)));
                    if !(has_addresses && result.as_ref().is_err_and(is_outage)) {
                        state.latest = Some(result.map_err(|error| error.to_string()));
                    }
                });
            });
            spawned.inspect_err(|_| state.send_modify(|state| state.is_running = false))?;
        }
        Ok(receiver)
    }
}

/// Returns true if a lookup failed without learning anything about the name. The standard library
/// keeps only the text of getaddrinfo(3)'s error codes.
fn is_outage(error: &io::Error) -> bool {
    let (text, codes) = (error.to_string(), [libc::EAI_AGAIN, libc::EAI_FAIL, libc::EAI_MEMORY]);
    error.raw_os_error().is_some() || codes.into_iter().any(|it| text.ends_with(&error_text(it)))
}

/// Returns the text of an error code of getaddrinfo(3).
pub(super) fn error_text(code: c_int) -> String {
    // SAFETY: the function returns a static, NUL-terminated string for every code.
    unsafe { CStr::from_ptr(libc::gai_strerror(code)) }.to_string_lossy().into_owned()
}
