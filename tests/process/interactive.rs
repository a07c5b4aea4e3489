//! Runs interactive commands through pipes or a pseudo-terminal.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_test_support::{Cluster, CommandOutput, isolated, program, send_signal, until};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Signal, ioctl_tiocsctty, setsid};
use rustix::pty::{grantpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use crate::RECOVERY_TIMEOUT;

/// Builds a shell command in which `$Q` is the binary, configured to find the cluster.
pub(crate) fn script(shell: &str, cluster: &Cluster, line: &str) -> Command {
    let mut command = isolated(Command::new(shell), cluster.home());
    command.args(["-c", line]).env("Q", program());
    command.env("QUORATE_PLACEMENT", cluster.placement_addresses().join(","));
    command
}

/// Like `script`, for `sh` with colours enabled.
fn shell(cluster: &Cluster, line: &str) -> Command {
    let mut command = script("sh", cluster, line);
    command.env("TERM", "xterm").env_remove("NO_COLOR");
    command
}

/// Runs a line of `sh`, in which `$Q` is the binary, and waits for it to exit.
pub(crate) fn sh(cluster: &Cluster, line: &str) -> CommandOutput {
    let output = shell(cluster, line).output().unwrap();
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    CommandOutput {
        command_line: line.to_owned(),
        code: output.status.code().unwrap_or(-1),
        stdout,
        stderr,
    }
}

pub(crate) struct InteractiveCommand {
    child: Child,
    input: File,
    /// The output (stdout and stderr) after the last match of `expect`.
    unread: Arc<Mutex<Vec<u8>>>,
}

impl InteractiveCommand {
    pub(crate) fn piped(cluster: &Cluster, line: &str) -> Self {
        let mut command = shell(cluster, &format!("exec {line} 2>&1"));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        Self::new(child, OwnedFd::from(input).into(), output)
    }

    pub(crate) fn on_terminal(cluster: &Cluster, line: &str) -> Self {
        // Without `CLOEXEC`, the children of other tests would keep the terminal open.
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let ours = File::from(open("/dev/ptmx", flags, Mode::empty()).unwrap());
        grantpt(&ours).and_then(|()| unlockpt(&ours)).unwrap();
        let theirs = open(ptsname(&ours, Vec::new()).unwrap(), flags, Mode::empty()).unwrap();
        resize(&ours, 120);
        let mut command = shell(cluster, &format!("exec {line} 2>&1"));
        command.stdin(theirs.try_clone().unwrap()).stdout(theirs.try_clone().unwrap());
        // SAFETY: three system calls that are allowed between fork and exec.
        unsafe {
            command.pre_exec(move || {
                // The tests themselves may run under `nohup`.
                libc::signal(libc::SIGHUP, libc::SIG_DFL);
                Ok(setsid().and_then(|_| ioctl_tiocsctty(&theirs))?)
            })
        };
        Self::new(command.spawn().unwrap(), ours.try_clone().unwrap(), ours)
    }

    fn new(child: Child, input: File, output: impl Read + Send + 'static) -> Self {
        let unread = Arc::new(Mutex::new(Vec::new()));
        let (buffer, mut responses) = (Arc::clone(&unread), input.try_clone().unwrap());
        std::thread::spawn(move || {
            for byte in io::BufReader::new(output).bytes().map_while(Result::ok) {
                let mut buffer = buffer.lock();
                buffer.push(byte);
                // Respond to a line editor's cursor position query. The editor may have exited, so
                // a write error is ignored.
                if buffer.ends_with(b"\x1b[6n") {
                    let _ = responses.write_all(b"\x1b[1;1R");
                }
            }
        });
        Self { child, input, unread }
    }

    pub(crate) fn send(&mut self, keys: &str) -> &mut Self {
        self.input.write_all(keys.as_bytes()).unwrap();
        self
    }

    /// Waits for `text` and returns the output before it.
    #[track_caller]
    pub(crate) fn expect(&self, text: &str) -> String {
        until(&format!("{text:?} is written"), RECOVERY_TIMEOUT, || {
            let mut unread = self.unread.lock();
            let at = unread.windows(text.len()).position(|part| part == text.as_bytes());
            let at = at.ok_or_else(|| format!("{:?}", String::from_utf8_lossy(&unread)))?;
            Ok(String::from_utf8(unread.drain(..at + text.len()).take(at).collect()).unwrap())
        })
    }

    pub(crate) fn resize(&self, columns: u16) {
        resize(&self.input, columns);
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> &mut Self {
        send_signal(self.child.id(), signal);
        self
    }

    /// Waits for the exit code.
    #[track_caller]
    pub(crate) fn wait_for_exit(&mut self) -> Option<i32> {
        until("the command exits", RECOVERY_TIMEOUT, || {
            self.child.try_wait().unwrap().ok_or_else(String::new)
        })
        .code()
    }

    /// Returns whether the terminal is in raw mode: no echo and no line buffering.
    pub(crate) fn is_raw(&self) -> bool {
        let modes = tcgetattr(&self.input).unwrap().local_modes;
        !modes.intersects(LocalModes::ECHO | LocalModes::ICANON)
    }
}

impl Drop for InteractiveCommand {
    fn drop(&mut self) {
        // The child has usually exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn resize(terminal: &File, ws_col: u16) {
    tcsetwinsize(terminal, Winsize { ws_row: 24, ws_col, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
}
