//! Runs CLI commands.

use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::program;

/// Default timeout of a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval at which a command is polled for its exit.
const POLL: Duration = Duration::from_millis(5);

/// Returns a `quorate` command that inherits no settings and keeps its CLI state in `home`.
pub(super) fn command(home: &Path) -> Command {
    isolated(Command::new(program()), home)
}

/// Isolates `command` from the caller's `QUORATE_*` variables and keeps its CLI state in `home`.
pub fn isolated(mut command: Command, home: &Path) -> Command {
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("QUORATE_")) {
            command.env_remove(name);
        }
    }
    // A test must never reach a node that the package runs on this machine.
    command.env("QUORATE_NODE_CONFIG", "");
    command.env("XDG_STATE_HOME", home.join("state")).env_remove("RUST_LOG").current_dir(home);
    command
}

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The arguments, for failure messages.
    pub command_line: String,
    /// The exit code; -1 after a signal.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts the exit code and returns `self`.
    ///
    /// # Panics
    /// If the code differs. The message includes the command's output.
    #[track_caller]
    pub fn with_code(self, code: i32) -> CommandOutput {
        assert_eq!(
            self.code, code,
            "`quorate {}` ended with {} instead of {code}\nstdout: {}\nstderr: {}",
            self.command_line, self.code, self.stdout, self.stderr
        );
        self
    }

    /// Asserts that the command failed with `code`, printed all of `fragments` on stderr and did
    /// not panic.
    ///
    /// # Panics
    /// If any of these checks fails.
    #[track_caller]
    pub fn assert_fails(self, code: i32, fragments: &[&str]) {
        let output = self.with_code(code);
        for fragment in fragments {
            assert!(
                output.stderr.contains(fragment),
                "`quorate {}` did not print {fragment:?}: {}",
                output.command_line,
                output.stderr
            );
        }
        for trace in ["panicked", "RUST_BACKTRACE", "stack backtrace"] {
            assert!(
                !output.stderr.contains(trace),
                "{} shows {trace}: {}",
                output.command_line,
                output.stderr
            );
        }
    }
}

/// Runs `quorate` in `home` and waits for it to exit.
///
/// # Panics
/// If it does not end within 90 s.
#[track_caller]
pub fn run(home: &Path, arguments: &[&str]) -> CommandOutput {
    run_to_exit(command(home).args(arguments), arguments)
}

/// Runs a prepared command and waits for it to exit.
#[track_caller]
pub fn run_to_exit(command: &mut Command, arguments: &[&str]) -> CommandOutput {
    finish_within(command, arguments, COMMAND_TIMEOUT)
}

/// Like [`run_to_exit`], with a custom timeout.
///
/// # Panics
/// If it does not end in time.
#[track_caller]
pub fn finish_within(
    command: &mut Command,
    arguments: &[&str],
    timeout: Duration,
) -> CommandOutput {
    let command_line: String = arguments.join(" ").chars().take(200).collect();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{} cannot be started: {error}", program().display()));
    let stdout = drain(child.stdout.take().expect("stdout is piped"));
    let stderr = drain(child.stderr.take().expect("stderr is piped"));
    let code = wait(&mut child, &command_line, timeout);
    let text = |reader: JoinHandle<String>| reader.join().expect("the pipe reader panicked");
    CommandOutput { command_line, code, stdout: text(stdout), stderr: text(stderr) }
}

#[track_caller]
fn wait(child: &mut Child, command_line: &str, timeout: Duration) -> i32 {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(status) = child.try_wait().expect("cannot poll the child process") {
            return status.code().unwrap_or(-1);
        }
        if Instant::now() >= deadline {
            // The child may have exited in the meantime.
            let _ = child.kill();
            let _ = child.wait();
            panic!("`quorate {command_line}` did not end within {timeout:?}");
        }
        std::thread::sleep(POLL);
    }
}

fn drain(mut pipe: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // After a read error, return what was read so far.
        let _ = pipe.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}
