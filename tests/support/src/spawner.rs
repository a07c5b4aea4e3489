//! Spawns child processes from one thread that lives as long as the test binary.
//!
//! Linux sends `PR_SET_PDEATHSIG` when the spawning *thread* exits, and test threads are
//! short-lived. With a dedicated thread, children outlive their test's threads but never the test
//! binary, even if it is killed.

use std::io;
use std::process::{Child, Command};
use std::sync::OnceLock;

use crossbeam_channel::{Sender, unbounded};

type SpawnJob = (Command, Sender<io::Result<Child>>);

/// Starts a child that dies with this process.
pub fn spawn(mut command: Command) -> io::Result<Child> {
    static SPAWNER: OnceLock<Sender<SpawnJob>> = OnceLock::new();
    bind_to_parent(&mut command);
    let spawner = SPAWNER.get_or_init(|| {
        let (sender, jobs) = unbounded::<SpawnJob>();
        std::thread::spawn(move || {
            for (mut command, reply) in jobs {
                // The caller is blocked on this channel.
                let _ = reply.send(command.spawn());
            }
        });
        sender
    });
    let (reply, child) = unbounded();
    let gone = |_| io::Error::other("the thread that starts processes is gone");
    spawner.send((command, reply)).map_err(|_| gone(()))?;
    child.recv().map_err(|_| gone(()))?
}

#[cfg(target_os = "linux")]
fn bind_to_parent(command: &mut Command) {
    use std::os::unix::process::CommandExt as _;

    use rustix::process::{Signal, set_parent_process_death_signal};
    // SAFETY: one system call that is allowed between fork and exec; nothing is allocated.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
}

#[cfg(not(target_os = "linux"))]
fn bind_to_parent(_command: &mut Command) {}
