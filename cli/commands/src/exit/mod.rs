//! Exit codes, and the error message that a failed command prints on stderr.
//!
//! - 0: healthy, or done.
//! - 1: error, including usage errors.
//! - 2: degraded, partly done, or not known yet (such as health after a placement failover).
//! - 3: unavailable; the cluster does not respond.
//! - 4: mismatch in `kv cas`, or a false condition in `txn run`.
//!
//! A script may repeat a write after 1 or 3, so a write that may have been applied exits with 2. The
//! conversions in this module are the only place that gives an SDK error its code.

use std::process::ExitCode;

use quorate_backup::error::BackupError;
use quorate_client::{Error, TxnError};

/// The exit code of a command that ends early or fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// Success, for an early exit that needs no message, such as after a closed pipe.
    Done,
    /// Invalid input, a problem with the environment, or a rejected request.
    Error,
    /// The cluster is degraded, the command succeeded only in part, or the result is not known yet.
    /// `quorate may-stop` also uses this code for "no".
    Degraded,
    /// The cluster does not respond.
    Unavailable,
    /// A compare-and-swap found an unexpected value and wrote nothing, or a condition was false.
    Mismatch,
}

impl Code {
    /// Returns the code of a command that ends with `error` and has changed nothing before.
    pub(crate) fn of(error: &Error) -> Self {
        match error {
            Error::Undetermined { .. } | Error::Partial { .. } => Self::Degraded,
            Error::Unavailable { .. } | Error::Timeout { .. } | Error::NoQuorum { .. } => {
                Self::Unavailable
            }
            Error::InvalidArgument(_) | Error::WrongCluster { .. } | Error::Refused { .. } => {
                Self::Error
            }
        }
    }

    fn number(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Error => 1,
            Self::Degraded => 2,
            Self::Unavailable => 3,
            Self::Mismatch => 4,
        }
    }
}

impl From<Code> for ExitCode {
    fn from(code: Code) -> Self {
        Self::from(code.number())
    }
}

/// A command's failure: an exit code and a message that says what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliFailure {
    /// The process's exit code.
    pub code: Code,
    /// The message for stderr; empty if the command has already printed everything.
    pub message: String,
    /// The SDK error that caused the failure, for callers that add advice to the message.
    pub(crate) cause: Option<Box<Error>>,
}

impl CliFailure {
    /// Creates a failure with the given exit code.
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), cause: None }
    }
    /// Creates a failure with exit code 1.
    pub fn error(message: impl Into<String>) -> Self {
        Self::new(Code::Error, message)
    }
    /// Creates a failure with exit code 3.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Code::Unavailable, message)
    }
    /// Creates a failure with exit code 2, for a change that may have been applied.
    pub(crate) fn undetermined(message: impl Into<String>) -> Self {
        Self::new(Code::Degraded, message)
    }
    /// Creates a failure that only sets the exit code.
    pub fn quiet(code: Code) -> Self {
        Self::new(code, "")
    }
    /// Marks a failure that came after the command had changed something, which `done` describes.
    /// The exit code becomes 2, because 1 and 3 would suggest that nothing has changed.
    pub(crate) fn after(self, done: &str) -> Self {
        if self.code == Code::Done {
            return self;
        }
        Self { code: Code::Degraded, message: format!("{done}, but: {}", self.message), ..self }
    }
}

impl From<Error> for CliFailure {
    fn from(error: Error) -> Self {
        let mut message = error.to_string();
        if let Error::Refused { operation: "connect", reason } = &error
            && quorate_proto::tls::is_host_mismatch(reason)
        {
            message += "; if this is a forwarded port, pass one of them as --tls-server-name";
        }
        Self { code: Code::of(&error), message, cause: Some(Box::new(error)) }
    }
}

impl From<TxnError> for CliFailure {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Failed(error) => error.into(),
            error if error.is_undetermined() => Self::undetermined(error.to_string()),
            error => Self::error(error.to_string()),
        }
    }
}

impl From<BackupError> for CliFailure {
    fn from(BackupError { message, cause, may_have_applied }: BackupError) -> Self {
        let code = match may_have_applied {
            true => Code::Degraded,
            false => cause.as_deref().map_or(Code::Error, Code::of),
        };
        Self { code, message, cause }
    }
}

/// The result type of every command.
pub type CliResult<T = ()> = Result<T, CliFailure>;

/// Ends the process without running exit handlers. Does not flush stdout, which may be blocked.
///
/// Those would destroy RocksDB's static objects while other threads still use or close a database,
/// which crashes the process. Waiting for these threads could take as long as a disk hangs.
pub fn exit_process(code: ExitCode) -> ! {
    // `ExitCode` has no accessor for its number.
    let number = (0..=u8::MAX).find(|number| ExitCode::from(*number) == code).unwrap_or(1);
    // SAFETY: the call accesses no memory and does not return.
    unsafe { libc::_exit(number.into()) }
}

#[cfg(test)]
mod tests;
