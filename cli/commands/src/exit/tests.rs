//! Tests of the exit codes of errors.

use std::time::Duration;

use quorate_client::Timestamp;

use super::*;

#[test]
fn an_error_exits_with_2_exactly_if_it_may_have_written() {
    let (operation, text) = ("put", String::new);
    let lost = Error::Undetermined { operation, cause: text() };
    let refused = Error::Refused { operation, reason: text() };
    let partial = |done, first: &Error| Error::Partial {
        operation,
        done,
        total: 2,
        first: Box::new(first.clone()),
    };
    for (error, code) in [
        (partial(0, &lost), Code::Degraded),
        (partial(1, &refused), Code::Degraded),
        (lost, Code::Degraded),
        (refused, Code::Error),
        (Error::Timeout { operation, after: Duration::ZERO, last: text() }, Code::Unavailable),
        (Error::NoQuorum { operation, reason: text() }, Code::Unavailable),
    ] {
        assert_eq!(CliFailure::from(TxnError::Failed(error.clone())).code, code, "{error:?}");
    }
    let commit = TxnError::Undetermined { start: Timestamp::from_u64(1), cause: text() };
    assert_eq!(CliFailure::from(commit).code, Code::Degraded);
    assert_eq!(CliFailure::from(TxnError::RolledBack { reason: text() }).code, Code::Error);
}

#[test]
fn a_backup_error_exits_with_the_code_of_its_cause_unless_it_may_have_written() {
    let cause = Error::NoQuorum { operation: "put", reason: String::new() };
    let unavailable = BackupError::from(cause.clone());
    assert_eq!(CliFailure::from(unavailable.clone()), CliFailure::from(cause));
    let partial = BackupError { may_have_applied: true, ..unavailable.clone() };
    assert_eq!(CliFailure::from(partial).code, Code::Degraded);
    assert_eq!(CliFailure::from(BackupError { cause: None, ..unavailable }).code, Code::Error);
}

#[test]
fn a_closed_pipe_is_no_failure_after_a_change() {
    assert_eq!(CliFailure::quiet(Code::Done).after("committed"), CliFailure::quiet(Code::Done));
}
