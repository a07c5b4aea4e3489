//! A command that runs in the background of a test.

use std::process::{Child, Command};

use super::spawner;

/// A child process that is killed with SIGKILL when dropped.
pub struct BackgroundCommand(Child);

impl BackgroundCommand {
    /// Starts the command.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(command: Command) -> Self {
        let program = command.get_program().to_owned();
        Self(spawner::spawn(command).unwrap_or_else(|error| panic!("{program:?}: {error}")))
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Returns the exit status.
    ///
    /// # Errors
    /// If the process is still running.
    pub fn exit_status(&mut self) -> Result<std::process::ExitStatus, String> {
        self.0
            .try_wait()
            .map_err(|error| error.to_string())?
            .ok_or_else(|| "still running".to_owned())
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
