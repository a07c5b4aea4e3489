//! TCP connections to a host with several addresses, some of which may drop packets.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Maximum delay between the attempts on two addresses (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns the first connection that succeeds. Attempts start in order and overlap, so that all of
/// them have started in the first half of `timeout`. The caller enforces the timeout.
pub(super) async fn connect(addresses: &[SocketAddr], timeout: Duration) -> io::Result<TcpStream> {
    let delay = ATTEMPT_DELAY.min(timeout / 2 / addresses.len().max(1) as u32);
    let mut untried = addresses.iter().copied();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::other("the host has no address");
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        tokio::select! {
            result = attempts.join_next() => match result {
                None => return Err(last_error),
                Some(result) => match result? {
                    Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
                    Err(error) => last_error = error,
                },
            },
            () = tokio::time::sleep(delay), if untried.len() > 0 => {}
        }
    }
}

/// Makes the kernel close the connection if the peer accepts no pending data for `timeout`.
#[cfg(target_os = "linux")]
pub(super) fn set_user_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    // The kernel reads the value as a signed integer.
    let millis = timeout.as_millis().min(i32::MAX as u128) as u32;
    Ok(rustix::net::sockopt::set_tcp_user_timeout(stream, millis)?)
}

/// Reports that the option exists only on Linux.
#[cfg(not(target_os = "linux"))]
pub(super) fn set_user_timeout(_: &TcpStream, _: Duration) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
