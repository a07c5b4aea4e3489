//! Identifies a process by its pid and start time.
//!
//! The OS reuses pids. Together with the start time a pid is unique, so an unrelated process is
//! never signalled.

use std::io;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

/// The identity of a local process, which may have exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProcessIdentity {
    /// The process id.
    pub pid: u32,
    /// The start time, in an OS-specific format.
    pub(crate) started: String,
}

impl ProcessIdentity {
    /// Returns the process that has this pid now, or `None` if there is none or it is a zombie.
    pub(crate) fn of(pid: u32) -> Option<Self> {
        Some(Self { pid, started: start_time(pid)? })
    }
    /// Returns whether this exact process is still running.
    pub(crate) fn is_alive(&self) -> bool {
        Self::of(self.pid).as_ref() == Some(self)
    }
    /// Sends a signal to this exact process. Returns false if it has exited.
    ///
    /// # Errors
    /// The process belongs to another user.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<bool> {
        if !self.is_alive() {
            return Ok(false);
        }
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(false);
        };
        match kill_process(pid, signal) {
            Ok(()) => Ok(true),
            Err(Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the process's start time in clock ticks since boot, together with the boot id.
#[cfg(target_os = "linux")]
fn start_time(pid: u32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let fields = fields_after_name(&stat)?;
    (!has_ended(&fields)?).then_some(format!("{}@{}", fields.get(19)?, boot.trim()))
}

/// Returns whether the process has exited. A zombie whose other threads still run has not, because
/// they could still write.
#[cfg(target_os = "linux")]
fn has_ended(fields: &[&str]) -> Option<bool> {
    let threads: u32 = fields.get(17)?.parse().ok()?;
    Some(matches!(*fields.first()?, "Z" | "X") && threads <= 1)
}

/// Returns the start time as `ps` prints it, for systems without `/proc`.
#[cfg(not(target_os = "linux"))]
fn start_time(pid: u32) -> Option<String> {
    let mut command = std::process::Command::new("ps");
    let output = command.args(["-o", "stat=,lstart=", "-p", &pid.to_string()]).output().ok()?;
    let line = String::from_utf8(output.stdout).ok()?;
    let (state, start) = line.trim().split_once(char::is_whitespace)?;
    (!state.starts_with('Z')).then_some(start.trim().to_owned())
}

/// Returns the fields of `/proc/PID/stat` after the process name, starting with the state. The name
/// may contain spaces and parentheses.
pub fn fields_after_name(stat: &str) -> Option<Vec<&str>> {
    Some(stat.rsplit_once(')')?.1.split_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_recycled_pid_is_another_process() {
        let me = ProcessIdentity::of(std::process::id()).unwrap();
        assert!(me.is_alive());
        let earlier = ProcessIdentity { started: format!("0{}", me.started), ..me.clone() };
        assert!(!earlier.is_alive());
        // SIGCONT has no effect on a running process.
        assert!(me.signal(Signal::CONT).unwrap());
        assert!(!earlier.signal(Signal::KILL).unwrap(), "a recycled pid is not signalled");
    }

    #[test]
    fn an_ended_process_is_not_alive_even_before_it_is_reaped() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let identity = ProcessIdentity::of(child.id()).unwrap();
        assert!(identity.signal(Signal::TERM).unwrap());
        while identity.is_alive() {
            std::thread::yield_now();
        }
        child.wait().unwrap();
        assert!(!identity.signal(Signal::TERM).unwrap());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_process_runs_until_its_last_thread_has_ended() {
        let stat = |state: &str, threads: u32| {
            let line = format!("7 (a) {state} 1 7 7 0 -1 4 0 0 0 0 0 0 0 0 20 0 {threads} 0 99 0");
            has_ended(&fields_after_name(&line).unwrap()).unwrap()
        };
        assert!(stat("Z", 1) && stat("X", 0));
        assert!(!stat("Z", 2) && !stat("S", 1));
        let own = std::fs::read_to_string("/proc/self/stat").unwrap();
        assert!(fields_after_name(&own).unwrap()[17].parse::<u32>().unwrap() >= 1);
    }

    #[test]
    fn a_name_with_parentheses_does_not_shift_the_fields() {
        assert_eq!(fields_after_name("7 (a) b (c) S 1 2").unwrap(), ["S", "1", "2"]);
        assert_eq!(fields_after_name("no name"), None);
    }
}
