//! A blocking HTTP/1.0 client. That version has no chunks, so a body ends with its connection.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

/// Timeout for each step of [`get`].
const TIMEOUT: Duration = Duration::from_secs(10);

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpPage {
    /// The HTTP status.
    pub status: u16,
    /// The response body.
    pub body: String,
}

/// Fetches `path` from the server at `address`.
///
/// # Errors
/// On a connection error, a timeout or a malformed response.
pub fn get(address: &str, path: &str) -> io::Result<HttpPage> {
    let mut stream = send(connect(address, TIMEOUT)?, "GET", Some(address), path, "")?;
    let status = read_status(&mut stream)?;
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest)?;
    let rest = String::from_utf8_lossy(&rest);
    let (_, body) = rest.split_once("\r\n\r\n").ok_or_else(|| malformed(&rest))?;
    Ok(HttpPage { status, body: body.to_owned() })
}

/// Like [`get`], for a server that may run on the caller's runtime.
///
/// # Errors
/// If [`get`] fails.
pub async fn get_async(address: &str, path: &str) -> io::Result<HttpPage> {
    let (address, path) = (address.to_owned(), path.to_owned());
    tokio::task::spawn_blocking(move || get(&address, &path)).await?
}

/// Opens a connection on which each step fails after `timeout`.
///
/// # Errors
/// If the address does not resolve or accept the connection.
pub fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let resolved = address.to_socket_addrs()?.next();
    let resolved = resolved.ok_or_else(|| io::Error::other("the address does not resolve"))?;
    let stream = TcpStream::connect_timeout(&resolved, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

/// Writes a request to `stream`, which may use TLS, and returns the stream.
///
/// # Errors
/// If the write fails.
pub fn send<S: Write>(
    mut stream: S,
    method: &str,
    host: Option<&str>,
    path: &str,
    body: &str,
) -> io::Result<S> {
    let host = host.map(|host| format!("Host: {host}\r\n")).unwrap_or_default();
    let length = body.len();
    let request =
        format!("{method} {path} HTTP/1.0\r\n{host}Content-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes())?;
    Ok(stream)
}

/// Reads a response up to its status, without waiting for a body that may never end.
///
/// # Errors
/// If the read fails or the response is malformed.
pub fn read_status(mut stream: impl Read) -> io::Result<u16> {
    let mut start = [0; "HTTP/1.0 200".len()];
    stream.read_exact(&mut start)?;
    let start = String::from_utf8_lossy(&start);
    start.split_once(' ').and_then(|(_, code)| code.parse().ok()).ok_or_else(|| malformed(&start))
}

fn malformed(response: &str) -> io::Error {
    io::Error::other(format!("malformed HTTP response: {response}"))
}
