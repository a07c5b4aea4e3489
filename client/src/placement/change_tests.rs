//! Tests of how the errors of a change's attempts combine into its outcome.

use tonic::metadata::MetadataValue;

use super::*;

fn marked(code: Code, key: &'static str) -> Status {
    let mut status = Status::new(code, "");
    status.metadata_mut().insert(key, MetadataValue::from_static("1"));
    status
}

fn is_unknown(errors: &[&Status]) -> bool {
    let mut open = OpenAttempts::default();
    for status in errors {
        assert!(open.begin(true).is_ok());
        open.fail((*status).clone());
    }
    open.explain("test", Error::InvalidArgument(String::new())).is_undetermined()
}

#[test]
fn only_a_recorded_refusal_settles_a_lost_attempt() {
    let (lost, denied) = (&Status::unavailable("reset"), &Status::permission_denied(""));
    let not_leader = &marked(Code::Unavailable, FROM_PLACEMENT[0]);
    assert!(!is_unknown(&[not_leader, denied]));
    assert!(is_unknown(&[lost, not_leader, denied]));
    assert!(is_unknown(&[&marked(Code::Aborted, FROM_PLACEMENT[0]), not_leader]));
    assert!(!is_unknown(&[lost, &marked(Code::NotFound, CHANGE_REFUSED)]));
}

#[test]
fn a_change_without_an_id_is_resent_only_if_it_had_no_effect() {
    let mut open = OpenAttempts::default();
    for status in [marked(Code::Unavailable, FROM_PLACEMENT[1]), Status::unavailable("reset")] {
        assert!(open.begin(false).is_ok());
        open.fail(status);
    }
    assert!(open.begin(false).is_err());
}
