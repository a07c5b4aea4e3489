//! A command that runs beside a test.

use std::process::{Child, Command};

use super::spawner;

/// Killed with SIGKILL when dropped.
pub struct BackgroundCommand(Child);

impl BackgroundCommand {
    /// Starts it.
    ///
    /// # Panics
    /// When it cannot be started.
    pub fn start(command: Command) -> Self {
        let program = command.get_program().to_owned();
        Self(spawner::spawn(command).unwrap_or_else(|error| panic!("{program:?}: {error}")))
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// How it has ended.
    ///
    /// # Errors
    /// It has not yet.
    pub fn ended(&mut self) -> Result<std::process::ExitStatus, String> {
        self.0.try_wait().map_err(|error| error.to_string())?.ok_or_else(|| "it runs".to_owned())
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
