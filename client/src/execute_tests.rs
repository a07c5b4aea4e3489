//! Tests of the final error of an operation after several attempts.

use super::*;

#[test]
fn permission_error_after_a_lost_attempt_is_undetermined() {
    let denied = || AccessDenial::Forbidden("shop lacks the role write".to_owned()).to_string();
    let mut write = RetryState::new("increment", OperationKind::Write, Duration::from_secs(1));
    assert!(matches!(write.store_error(denied()), Error::Refused { .. }));
    write.maybe_applied = true;
    let error = write.store_error(denied());
    assert!(error.is_undetermined() && error.to_string().contains("lacks the role"), "{error}");
    let replayed = write.store_error("the value is not a decimal integer".to_owned());
    assert!(matches!(replayed, Error::Refused { .. }), "{replayed}");
}
