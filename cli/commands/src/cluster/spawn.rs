//! Starts one process of a local cluster, detached from the calling command.

use std::fs;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::description::{ClusterDescription, ProcessDescription, ProcessRole};
use super::pid::ProcessIdentity;
use crate::exit::{CliFailure, CliResult};
use crate::logging::log_file;

/// Environment variables that child processes must not inherit. They would give all processes the
/// same address, directory or file, or give each one the whole cluster's memory budget.
const NOT_INHERITED: [&str; 14] = [
    "QUORATE_CONFIG",
    "QUORATE_ADVERTISE",
    "QUORATE_JOIN",
    "QUORATE_LABELS",
    "QUORATE_LISTEN",
    "QUORATE_LOG_FILE",
    "QUORATE_MEMBERS",
    "QUORATE_MEMORY_MIB",
    "QUORATE_NAME",
    "QUORATE_STATUS_ADDRESS",
    "QUORATE_TLS_CA",
    "QUORATE_TLS_CERT",
    "QUORATE_TLS_DIR",
    "QUORATE_TLS_KEY",
];
/// The hidden flag with which a server only checks that it could take the place of the running
/// process. Its value is the addresses of placement.
pub const CHECK_FLAG: &str = "check-restart";
/// Bytes read from the end of a log to explain why a process exited.
const TAIL_BYTES: u64 = 4096;

/// The context for starting a cluster's processes.
pub(super) struct Launch<'a> {
    /// The cluster's data directory.
    pub(super) dir: &'a Path,
    /// The cluster's description.
    pub(super) cluster: &'a ClusterDescription,
    /// How the processes are tied to this command.
    pub(super) attachment: Attachment,
}

/// How a process is tied to the command that starts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// Fully detached: the process has its own session.
    None,
    /// The process stays in this login session.
    ThisSession,
    /// The process stays in this login session and dies with the command. On Linux this holds
    /// however the command exits; elsewhere only if the command can still kill it.
    ThisProcess,
}

impl Launch<'_> {
    /// Starts a member.
    ///
    /// # Errors
    /// The process cannot be started, or exits immediately.
    pub(super) fn start(&self, member: &ProcessDescription) -> CliResult<ProcessIdentity> {
        let log_path = ClusterDescription::log_of(self.dir, member);
        let child = spawn(&member.name(), self.arguments(member), &log_path, self.attachment)?;
        ProcessIdentity::of(child.id()).ok_or_else(|| self.exit_error(member))
    }

    /// Checks that a running member could be started again, by a trial with the same program,
    /// arguments and environment. Blocks.
    ///
    /// # Errors
    /// Returns why it could not.
    pub(super) fn check_restart(&self, member: &ProcessDescription) -> Result<(), String> {
        let log_path = ClusterDescription::log_of(self.dir, member);
        open_log(&log_path).map_err(|error| format!("{}: {error}", log_path.display()))?;
        let program = std::env::current_exe()
            .map_err(|error| format!("this program's own path is unknown: {error}"))?;
        if !program.exists() {
            return Err("this program has been removed or replaced since it started".to_owned());
        }
        let mut command = server_command(&program, self.arguments(member));
        command.arg(format!("--{CHECK_FLAG}={}", self.cluster.placement_addresses().join(",")));
        let output = command.output().map_err(|error| format!("{}: {error}", program.display()))?;
        if output.status.success() {
            return Ok(());
        }
        let stderr = format!("\n{}", String::from_utf8_lossy(&output.stderr));
        Err(match stderr.rsplit_once("\nquorate: ") {
            Some((_, message)) => message.trim_end().to_owned(),
            None => format!("its trial ended with {}{}", output.status, stderr.trim_end()),
        })
    }

    /// Builds the error for a process that has exited, from its final error or the end of its log.
    pub(super) fn exit_error(&self, member: &ProcessDescription) -> CliFailure {
        exit_error(&member.name(), &ClusterDescription::log_of(self.dir, member))
    }

    fn arguments(&self, member: &ProcessDescription) -> Vec<String> {
        let data = ClusterDescription::data_dir_of(self.dir, member);
        let listen = format!("--listen={}", member.address);
        let mut arguments = match member.role {
            ProcessRole::Etcd => vec![member.role.to_string(), "serve".to_owned(), listen],
            ProcessRole::Placement | ProcessRole::Store => vec![
                member.role.to_string(),
                listen,
                format!("--status-address={}", member.status_address),
                format!("--data={}", data.display()),
            ],
        };
        let placement = format!("--placement={}", self.cluster.placement_addresses().join(","));
        let config = self.dir.join(format!("{}.toml", member.role));
        match member.role {
            ProcessRole::Placement => {
                let replicas = self.cluster.replicas();
                arguments.push(format!("--id={}", member.number));
                // Pass the initial members, so that a member that lost its data contacts the others
                // and detects the loss. If they are unknown, the member reads them from its data
                // directory.
                let founders = self.cluster.founders();
                if !founders.is_empty() {
                    arguments.push(format!("--members={}", founders.join(",")));
                }
                arguments.push(format!("--initial-stores={replicas}"));
                arguments.push(format!("--replicas={replicas}"));
            }
            ProcessRole::Etcd => {
                arguments.extend([placement, super::memory::gateway_flag(self.cluster)])
            }
            ProcessRole::Store => {
                arguments.push(placement);
                arguments.extend(super::memory::store_flag(self.cluster, &config));
            }
        }
        arguments
            .extend(self.cluster.certificate_dir().into_iter().flat_map(super::tls::node_flags));
        if config.is_file() {
            arguments.push(format!("--config={}", config.display()));
        }
        arguments
    }
}

