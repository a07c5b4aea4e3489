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
    use std::os::fd::AsRawFd as _;

    let millis = libc::c_int::try_from(timeout.as_millis()).unwrap_or(libc::c_int::MAX);
    // SAFETY: the descriptor is open, and the pointer and length describe `millis`.
    let result = unsafe {
        libc::setsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_USER_TIMEOUT,
            (&raw const millis).cast(),
            size_of_val(&millis) as libc::socklen_t,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Reports that the option exists only on Linux.
#[cfg(not(target_os = "linux"))]
pub(super) fn set_user_timeout(_: &TcpStream, _: Duration) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
