//! One server process of a test cluster, which can be killed, paused and restarted.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, Signal, WaitId, WaitIdOptions, setrlimit, waitid};
use serde_json::Value;

use super::http::{self, HttpPage};
use super::{Proxy, pid, program, send_signal, spawner, until};

/// Timeout for a process to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// A server process, running or stopped.
#[derive(Debug)]
pub struct TestProcess {
    /// The name, such as `store-1`.
    pub name: String,
    /// `HOST:PORT` for clients and other processes.
    pub address: String,
    /// `HOST:PORT` of its status pages.
    pub status_address: String,
    /// The data directory.
    pub data: PathBuf,
    /// The binary for the next start.
    pub program: PathBuf,
    advertised: Option<String>,
    home: PathBuf,
    launcher: Vec<String>,
    arguments: Vec<String>,
    environment: Vec<(&'static str, OsString)>,
    log: PathBuf,
    open_files: Option<(u64, u64)>,
    child: Option<Child>,
    is_paused: AtomicBool,
}

impl TestProcess {
    /// Prepares a process on free ports without starting it. `role` is the subcommand, and
    /// `extra_flags` holds flags beyond the addresses and the data directory.
    pub fn new(home: &Path, role: &str, number: usize, extra_flags: Vec<String>) -> TestProcess {
        let (address, status_address) = super::free_pair();
        TestProcess::at(
            home,
            role,
            &format!("{role}-{number}"),
            (address, status_address),
            extra_flags,
        )
    }

    /// Prepares an etcd gateway on a free port without starting it.
    pub fn gateway(home: &Path, number: usize, flags: Vec<String>) -> TestProcess {
        let mut gateway = TestProcess::new(home, "etcd", number, Vec::new());
        gateway.status_address = gateway.address.clone();
        gateway.arguments =
            vec!["etcd".to_owned(), "serve".to_owned(), format!("--listen={}", gateway.address)];
        flags.iter().for_each(|flag| gateway.replace_flag(flag));
        gateway
    }

    /// Like [`TestProcess::new`], with an explicit name and addresses.
    pub fn at(
        home: &Path,
        role: &str,
        name: &str,
        (address, status_address): (String, String),
        extra_flags: Vec<String>,
    ) -> TestProcess {
        let data = home.join(name);
        let arguments = vec![
            role.to_owned(),
            format!("--listen={address}"),
            format!("--status-address={status_address}"),
            format!("--data={}", data.display()),
        ];
        let (name, home) = (name.to_owned(), home.to_owned());
        let log = home.join(format!("{name}.log"));
        let (environment, child) = (Vec::new(), None);
        let mut node = TestProcess {
            name,
            address,
            status_address,
            data,
            program: program(),
            advertised: None,
            home,
            launcher: Vec::new(),
            arguments,
            environment,
            log,
            open_files: None,
            child,
            is_paused: AtomicBool::new(false),
        };
        extra_flags.iter().for_each(|flag| node.replace_flag(flag));
        let home = node.home.clone();
        super::many_cores::show_requested_cores(&mut node, &home);
        node
    }

    /// Sets or replaces a flag (`--name=value`) for the next start.
    pub fn replace_flag(&mut self, flag: &str) {
        let name = flag.split_once('=').map_or(flag, |(name, _)| name);
        let is_same = |argument: &String| {
            argument.split_once('=').is_some_and(|(argument, _)| argument == name)
        };
        self.arguments.retain(|argument| !is_same(argument));
        self.arguments.push(flag.to_owned());
    }

    /// Replaces all arguments for the next start.
    pub fn set_arguments(&mut self, arguments: Vec<String>) {
        self.arguments = arguments;
    }

    /// Sets a command that runs the program from the next start, such as `nsenter`. It must not fork.
    pub fn set_launcher(&mut self, launcher: Vec<String>) {
        self.launcher = launcher;
    }

    /// Changes the listen and status addresses for the next start.
    pub fn move_to(&mut self, (address, status_address): (String, String)) {
        self.replace_flag(&format!("--listen={address}"));
        self.replace_flag(&format!("--status-address={status_address}"));
        (self.address, self.status_address) = (address, status_address);
    }

    /// Sets the address that the process advertises from the next start.
    pub fn advertise(&mut self, address: String) {
        self.replace_flag(&format!("--advertise={address}"));
        self.advertised = Some(address);
    }

    /// Starts a proxy in front of the process, and advertises its address from the next start.
    pub fn advertise_proxy(&mut self) -> Proxy {
        let proxy = Proxy::start(self.address.clone());
        self.advertise(proxy.address());
        proxy
    }

    /// Returns the address from [`TestProcess::advertise`], or else the listen address.
    pub fn advertised_address(&self) -> String {
        self.advertised.as_ref().unwrap_or(&self.address).clone()
    }

    /// Sets an environment variable for the next start.
    pub fn set_variable(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.environment.push((name, value.into()));
    }

    /// Adds a library to those that are preloaded from the next start.
    pub fn preload(&mut self, library: &Path) {
        let earlier = self.environment.iter().rfind(|(name, _)| *name == "LD_PRELOAD");
        let mut libraries = earlier.map_or_else(OsString::new, |(_, value)| value.clone());
        libraries.extend([":".as_ref(), library.as_os_str()]);
        self.set_variable("LD_PRELOAD", libraries);
    }

    /// Sets the soft and hard limits on open files for the next start.
    pub fn limit_open_files(&mut self, soft: u64, hard: u64) {
        self.open_files = Some((soft, hard));
    }

    /// Sets the log file for the next start.
    pub fn log_to(&mut self, path: &Path) {
        self.log = path.to_owned();
    }

