//! A `quorate start` process on loopback that ends with the command that started it.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use super::lock::DirLock;
use super::ports;
use super::spawn::{self, Attachment};
use crate::exit::{CliFailure, CliResult};

/// The first ports to try: below those of other temporary clusters.
const PORTS: std::ops::Range<u16> = 10_000..12_000;
const PORTS_PER_NODE: u16 = 4;
const POLL: Duration = Duration::from_millis(50);

/// A running node, which is killed on drop.
pub struct TemporaryNode {
    /// The node's `HOST:PORT`.
    pub address: String,
    name: String,
    log: PathBuf,
    child: Child,
}

impl TemporaryNode {
    /// Starts a node in `dir/name` on free ports, and waits until it serves.
    ///
    /// # Errors
    /// The node exits, or does not serve by the deadline.
    pub async fn start(
        dir: &Path,
        name: &str,
        flags: &[&str],
        deadline: Instant,
    ) -> CliResult<Self> {
        let _ports_lock = DirLock::lock_ports().await;
        let is_free = |first: &u16| (*first..first + PORTS_PER_NODE).all(ports::is_free);
        let port = PORTS.step_by(10).skip(std::process::id() as usize % 20 * 5).find(is_free);
        let port =
            port.ok_or_else(|| CliFailure::error("no free ports found: stop unneeded servers"))?;
        let (address, log) = (format!("127.0.0.1:{port}"), dir.join(format!("logs/{name}.log")));
        let mut arguments = vec![
            "start".to_owned(),
            format!("--data={}", dir.join(name).display()),
            format!("--advertise={address}"),
        ];
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let child = spawn::spawn(name, arguments, &log, Attachment::ThisProcess)?;
        let mut node = Self { address, name: name.to_owned(), log, child };
        while !std::fs::read_to_string(&node.log).is_ok_and(|log| log.contains("serving as")) {
            if node.has_exited()? || Instant::now() >= deadline {
                let log = node.log.display();
                return Err(CliFailure::error(format!("{name} does not serve; see {log}")));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(node)
    }

    /// Returns true if the process has exited with code 0.
    ///
    /// # Errors
    /// The process has failed.
    pub fn has_exited(&mut self) -> CliResult<bool> {
        match self.child.try_wait() {
            Ok(None) => Ok(false),
            Ok(Some(status)) if status.success() => Ok(true),
            Ok(Some(_)) | Err(_) => Err(spawn::exit_error(&self.name, &self.log)),
        }
    }
}

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
