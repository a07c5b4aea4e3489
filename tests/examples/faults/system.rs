//! Creates namespaces and runs system tools.

use std::io::{self, Write as _};
use std::process::{Command, Stdio};

/// Proof that this process has left the machine's network and mount namespaces.
#[derive(Clone, Copy)]
pub(crate) struct Isolated(());

/// Moves this process into new network and mount namespaces. It must have only one thread.
pub(crate) fn isolate() -> io::Result<Isolated> {
    unshare()?;
    run(Command::new("mount").args(["--make-rprivate", "/"]), "");
    Ok(Isolated(()))
}

/// Moves the calling thread and its future children into new network and mount namespaces.
pub(crate) fn unshare() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use rustix::thread::{UnshareFlags, unshare_unsafe};
        // SAFETY: the table of file descriptors stays shared.
        Ok(unsafe { unshare_unsafe(UnshareFlags::NEWNET | UnshareFlags::NEWNS) }?)
    }
    #[cfg(not(target_os = "linux"))]
    Err(io::ErrorKind::Unsupported.into())
}

/// Runs a tool with `input` on its stdin, and panics if it fails.
pub(crate) fn run(command: &mut Command, input: &str) {
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
    let mut child = child.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{command:?} failed on {input:?}");
}