    /// Starts or restarts the process with its current arguments.
    ///
    /// # Panics
    /// If it is already running or cannot be spawned.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let log = log.unwrap_or_else(|error| panic!("{}: {error}", self.log.display()));
        let errors = log.try_clone().expect("cannot duplicate the log file handle");
        let words: Vec<&Path> =
            self.launcher.iter().map(Path::new).chain([&*self.program]).collect();
        let mut command = program::isolated(std::process::Command::new(words[0]), &self.home);
        command.args(&words[1..]);
        command.envs(self.environment.iter().cloned());
        command.args(&self.arguments).stdin(Stdio::null()).stdout(log).stderr(errors);
        if let Some((soft, hard)) = self.open_files {
            let limit = Rlimit { current: Some(soft), maximum: Some(hard) };
            // SAFETY: one system call between fork and exec; nothing is allocated.
            unsafe { command.pre_exec(move || Ok(setrlimit(Resource::Nofile, limit)?)) };
        }
        let child = spawner::spawn(command);
        self.child = Some(child.unwrap_or_else(|error| panic!("{}: {error}", self.name)));
    }

    /// Returns the process id if it is running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns true if it was started and has exited by itself.
    pub fn has_exited(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().is_ok_and(|it| it.is_some()))
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Panics
    /// If it is not running.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        let status = self.wait_for_exit(KILL_TIMEOUT);
        assert_eq!(
            status.signal(),
            Some(Signal::KILL.as_raw()),
            "{} ended before the kill",
            self.name
        );
    }

    /// Sends SIGTERM. Use [`TestProcess::wait_for_exit`] to wait for the exit.
    ///
    /// # Panics
    /// If it is not running.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGHUP.
    ///
    /// # Panics
    /// If it is not running.
    pub fn hang_up(&self) {
        self.signal(Signal::HUP);
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    ///
    /// # Panics
    /// If it is not running.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let id = pid(self.pid().expect("the process was just signalled"));
        // With `NOWAIT`, a child that has exited is not reaped.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(id), options).unwrap_or_else(|error| panic!("{}: {error}", self.name));
        self.is_paused.store(true, Ordering::Relaxed);
    }

    /// Sends SIGCONT.
    ///
    /// # Panics
    /// If it is not running.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
        self.is_paused.store(false, Ordering::Relaxed);
    }

    /// Waits for the process to exit and returns its status.
    ///
    /// # Panics
    /// If it does not end within `timeout`, or was not started.
    #[track_caller]
    pub fn wait_for_exit(&mut self, timeout: Duration) -> ExitStatus {
        let child = self.child.as_mut().unwrap_or_else(|| panic!("{} is not running", self.name));
        let what = format!("{} exits", self.name);
        let status = until(&what, timeout, || {
            let status = child.try_wait().map_err(|error| error.to_string())?;
            status.ok_or_else(|| "still running".to_owned())
        });
        self.child = None;
        self.is_paused.store(false, Ordering::Relaxed);
        status
    }

    /// Waits for the process to exit with code 1 and a last log line that contains all of
    /// `fragments`.
    ///
    /// # Panics
    /// If it exits in another way, or not within `timeout`.
    #[track_caller]
    pub fn assert_exits_with_error(&mut self, timeout: Duration, fragments: &[&str]) {
        let status = self.wait_for_exit(timeout);
        let log = self.log_text();
        let last = log.lines().last().unwrap_or_default();
        assert_eq!(status.code(), Some(1), "{} ended with {status}: {log}", self.name);
        for fragment in fragments {
            assert!(
                last.contains(fragment),
                "the last log line of {} lacks {fragment:?}: {log}",
                self.name
            );
        }
        assert!(!log.contains("panicked"), "{} panicked: {log}", self.name);
    }

    /// Fetches `path` from the status server.
    ///
    /// # Errors
    /// On a connection error, a timeout or a malformed response, or if the process is paused.
    pub fn page(&self, path: &str) -> io::Result<HttpPage> {
        if self.is_paused.load(Ordering::Relaxed) {
            return Err(io::Error::other("the process is paused"));
        }
        http::get(&self.status_address, path)
    }

    /// Fetches and parses `/health`.
    ///
    /// # Errors
    /// If [`TestProcess::page`] fails or the body is not JSON.
    pub fn health(&self) -> io::Result<Value> {
        let page = self.page("/health")?;
        serde_json::from_str(&page.body).map_err(io::Error::other)
    }

    /// Waits until the process serves requests.
    ///
    /// # Panics
    /// If it does not within `timeout`, or the process ended.
    #[track_caller]
    pub fn wait_ready(&mut self, timeout: Duration) {
        let name = self.name.clone();
        until(&format!("{name} is ready"), timeout, || {
            if let Some(status) = self.child.as_mut().and_then(|child| child.try_wait().ok()?) {
                panic!("{name} ended with {status}: {}", self.log_text());
            }
            match self.page("/ready?local=1") {
                Ok(page) if page.status == 200 => Ok(()),
                Ok(page) => Err(page.body),
                Err(error) => Err(error.to_string()),
            }
        });
    }

    /// Returns the path of the log file.
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// Returns the whole log, or an empty string if it is not a regular file.
    pub fn log_text(&self) -> String {
        match fs::metadata(&self.log) {
            Ok(log) if log.is_file() => fs::read_to_string(&self.log).unwrap_or_default(),
            Ok(_) | Err(_) => String::new(),
        }
    }

    fn signal(&self, signal: Signal) {
        send_signal(self.pid().unwrap_or_else(|| panic!("{} is not running", self.name)), signal);
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // Ignore errors: the process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
