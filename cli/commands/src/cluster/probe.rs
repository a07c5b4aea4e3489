//! Fetches a process's status pages, such as `/ready`.
//!
//! A request goes only to the given address: it uses no proxy and follows no redirect.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, panic, thread};

use quorate_proto::tls::Dialer;
use reqwest::redirect::Policy;
use rustls::{ClientConfig, RootCertStore};

/// Timeout for connecting and receiving the headers, and then for each part of the body.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum body size in bytes; large enough for the metrics of a large cluster.
const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;

/// The response of a status page.
#[derive(Debug, PartialEq, Eq)]
pub struct StatusPage {
    /// The HTTP status.
    pub(crate) status: u16,
    /// The response body.
    pub body: String,
}

/// Fetches a page from a status address. Blocks the calling thread.
///
/// # Errors
/// The process does not respond in time, or the response is too large or not HTTP. A TLS error has
/// the kind [`io::ErrorKind::InvalidData`].
pub fn fetch_page(dialer: &Dialer, address: &str, path: &str) -> io::Result<StatusPage> {
    let address: SocketAddr = address.parse().map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, "expected an address of the form IP:PORT")
    })?;
    // The caller may be inside a runtime, where `block_on` and reqwest's blocking client panic.
    thread::scope(|scope| {
        let fetcher = thread::Builder::new().spawn_scoped(scope, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(fetch(dialer, address, path))
        })?;
        fetcher.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

async fn fetch(dialer: &Dialer, address: SocketAddr, path: &str) -> io::Result<StatusPage> {
    let (scheme, mut tls) = match dialer.certificates() {
        Some(certificates) => ("https", ClientConfig::clone(&certificates.current().client)),
        None => ("http", tls_without_roots().map_err(io::Error::other)?),
    };
    // The dialer also offers HTTP/2, for gRPC.
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(Policy::none())
        .read_timeout(TIMEOUT)
        .build()
        .map_err(root_cause)?;
    let request = client.get(format!("{scheme}://{address}{path}"));
    let mut response = request.send().await.map_err(root_cause)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(root_cause)? {
        if body.len() + chunk.len() > MAX_BODY_BYTES {
            return Err(io::Error::other(format!("the page exceeds {MAX_BODY_BYTES} bytes")));
        }
        body.extend_from_slice(&chunk);
    }
    let body = String::from_utf8_lossy(&body).into_owned();
    Ok(StatusPage { status: response.status().as_u16(), body })
}

/// Returns a placeholder for plain HTTP. Without one, reqwest would require a process-wide crypto
/// provider and the system's CA certificates.
fn tls_without_roots() -> Result<ClientConfig, rustls::Error> {
    #[allow(deprecated, reason = "no connection uses this provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
}

/// Returns the innermost cause of an error, which reqwest's own message omits.
fn root_cause(error: reqwest::Error) -> io::Error {
    let mut kind = if error.is_timeout() { io::ErrorKind::TimedOut } else { io::ErrorKind::Other };
    let mut cause: &(dyn Error + 'static) = &error;
    loop {
        let io_error = cause.downcast_ref::<io::Error>();
        kind = io_error.map_or(kind, io::Error::kind);
        // `io::Error::source` skips the error that it wraps.
        cause = match (io_error.and_then(io::Error::get_ref), cause.source()) {
            (Some(wrapped), _) => wrapped,
            (None, Some(source)) => source,
            (None, None) => return io::Error::new(kind, cause.to_string()),
        };
    }
}

#[cfg(test)]
#[path = "probe_tests.rs"]
mod tests;
