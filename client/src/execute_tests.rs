//! Tests of the final error of an operation after several attempts.

use super::*;

#[test]
fn a_refusal_after_a_lost_attempt_is_undetermined() {
    for reason in ["this write requires cluster_version 11", "shop lacks the role write"] {
        let mut write = RetryState::new("put", OperationKind::Write, Duration::from_secs(1));
        assert!(matches!(write.store_error(reason.to_owned()), Error::Refused { .. }));
        write.maybe_applied = true;
        let error = write.store_error(reason.to_owned());
        assert!(error.is_undetermined() && error.to_string().contains(reason), "{error}");
    }
}
