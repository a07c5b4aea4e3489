//! The error of a backup, a restore or a change to a repository.

use quorate_client::{Error, TxnError};

/// The result type of this crate.
pub type BackupResult<T = ()> = Result<T, BackupError>;

/// A failed operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct BackupError {
    /// What has failed, and what to do about it.
    pub message: String,
    /// The SDK error that caused the failure, if there is one.
    pub cause: Option<Box<Error>>,
    /// Whether the operation may have taken effect in part or in full, whatever `cause` says.
    pub may_have_applied: bool,
}

impl BackupError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), cause: None, may_have_applied: false }
    }

    /// Creates the error of a change that may have been applied.
    pub(crate) fn undetermined(message: impl Into<String>) -> Self {
        Self { may_have_applied: true, ..Self::new(message) }
    }

    /// Marks a failure that came after a change, which `done` describes.
    pub(crate) fn after(self, done: &str) -> Self {
        Self { message: format!("{done}, but: {}", self.message), may_have_applied: true, ..self }
    }
}

impl From<Error> for BackupError {
    fn from(error: Error) -> Self {
        Self { message: error.to_string(), cause: Some(Box::new(error)), may_have_applied: false }
    }
}

impl From<TxnError> for BackupError {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Failed(error) => error.into(),
            error if error.is_undetermined() => Self::undetermined(error.to_string()),
            error => Self::new(error.to_string()),
        }
    }
}

/// Adds the advice for an operation that can be resumed.
pub(crate) fn with_resume_hint(error: BackupError) -> BackupError {
    let message = format!("{}; fix that, then rerun the command to resume", error.message);
    BackupError { message, ..error }
}

/// Converts the error of a backup's read. A denial names the required role instead of the key.
pub(crate) fn with_required_role(error: Error) -> BackupError {
    if !error.is_permission_denied() {
        return error.into();
    }
    let message = "permission denied: this certificate lacks the role read on all keys, which a \
                   backup needs; an admin can add it with `quorate role grant NAME=read`";
    BackupError { message: message.to_owned(), ..BackupError::from(error) }
}
