//! Allocates free ports below the ephemeral range.
//!
//! All test binaries of a user share one cursor, in a locked file. A port is reused only after the
//! whole range has been tried, so it stays free before its server starts and while it is stopped.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use rustix::io::retry_on_intr;
use tokio::net::TcpSocket;

const FIRST_PORT: u16 = 22_000;
const PORT_COUNT: u16 = 10_000;
/// Number of extra stores to reserve ports for: `quorate store add` uses the next ones.
const EXTRA_STORES: u16 = 3;

/// Returns a free loopback port.
///
/// # Panics
/// If there is none.
pub fn free_port() -> u16 {
    reserve(1)
}

/// Returns two loopback addresses with free ports.
///
/// # Panics
/// If there are none.
pub fn free_pair() -> (String, String) {
    (format!("127.0.0.1:{}", free_port()), format!("127.0.0.1:{}", free_port()))
}

/// Reserves ports for `processes` processes of `quorate up` (which uses two of every ten) and for
/// stores added later. Returns the first port.
///
/// # Panics
/// If there are none.
pub fn free_ports(processes: u16) -> u16 {
    reserve(10 * (processes + EXTRA_STORES))
}

/// Reserves `width` consecutive free ports and returns the first.
fn reserve(width: u16) -> u16 {
    let next = |_| port_range(advance_cursor(width).expect("cannot update the port cursor"), width);
    let found = (0..PORT_COUNT / width).filter_map(next).find(|ports| ports.clone().all(is_free));
    found.unwrap_or_else(|| panic!("no {width} ports in a row are free from {FIRST_PORT} on")).start
}

/// Advances the shared cursor by `width` ports and returns its previous offset.
fn advance_cursor(width: u16) -> io::Result<u32> {
    let name = format!("quorate-test-ports-{}", rustix::process::geteuid().as_raw());
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(open(std::env::temp_dir().join(name), flags, Mode::RUSR | Mode::WUSR)?);
    retry_on_intr(|| flock(&file, FlockOperation::LockExclusive))?;
    let mut bytes = [0; 4];
    // Runs with different temporary directories start at different offsets.
    let is_new = file.read_at(&mut bytes, 0)? < bytes.len();
    let offset = if is_new { std::process::id() * 61 } else { u32::from_le_bytes(bytes) };
    let offset = offset % u32::from(PORT_COUNT);
    file.write_all_at(&(offset + u32::from(width)).to_le_bytes(), 0)?;
    // Closing is not enough: a child that another thread has forked shares the lock until `exec`.
    flock(&file, FlockOperation::Unlock)?;
    Ok(offset)
}

/// Binds the port without listening. A child that another thread forks meanwhile inherits the
/// socket until its `exec`, and a listening one would keep the server from binding.
fn is_free(port: u16) -> bool {
    let bound = TcpSocket::new_v4().and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind(([127, 0, 0, 1], port).into())
    });
    bound.is_ok()
}

/// Returns `width` ports at offset `offset`, or `None` if they would exceed the range.
fn port_range(offset: u32, width: u16) -> Option<Range<u16>> {
    let first = u16::try_from(offset % u32::from(PORT_COUNT)).ok()?;
    (first + width <= PORT_COUNT).then(|| FIRST_PORT + first..FIRST_PORT + first + width)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_port_is_reused_when_the_search_wraps_around() {
        let (mut offset, mut given) = (u32::from(PORT_COUNT) - 100, BTreeSet::new());
        for width in [40, 1, 1, 60, 1, 40, 1, 1, 60, 1] {
            for port in port_range(offset, width).into_iter().flatten() {
                assert!(
                    (FIRST_PORT..FIRST_PORT + PORT_COUNT).contains(&port) && given.insert(port),
                    "{port}"
                );
            }
            offset += u32::from(width);
        }
        assert_eq!(given.len(), 206 - 60, "only the range across the limit should be skipped");
    }
}
