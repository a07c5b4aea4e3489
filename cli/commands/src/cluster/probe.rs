//! A minimal HTTP client for a process's status pages, such as `/ready`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::tls::{Dialer, server_name};
use rustls::{ClientConnection, StreamOwned};

/// Timeout for each step of a request: connect, write and read.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum response size in bytes; large enough for the metrics of a large cluster.
const MAX_RESPONSE_BYTES: u64 = 64 * 1024 * 1024;

/// The response of a status page.
#[derive(Debug, PartialEq, Eq)]
pub struct StatusPage {
    /// The HTTP status.
    pub(crate) status: u16,
    /// The response body.
    pub body: String,
}

/// Fetches a page from a status address.
///
/// # Errors
/// The process does not respond in time, or the response is not HTTP.
pub fn fetch_page(dialer: &Dialer, address: &str, path: &str) -> io::Result<StatusPage> {
    let address: SocketAddr = address.parse().map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, "expected an address of the form IP:PORT")
    })?;
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    // Send in a single write: a server that responds early closes the connection, which would fail
    // a second write.
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let Some(certificates) = dialer.certificates() else { return exchange(stream, &request) };
    let tls = ClientConnection::new(
        Arc::clone(&certificates.current().client),
        server_name(&address.to_string())?,
    );
    exchange(StreamOwned::new(tls.map_err(io::Error::other)?, stream), &request)
}

fn exchange(mut stream: impl Read + Write, request: &str) -> io::Result<StatusPage> {
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response)?;
    parse(&String::from_utf8_lossy(&response))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the response is not HTTP"))
}

fn parse(response: &str) -> Option<StatusPage> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let line = head.lines().next()?.strip_prefix("HTTP/1.")?;
    let status = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(StatusPage { status, body: body.to_owned() })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn reads_the_status_and_the_text() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap().to_string();
        let responder = std::thread::spawn(move || {
            let (mut client, _) = server.accept().unwrap();
            let mut request = [0; 1024];
            let size = client.read(&mut request).unwrap();
            client.write_all(b"HTTP/1.1 503 Busy\r\nA: b\r\n\r\nnot yet").unwrap();
            String::from_utf8_lossy(&request[..size]).into_owned()
        });
        let page = fetch_page(&Dialer::default(), &address, "/ready").unwrap();
        assert_eq!(page, StatusPage { status: 503, body: "not yet".to_owned() });
        assert!(responder.join().unwrap().starts_with("GET /ready HTTP/1.0\r\n"));
    }

    #[test]
    fn a_non_http_response_is_rejected() {
        assert_eq!(parse("SSH-2.0"), None);
        assert_eq!(parse("HTTP/1.1 abc\r\n\r\n"), None);
        assert!(fetch_page(&Dialer::default(), "nowhere", "/ready").is_err());
    }
}