/// Starts this program as the server `name`, with its output appended to `log_path`.
pub(super) fn spawn(
    name: &str,
    arguments: Vec<String>,
    log_path: &Path,
    attachment: Attachment,
) -> CliResult<Child> {
    let failed = |what: &str, error: &io::Error| {
        CliFailure::error(format!("{name} cannot be started: {what}: {error}"))
    };
    let program =
        own_program().map_err(|error| failed("this program's own path is unknown", &error))?;
    let open = || open_log(log_path).and_then(|log| Ok((log.try_clone()?, log)));
    let (log, errors) = open().map_err(|error| failed(&log_path.display().to_string(), &error))?;
    let mut command = server_command(&program, arguments);
    command.stdout(log).stderr(errors);
    // SAFETY: only calls that are allowed between fork and exec; nothing is allocated.
    unsafe {
        command.pre_exec(move || {
            // Shield the child from the terminal's hangup and Ctrl-C.
            if attachment == Attachment::None {
                rustix::process::setsid()?;
                return Ok(());
            }
            libc::signal(libc::SIGHUP, libc::SIG_IGN);
            rustix::process::setpgid(None, None)?;
            #[cfg(target_os = "linux")]
            if attachment == Attachment::ThisProcess {
                use rustix::process::{Signal, set_parent_process_death_signal};
                set_parent_process_death_signal(Some(Signal::KILL))?;
            }
            Ok(())
        });
    }
    command.spawn().map_err(|error| failed("spawn", &error))
}

/// Returns a path of this program. On Linux, that works even if its file was removed or replaced
/// while the process that is to be restarted shut down.
fn own_program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    Ok(if cfg!(target_os = "linux") && !path.exists() { "/proc/self/exe".into() } else { path })
}

fn server_command(program: &Path, arguments: Vec<String>) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    for variable in NOT_INHERITED {
        command.env_remove(variable);
    }
    command
}

fn open_log(path: &Path) -> io::Result<fs::File> {
    path.parent().map(fs::create_dir_all).transpose()?;
    log_file::open_for_append(path)
}

/// Builds the error for the server `name`, which has exited, from its log at `path`.
pub(super) fn exit_error(name: &str, path: &Path) -> CliFailure {
    let last = tail(path).unwrap_or_default();
    // A failing command ends its output with a line that starts with "quorate: ".
    if let Some(message) = last.lines().last().and_then(|line| line.strip_prefix("quorate: ")) {
        return CliFailure::error(format!("{name} exited: {message}"));
    }
    let last: Vec<&str> = last.lines().rev().take(3).collect();
    let mut message = format!("{name} exited; its log ({}) ends with:", path.display());
    for line in last.iter().rev() {
        message.push_str("\n  ");
        message.push_str(line);
    }
    CliFailure::error(message)
}

fn tail(path: &Path) -> io::Result<String> {
    let mut file = fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
