//! Maps the SDK's errors to the exceptions of `quorate.errors`.

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;
use quorate_client::change_feed::FeedError;
use quorate_client::{Error, ErrorCategory, Timestamp, TxnError};

/// The flags of the commands that servers name in their errors, and what to write in Python instead.
const TLS_FLAGS: [&str; 2] = ["(--tls-ca, --tls-cert, --tls-key)", "(--tls-cert, --tls-key)"];
const TLS_ARGUMENT: &str = "(pass tls=quorate.Tls(ca, cert, key) to connect)";

/// An exception, which a task can build without the GIL.
pub(crate) struct Failure {
    class: &'static str,
    pub(crate) message: String,
    pub(crate) is_retryable: bool,
    detail: Detail,
}

enum Detail {
    None,
    Key(Bytes),
    Start(Timestamp),
    Progress { done: usize, total: usize },
}

impl Failure {
    fn new(class: &'static str, message: impl ToString) -> Self {
        Self { class, message: message.to_string(), is_retryable: false, detail: Detail::None }
    }

    pub(crate) fn invalid(reason: impl ToString) -> Self {
        Error::InvalidArgument(reason.to_string()).into()
    }

    pub(crate) fn closed() -> Self {
        Self::new("ClosedError", "the client is closed; connect again")
    }

    pub(crate) fn forked() -> Self {
        Self::new("ClosedError", "this belongs to the parent process; start it after the fork")
    }

    pub(crate) fn failed_range() -> Self {
        Self::new("ClosedError", "this range has failed; start another after its last key")
    }

    pub(crate) fn panicked() -> Self {
        Self::new("Error", "the call panicked; see stderr")
    }

    pub(crate) fn into_undetermined(self) -> Self {
        let message = format!("outcome unknown, the write may have been applied: {}", self.message);
        Self::new("UndeterminedError", message)
    }

    fn into_exception(self, py: Python<'_>) -> PyResult<PyErr> {
        let classes = CLASSES.get(py).expect("importing the package registers its exceptions");
        let message =
            TLS_FLAGS.iter().fold(self.message, |text, it| text.replace(it, TLS_ARGUMENT));
        let error = classes.bind(py).as_any().get_item(self.class)?.call1((message,))?;
        error.setattr("retryable", self.is_retryable)?;
        match self.detail {
            Detail::None => {}
            Detail::Key(key) => error.setattr("key", &key[..])?,
            Detail::Start(start) => error.setattr("start_ts", start.as_u64())?,
            Detail::Progress { done, total } => {
                error.setattr("done", done)?;
                error.setattr("total", total)?;
            }
        }
        Ok(PyErr::from_value(error))
    }
}

/// The exception classes by name.
static CLASSES: PyOnceLock<Py<PyDict>> = PyOnceLock::new();

/// Returns the classes of the first call. This module is loaded only once, but the package can be
/// imported again, and all its copies must catch the same exceptions.
#[pyfunction]
pub(crate) fn register_exceptions(py: Python<'_>, classes: Py<PyDict>) -> Py<PyDict> {
    CLASSES.get_or_init(py, || classes).clone_ref(py)
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| failure.into_exception(py).unwrap_or_else(|error| error))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let class = match error.category() {
            ErrorCategory::Undetermined => "UndeterminedError",
            ErrorCategory::Partial => "PartialError",
            ErrorCategory::Timeout => "TimeoutError",
            ErrorCategory::Unavailable => "UnavailableError",
            ErrorCategory::NoQuorum => "NoQuorumError",
            ErrorCategory::DiskFull => "DiskFullError",
            ErrorCategory::QuotaExceeded => "QuotaExceededError",
            ErrorCategory::VersionTooLow => "VersionTooLowError",
            ErrorCategory::Forked => "ForkedError",
            ErrorCategory::TooOld => "TooOldError",
            ErrorCategory::PermissionDenied => "PermissionDeniedError",
            ErrorCategory::InvalidArgument => "InvalidArgumentError",
            ErrorCategory::WrongCluster => "WrongClusterError",
            ErrorCategory::Refused => "RefusedError",
            _ => "Error",
        };
        let mut failure = Self { is_retryable: error.is_retryable(), ..Self::new(class, &error) };
        if let Error::Partial { done, total, .. } = error {
            failure.detail = Detail::Progress { done, total };
        }
        failure
    }
}

impl From<TxnError> for Failure {
    fn from(error: TxnError) -> Self {
        let (message, is_retryable) = (error.to_string(), error.is_retryable());
        let (class, detail) = match error {
            TxnError::Failed(error) => return error.into(),
            TxnError::Conflict { key } => ("ConflictError", Detail::Key(key)),
            TxnError::Blocked { key, .. } => ("BlockedError", Detail::Key(key)),
            TxnError::Deadlock { key } => ("DeadlockError", Detail::Key(key)),
            TxnError::AlreadyExists { key } => ("AlreadyExistsError", Detail::Key(key)),
            TxnError::RolledBack { .. } => ("RolledBackError", Detail::None),
            TxnError::Undetermined { start, .. } => ("UndeterminedError", Detail::Start(start)),
            TxnError::Ended => ("ClosedError", Detail::None),
            _ => ("Error", Detail::None),
        };
        Self { class, message, is_retryable, detail }
    }
}

impl From<FeedError> for Failure {
    fn from(error: FeedError) -> Self {
        let class = match error {
            FeedError::Failed(error) => return error.into(),
            FeedError::TooOld { .. } => "TooOldError",
            FeedError::HistoryGap { .. } => "HistoryGapError",
            FeedError::Forked => "ForkedError",
            FeedError::Stalled { .. } => "UnavailableError",
            _ => "Error",
        };
        Self { is_retryable: error.is_retryable(), ..Self::new(class, &error) }
    }
}
